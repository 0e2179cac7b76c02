"""The memory of a node with recycled worker processes, beside one process that runs the same jobs on threads."""

import asyncio
import collections
import contextlib
import gc
import json
import select
import subprocess
import sys
from typing import Any, Final

import psutil

import fdn
from tools.runs import announce

__all__ = ("measure",)

_RECORDS: Final = (10_000, 200_000)
_JOBS: Final = 4
_DESIGNS: Final[dict[str, Any]] = {"workers": {"processes": 2, "recycle_after": 1}, "one": {"threads": 2}}
_SAMPLE_S: Final = 0.05


def measure() -> dict[str, Any]:
    """Return the PSS of all of a design's processes: at the peak, and after the jobs and a garbage collection."""
    rows = {}
    for records in _RECORDS:
        (peak, after), (one_peak, one_after) = (_watch(design, records) for design in _DESIGNS)
        rows[f"{records:,} records"] = {
            "peak_mb": peak,
            "one_process_peak_mb": one_peak,
            "peak_ratio": round(peak / one_peak, 2),
            "after_mb": after,
            "one_process_after_mb": one_after,
            "after_ratio": round(after / one_after, 2),
        }
        announce(f"memory, {records:,} records", rows[f"{records:,} records"])
    return rows


def _watch(design: str, records: int) -> tuple[int, int]:
    command = [sys.executable, "-m", __name__, design, str(records)]
    with psutil.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        peak_mb = 0
        while not select.select([node.stdout], [], [], _SAMPLE_S)[0]:
            peak_mb = max(peak_mb, _pss_mb(node))
        if not node.stdout.readline():
            raise AssertionError(f"the jobs of the design {design!r} have failed")
        return peak_mb, _pss_mb(node)


def _pss_mb(node: psutil.Process) -> int:
    total = 0
    for process in (node, *node.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += process.memory_full_info().pss
    return round(total / 1e6)


def _report(records: int) -> dict[str, int]:
    """Parse a document of orders, group them, and return the sum of each customer."""
    lines = (f'{{"id": "o{it}", "customer": "c{it % 100}", "items": [{it}, 2, 3]}}' for it in range(records))
    by_customer = collections.defaultdict(list)
    for order in json.loads(f"[{','.join(lines)}]"):
        by_customer[order["customer"]].append(order)
    return {name: sum(sum(order["items"]) for order in orders) for name, orders in by_customer.items()}


async def _run_jobs(design: str, records: int) -> None:
    app = fdn.App()
    app.service("report", **_DESIGNS[design])(_report)
    async with fdn.Node(app, bind="tcp://127.0.0.1:0") as node:
        await asyncio.gather(*(node.call("report", records, timeout=600) for _ in range(_JOBS)))
        gc.collect()
        await asyncio.sleep(2)  # the last workers end
        print("done", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_run_jobs(sys.argv[1], int(sys.argv[2])))
