"""Nodes that stop together wait for each other's drain."""

import os
import subprocess
import sys

from fdn.hosting.drain_barrier import DrainBarrier

NODE = """
import asyncio
from fdn.hosting.drain_barrier import join_barrier

async def main():
    waiting = asyncio.create_task(barrier())
    await asyncio.sleep(0)
    print("leaves" if waiting.done() else "waits", flush=True)
    await waiting

barrier = join_barrier()
print("ready", flush=True)
input()
asyncio.run(main())
"""


def test_a_drained_node_waits_for_the_others_only_while_all_stop():
    barrier = DrainBarrier()

    def start() -> subprocess.Popen[str]:
        pipe, env = subprocess.PIPE, os.environ | barrier.environment
        node = subprocess.Popen(
            [sys.executable, "-c", NODE], stdin=pipe, stdout=pipe, text=True, env=env, pass_fds=[barrier.descriptor]
        )
        assert node.stdout.readline() == "ready\n"
        return node

    def drain(node: subprocess.Popen[str]) -> str:
        print(file=node.stdin, flush=True)
        return node.stdout.readline().strip()

    with start() as alone, start() as idle, start() as busy:
        assert drain(alone) == "leaves"
        with barrier.stopping_all():
            assert [drain(idle), drain(busy)] == ["waits", "leaves"]
            assert idle.wait(60) == 0
