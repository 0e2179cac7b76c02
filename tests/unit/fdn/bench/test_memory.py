import os
import subprocess
import sys

import pytest

from fdn.bench.memory import MemoryWatch, slope


@pytest.mark.parametrize(
    ("points", "rise"),
    [
        ([], 0.0),
        ([(1.0, 5.0)], 0.0),
        ([(1.0, 5.0), (1.0, 9.0)], 0.0),
        ([(0.0, 1.0), (1.0, 3.0), (2.0, 5.0)], 2.0),
        ([(0.0, 1.0), (1.0, 9.0), (2.0, 1.0)], 0.0),
    ],
)
def test_slope(points: list[tuple[float, float]], rise: float) -> None:
    assert slope(points) == rise


TAKES = """
import sys
print("ready", flush=True)
sys.stdin.readline()
held = b"x" * (64 * 2**20)
print("done", flush=True)
sys.stdin.readline()
"""


def test_the_memory_use_of_a_process_is_measured() -> None:
    # One of its own: what other tests have left in this one may be given back just now.
    with subprocess.Popen(
        [sys.executable, "-c", TAKES], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        with MemoryWatch({"me": process.pid}) as watch:
            process.stdin.write("\n")
            process.stdin.flush()
            assert process.stdout.readline() == "done\n"
        process.stdin.close()
    grown = watch.report()["me"]
    assert grown["end_mib"] - grown["begin_mib"] > 64 - 8
    assert grown["peak_mib"] >= grown["end_mib"]
    assert watch.report(since=float("inf"))["me"]["end_mib"] == grown["end_mib"]


def test_a_process_that_has_ended_is_no_error() -> None:
    with MemoryWatch({"me": os.getpid()}) as watch:
        watch._processes["me"]._gone = True
        watch._read()
    assert watch.report()["me"]["end_mib"] > 0
