"""Workers of the blocking faces and of `fdn queue run`, with real sockets and signals."""

import concurrent.futures
import contextlib
import signal
import subprocess
import sys
import threading

import pytest

import fdn.sync
from fdn.hosting.processes.launcher import launch


@pytest.fixture(scope="module")
def node():
    with fdn.sync.Node(data_dir=":temp:") as node:
        node.kv.put("ready", "", timeout=30)
        yield node


@pytest.mark.parametrize("is_client", [False, True])
def test_a_blocking_worker_finishes_each_item_and_ends_with_its_owner(node, is_client):
    name, seen, begun, may_finish = f"jobs-{is_client}", [], threading.Event(), threading.Event()
    owner = fdn.sync.Client(node.endpoint) if is_client else fdn.sync.Node(bind="127.0.0.1:0", join=[node.endpoint])

    def work():
        for item in owner.queue(name):
            with item:
                if item.value == b"last":
                    begun.set()
                    may_finish.wait(30)
                seen.append(item.value)

    worker = threading.Thread(target=work, daemon=True)
    with owner:
        worker.start()
        for value in ("first", "last"):
            node.queue(name).put(value)
        assert begun.wait(30)
        if is_client:
            may_finish.set()
            while not (line := node.queue(name).look()) or not line.waits:
                assert worker.is_alive()
        else:
            threading.Timer(0.2, may_finish.set).start()
    worker.join(30)
    assert (worker.is_alive(), seen, node.queue(name).look()) == (False, [b"first", b"last"], None)


@pytest.mark.parametrize("is_client", [False, True])
def test_a_loop_that_feeds_a_thread_pool_finishes_no_job_that_has_not_run(node, is_client):
    name, done = f"pool-{is_client}", []
    for number in range(10):
        node.queue(name).put(str(number))

    def run(item):
        with item:
            done.append(item.value)

    def feed(pool):
        for item in owner.queue(name, tries=0):
            pool.submit(run, item)

    with fdn.sync.Client(node.endpoint) if is_client else contextlib.nullcontext(node) as owner:
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            is_free = threading.Event()
            for _ in range(2):
                pool.submit(is_free.wait, 30)
            with pytest.raises(fdn.BadRequest, match="with"):
                feed(pool)
            is_free.set()
        assert (done, owner.queue(name).size()) == ([], 10)


def test_queue_run_follows_the_queue_and_finishes_its_item_after_sigterm(node):
    for value in "abc":
        node.queue("shell").put(value)
    script = 'echo "$FDN_ITEM"; read line'
    command = [sys.executable, "-m", "fdn", "queue", "run", "shell", "--follow", "--join", node.endpoint]
    with launch([*command, "--", "sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        for value in (b"a\n", b"b\n"):
            assert run.stdout.readline() == value
            if value == b"b\n":
                run.send_signal(signal.SIGTERM)
            run.stdin.write(b"\n")
            run.stdin.flush()
        assert run.wait(30) == 0
    item = node.queue("shell").try_acquire()
    assert (item.value, item.attempt, item.release()) == (b"c", 1, True)


def test_a_node_that_a_signal_handler_closes_finishes_its_item(node):
    queue = node.queue("signalled")
    for value in "ab":
        queue.put(value)
    with fdn.sync.Node(bind="127.0.0.1:0", join=[node.endpoint], stateless=True) as worker:
        previous = signal.signal(signal.SIGUSR1, lambda *_: worker.close())
        try:
            for item in worker.queue("signalled"):
                with item:
                    signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, previous)
    with queue as item:
        assert (item.value, item.attempt) == (b"b", 1)
