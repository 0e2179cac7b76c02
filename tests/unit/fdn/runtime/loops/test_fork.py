"""What becomes of a node in a forked child; the whole of it is tested in `tests/unit/fdn/test_node.py`."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import fdn.sync
from fdn.errors import Error
from fdn.hosting.processes.ports import free_port
from fdn.runtime.loops.fork import ForkGuard, detach_loop


def in_child(check: Callable[[], bool]) -> int:
    """The exit status of a child that runs `check`: 0 when it returned something true."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            status = 0 if check() else 2
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_the_parent_may_and_the_child_may_not():
    guard = ForkGuard("this thing")
    told: list[int] = []
    guard.on_fork = lambda: told.append(os.getpid())

    def refused() -> bool:
        try:
            guard.check()
        except Error as error:
            return "this thing was started before a fork" in str(error) and told == [os.getpid()]
        return False

    guard.check()
    assert in_child(refused) == 0
    guard.check()
    assert not guard.forked
    assert told == []


def test_a_guard_made_in_the_child_is_its_own():
    ForkGuard("x")

    def works() -> bool:
        mine = ForkGuard("y")
        mine.check()
        return not mine.forked

    assert in_child(works) == 0


def test_a_grandchild_is_notified_once():
    guard = ForkGuard("x")
    told: list[int] = []
    guard.on_fork = lambda: told.append(1)
    assert in_child(lambda: in_child(lambda: told == [1]) == 0) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="epoll is what is inherited, and only Linux has it")
def test_a_child_that_closes_its_copy_of_the_loop_leaves_the_parents_awake():
    async def main() -> None:
        loop = asyncio.get_running_loop()
        reader, writer = os.pipe()
        heard = asyncio.Event()
        loop.add_reader(reader, heard.set)

        def close_it() -> bool:
            detach_loop(loop)
            loop.remove_reader(reader)
            return True

        assert in_child(close_it) == 0
        os.write(writer, b"x")
        async with asyncio.timeout(20):
            await heard.wait()
        loop.remove_reader(reader)
        os.close(reader)
        os.close(writer)

    asyncio.run(main())


FORKS = """
import asyncio, os, signal, sys, fdn
from fdn.hosting.node_main import run_node

async def fork(node):
    await node.kv.put("k", "v", timeout=60)
    if not os.fork():
        print(os.getpid(), node.endpoint, flush=True)
        sys.stdin.read()
        os._exit(0)

node = fdn.Node(name="n", data_dir=sys.argv[1], bind=sys.argv[2])
run_node(node, on_ready=lambda node: globals().update(task=asyncio.ensure_future(fork(node))))
"""


@pytest.mark.long
@pytest.mark.timeout(120)
def test_a_killed_node_starts_again_while_its_forked_child_lives_and_sigterm_ends_the_child(tmp_path: Path):
    command = [sys.executable, "-W", "ignore", "-c", FORKS, str(tmp_path), f"tcp://127.0.0.1:{free_port(8)}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        child, endpoint = parent.stdout.readline().split()
        parent.kill()
        parent.wait()
        with fdn.sync.Node(name="n", data_dir=str(tmp_path), bind=endpoint) as node:
            assert node.kv.get("k", returns=str, timeout=60) == "v"
        os.kill(int(child), signal.SIGTERM)
        assert not parent.stdout.read()  # the child held the pipe's other end
