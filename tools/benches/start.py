"""`bench start`: what a plain member's start costs, and its first call, cast, event and lock, beside an earlier commit.

Each turn runs a new interpreter for each side, which joins a running node. `start` covers the whole process until
`Node.start` returns. Each further step is the first use of one feature, so it shows the cost of modules that load late.
`cpu_ms` is the median processor time of all threads, `ms` the median duration, and `modules` the number of modules that
the step imports. `ratio` is the median ratio of the processor times of a turn: below 1, this checkout is cheaper.
`run` is a whole `fdn run --alone`, until it is ready.
"""

import contextlib
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench.plan import rotated
from tools.benches.against import unpacked
from tools.progress import StepFailedError
from tools.runs import SOME, RunParser, Targets, report, say

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_PROGRAM: Final = Path(__file__).with_name("start_node.py")
_STEPS: Final = ("run", "start", "call", "cast", "publish", "lock")
_TIMEOUT_S: Final = 300.0  # for one process; the first one of a side compiles fdn

_Costs = Mapping[str, Mapping[str, float]]  # by step and figure

verdict: Final = Targets({f"{step}.ratio": SOME for step in _STEPS})


def run(arguments: Sequence[str]) -> int:
    """Print the start of each turn at once, and the medians of all steps at the end."""
    parser = RunParser("bench start", __doc__)
    parser.option("--against", "HEAD", "the commit to compare with", metavar="COMMIT")
    parser.option("--turns", 15, "starts of each side", least=1)
    options = parser.parse_args(arguments)
    turns = []
    with unpacked(_ROOT, options.against) as earlier, _seed() as endpoint:
        trees = {"old": earlier, "new": _ROOT}
        for tree in trees.values():
            _member(tree, endpoint)  # writes the byte code
        for number in range(options.turns):
            turns.append({side: _member(trees[side], endpoint) for side in rotated(trees, number)})
            old_ms, new_ms = (turns[-1][side]["start"]["cpu_ms"] for side in trees)
            say(f"turn {number + 1}: the start takes {new_ms:.0f} ms of processor time, and took {old_ms:.0f} ms")
    result = {step: _compare(step, turns) for step in _STEPS}
    return report(options.json, result, verdict(result))


def _compare(step: str, turns: Sequence[Mapping[str, _Costs]]) -> dict[str, Any]:
    ratio = statistics.median(turn["new"][step]["cpu_ms"] / turn["old"][step]["cpu_ms"] for turn in turns)
    medians = {
        f"{side}_{figure}": round(statistics.median(turn[side][step][figure] for turn in turns), 1)
        for figure in ("cpu_ms", "ms", "modules")
        for side in ("old", "new")
        if figure in turns[0][side][step]
    }
    return {"ratio": round(ratio, 3), **medians}


@contextlib.contextmanager
def _seed() -> Iterator[str]:
    """Run the node that the members join, and yield its endpoint."""
    with (
        tempfile.TemporaryDirectory(prefix="fdn-bench-") as folder,
        subprocess.Popen(_command(_ROOT, "seed", folder), stdout=subprocess.PIPE, text=True) as process,
    ):
        try:
            assert process.stdout is not None
            if not (endpoint := process.stdout.readline().strip()):
                raise StepFailedError("the seed node has not started")
            yield endpoint
        finally:
            process.kill()


def _member(tree: Path, endpoint: str) -> _Costs:
    costs: _Costs = json.loads(subprocess.check_output(_command(tree, "member", endpoint), timeout=_TIMEOUT_S))
    return {**costs, "run": _fdn_run(tree)}


def _fdn_run(tree: Path) -> dict[str, float]:
    command = [*_python(tree), "-m", "fdn", "run", "empty:app", "--alone", "--bind", "tcp://127.0.0.1:0"]
    with tempfile.TemporaryDirectory(prefix="fdn-bench-") as folder:
        Path(folder, "empty.py").write_text("import fdn\napp = fdn.App()\n")
        cpu_s = _children_cpu_s()
        began = time.perf_counter()
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            try:
                assert process.stdout is not None
                if b"is ready" not in process.stdout.readline():
                    raise StepFailedError("`fdn run` has not started")
                took_s = time.perf_counter() - began
            finally:
                process.kill()
    return {"cpu_ms": 1000 * (_children_cpu_s() - cpu_s), "ms": 1000 * took_s}


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _command(tree: Path, *arguments: str) -> list[str]:
    return [*_python(tree), str(_PROGRAM), *arguments]


def _python(tree: Path) -> list[str]:
    return ["env", f"PYTHONPATH={tree}", "PYTHONDONTWRITEBYTECODE=", sys.executable, "-P"]
