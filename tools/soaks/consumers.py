"""`soak consumers`: memory and time of durable subscriptions at a usual size, and at ten times that size.

Each case runs in a new process, whose one node leads the stream and runs the consumers. The events have 100 bytes, and
wait on disk before the first consumer starts.
"""

import asyncio
import concurrent.futures
import resource
import tempfile
import time
from collections.abc import Sequence
from typing import Final

import fdn
from tools.runs import SOME, RunParser, Targets, report, say

__all__ = ("measure", "run", "verdict")

# Groups, consumers in each group, and waiting events.
_CASES: Final = (
    (1, 1, 100_000),
    (1, 1, 1_000_000),
    (1, 100, 100_000),
    (1, 1000, 100_000),
    (100, 1, 1000),
    (1000, 1, 1000),
)
_UNDER_WAY: Final = 500
_IDLE_S: Final = 10.0


verdict: Final = Targets({"*.handled": SOME, "*.cpu_us_per_event": SOME, "*.peak_rss_mib": SOME})


def run(arguments: Sequence[str]) -> int:
    """Measure every case, and print the figures."""
    parser = RunParser("soak consumers", __doc__)
    parser.option("--scale", 1.0, "factor for the events and the idle time")
    options = parser.parse_args(arguments)
    rows = []
    with concurrent.futures.ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        for groups, consumers, events in _CASES:
            waiting = max(1, round(events * options.scale))
            say(f"soak: {groups} group(s) of {consumers} consumer(s), {waiting} waiting events")
            rows.append(pool.submit(measure, groups, consumers, waiting, _IDLE_S * options.scale).result())
            say(f"soak: {rows[-1]}")
    return report(options.json, rows, verdict(rows))


def measure(groups: int, consumers: int, waiting: int, idle_s: float) -> dict[str, float]:
    """Run one case in this process."""
    with tempfile.TemporaryDirectory() as folder:
        figures = asyncio.run(_measure(folder, groups, consumers, waiting, idle_s))
    return {"groups": groups, "consumers": groups * consumers, "waiting": waiting, **figures}


async def _measure(folder: str, groups: int, consumers: int, waiting: int, idle_s: float) -> dict[str, float]:
    handled, done = 0, asyncio.Event()

    def handle(payload: bytes) -> None:
        nonlocal handled
        handled += 1
        if handled == groups * waiting:
            done.set()

    async with asyncio.timeout(1800), fdn.Node(bind="tcp://127.0.0.1:0", data_dir=folder) as node:
        await node.streams.create("load", ["load.>"])
        for sent in range(0, waiting, _UNDER_WAY):
            await asyncio.gather(*(node.publish("load.a", bytes(100)) for _ in range(min(_UNDER_WAY, waiting - sent))))
        began, cpu_began = time.monotonic(), time.process_time()
        names = [f"g{group}" for group in range(groups)] * consumers
        await asyncio.gather(*(node.subscribe("load.>", handle, durable=name, timeout=60) for name in names))
        await done.wait()
        seconds, cpu_ended = time.monotonic() - began, time.process_time()
        await asyncio.sleep(idle_s / 5)  # the last acknowledgements
        idle_began = time.process_time()
        await asyncio.sleep(idle_s)
        return {
            "handled": handled,
            "seconds": round(seconds, 2),
            "cpu_us_per_event": round((cpu_ended - cpu_began) / handled * 1e6, 1),
            "peak_rss_mib": round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024, 1),
            "idle_cpu_percent": round((time.process_time() - idle_began) / idle_s * 100, 1),
        }
