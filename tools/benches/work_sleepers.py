"""100,000 sleeping workflows on three real nodes, and the memory that they cost.

`sleeper_mb_growth` is a node's largest growth in resident memory between a fifth of the workflows and all of them.
"""

import json
import sys
import time
from typing import Any, Final

import psutil

from fdn.testing import ProcessCluster, eventually
from tools.benches.work_app import nap
from tools.runs import announce

__all__ = ("measure",)

_SLEEPERS: Final = 100_000
_QUICK_SLEEPERS: Final = 5000
_CHUNK: Final = 1000
_CHUNK_S_MAX: Final = 120.0


def measure(quick: bool = False) -> dict[str, Any]:
    """Run each workflow up to its sleep, and return the figures."""
    count = _QUICK_SLEEPERS if quick else _SLEEPERS
    with ProcessCluster() as cluster:
        nodes = cluster.start(3, "--expect", "3", app="tools.benches.work_app:app")
        with nodes[0].client() as client:

            def fill(start: int, end: int) -> list[int]:
                for stored in range(start, end, _CHUNK):
                    client.tasks.submit_many(nap, [()] * _CHUNK)
                    await_sleepers(stored)  # the nodes always have a chunk to work on
                await_sleepers(end)
                return [psutil.Process(it.pid).memory_info().rss for it in nodes]

            def await_sleepers(least: int) -> None:
                eventually("the workflows sleep", lambda: client.tasks.counts(nap)[0].scheduled >= least, _CHUNK_S_MAX)

            began = time.monotonic()
            early, late = fill(0, count // 5), fill(count // 5, count)
            per_s = announce("sleepers_per_s", round(count / (time.monotonic() - began)))
            growth = max(after - before for before, after in zip(early, late, strict=True))
            growth_mb = announce("sleeper_mb_growth", round(growth / 1e6, 1))
            (last,) = client.tasks.list(nap, limit=1)
            if [(it.kind, it.state) for it in client.tasks.run(nap, last.id).steps()] != [("sleep", "waiting")]:
                raise AssertionError(f"the workflow {last.id} does not sleep")
    return {
        "sleeping_workflows": count,
        "sleepers_per_s": per_s,
        "sleeper_mb_growth": growth_mb,
    }


if __name__ == "__main__":
    print(json.dumps(measure("--quick" in sys.argv), indent=2))
