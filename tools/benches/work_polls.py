"""One workflow that polls on a real node, and the node's processor time for ten times as many polls."""

import json
import sys
from typing import Any, Final

import psutil

from fdn.testing import ProcessCluster
from tools.benches.work_app import poll
from tools.runs import announce

__all__ = ("measure",)

_POLLS: Final = 400
_QUICK_POLLS: Final = 50
_RATIO_MAX: Final = 12
_RUN_S_MAX: Final = 900.0


def measure(quick: bool = False) -> dict[str, Any]:
    """Return the figures.

    Raises:
        AssertionError: The cost is not linear.
    """
    count = _QUICK_POLLS if quick else _POLLS
    with ProcessCluster() as cluster:
        (node,) = cluster(1, "--data-dir", "n1.data", app="tools.benches.work_app:app")
        with node.client() as client:

            def cpu_s(polls: int) -> float:
                before = sum(psutil.Process(node.pid).cpu_times()[:2])
                client.submit(poll, polls).result(timeout=_RUN_S_MAX)
                return float(sum(psutil.Process(node.pid).cpu_times()[:2]) - before)

            cpu_s(10)  # warm-up: the node imports and bootstraps what it needs
            few_s = announce("polls_cpu_s", cpu_s(count))
            many_s = announce("tenfold_polls_cpu_s", cpu_s(10 * count))
    if not quick and many_s > _RATIO_MAX * few_s:
        raise AssertionError(f"{count} polls have cost {few_s:.2f} s, and ten times as many {many_s:.2f} s")
    return {
        "polls": count,
        "polls_cpu_s": round(few_s, 2),
        "tenfold_polls_cpu_s": round(many_s, 2),
        "tenfold_polls_ratio": round(many_s / few_s, 1),
    }


if __name__ == "__main__":
    print(json.dumps(measure("--quick" in sys.argv), indent=2))
