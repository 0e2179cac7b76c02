"""Measures fdn's idle costs: the start of a program, and the members of an idle cluster."""

import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S, rotated

__all__ = ("cluster", "imports")

_PROGRAMS: Final = {
    "asyncio_ms": ("-c", "import asyncio"),
    "node_ms": ("-c", "import fdn; fdn.Node; fdn.App"),
    "help_ms": ("-m", "fdn", "--help"),
}
_SOAK: Final = "import sys; from tools.soaks.cluster import run; run(sys.argv[1:])"


def imports(rounds: int) -> dict[str, float]:
    """Median milliseconds from the start of each program to its exit. An uncounted round fills the bytecode cache."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    times: dict[str, list[float]] = {name: [] for name in _PROGRAMS}
    for number in range(rounds + 1):
        for name in rotated(_PROGRAMS, number):
            command, began = [sys.executable, *_PROGRAMS[name]], time.perf_counter()
            subprocess.run(command, stdout=subprocess.PIPE, env=environment, check=True, timeout=REPLY_TIMEOUT_S)
            times[name].append(time.perf_counter() - began)
    return {name: round(1000 * statistics.median(taken[1:]), 1) for name, taken in times.items()}


def cluster(nodes: int, idle_s: float) -> dict[str, Any]:
    """The result of `soak cluster`. It is empty if the soak cannot run, as without enough memory."""
    options: tuple[str, ...] = (f"--nodes={nodes}", f"--settle={idle_s}s", f"--idle={idle_s}s", "--json")
    options += ("--timeout=240s", "--agree-timeout=60s")  # a miss still gives its figure
    root = Path(__file__).parents[3]
    done = subprocess.run([sys.executable, "-c", _SOAK, *options], cwd=root, stdout=subprocess.PIPE, check=False)
    return dict(json.loads(done.stdout or "{}"))
