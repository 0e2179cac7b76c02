import gc
import subprocess
import sys

import pytest

from fdn.metrics.interpreter_pauses import GC
from fdn.values.process_hooks import ProcessHooks

# Each job grows until it is long enough on this machine.
PROGRAM = """import asyncio, gc, random, re
def backtrack(size):
    re.match("(a+)+$", "a" * (21 + size) + "b")
def sort(size):
    sorted(NUMBERS * size)
def collect(size):
    heap = OBJECTS * 10 * size; gc.collect()
import fdn
from fdn.settings import DataSettings
NUMBERS = [random.random() for _ in range(1_000_000)]
OBJECTS = [[] for _ in range(300_000)]
random.shuffle(OBJECTS)
async def main():
    async with fdn.Node(data=DataSettings(beat_interval_s=0.02)) as node:
        for job in (backtrack, sort, collect):
            for size in range(1, 9):
                await asyncio.sleep(0.03)
                await asyncio.to_thread(job, size) if job is backtrack else job(size)
                found = await node.metrics.query("fdn_gil_hold_seconds", timeout=60)
                if any(each.labels["line"].startswith(job.__name__) for each in found.series):
                    break
        print(*(each.labels["line"] for each in found.series), sep="\\n")
asyncio.run(main())
"""


@pytest.mark.long
def test_the_line_that_holds_the_interpreter_lock_is_named(tmp_path):
    (tmp_path / "jobs.py").write_text(PROGRAM)
    lines = subprocess.check_output([sys.executable, tmp_path / "jobs.py"], text=True, timeout=120).splitlines()
    assert {"backtrack (jobs.py:3)", "sort (jobs.py:5)", "collect (jobs.py:7)"} <= set(lines)


def test_each_collection_is_timed_once():
    hooks = ProcessHooks()
    GC.start(hooks)
    GC.start(hooks)
    gc.disable()
    try:
        GC.drain()
        before = GC.pauses.read()
        gc.collect(0)
        GC.drain()
        added = GC.pauses.read().since(before)
    finally:
        gc.enable()
        hooks.release()
    assert (added.count, len(added.positive)) == (1, 1)
