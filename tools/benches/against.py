"""`bench --against COMMIT`: this checkout beside an earlier commit, in turns.

The earlier commit runs twice in each round. Its ratio to itself is the noise, and a difference inside it is "not
shown".
"""

import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench.plan import ANSWER_S, in_turn
from fdn.bench.worker import BenchProcess
from tools.progress import StepFailedError

__all__ = ("compare", "run", "unpacked")

_ANY_PORT: Final = "tcp://127.0.0.1:0"
_TURN_S: Final = 0.4
_TURNS: Final = 3  # of each side in a round; the median counts


def run(root: Path, commit: str, rounds: int, into: Path | None) -> int:
    """Measure, print a table, and write the figures to `into` (`-` is standard output)."""
    with unpacked(root, commit) as earlier:
        measured = []
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr, flush=True)
            measured.append(_round({"old": earlier, "new": root, "old_again": earlier}, number))
    figures = {name: compare([one[name] for one in measured]) for name in measured[0]}
    text = json.dumps({"against": commit, "rounds": rounds, **figures}, indent=2) + "\n"
    if str(into) == "-":
        print(text, end="")
        return 0
    if into is not None:
        into.write_text(text, encoding="utf-8")
    print(f"{'microseconds':<14}{commit:>10}{'checkout':>10}{'ratio':>8}{'noise':>8}  difference")
    for name, row in figures.items():
        print(f"{name:<14}" + "{old_us:>10.2f}{new_us:>10.2f}{ratio:>8.2f}{noise:>8.0%}  {verdict}".format(**row))
    return 0


def compare(rounds: Sequence[Mapping[str, float]]) -> dict[str, Any]:
    """The median ratio of new time to old time, beside the median difference between two runs of the old code."""
    ratio = statistics.median(one["new"] / statistics.fmean((one["old"], one["old_again"])) for one in rounds)
    noise = statistics.median(abs(one["old_again"] / one["old"] - 1) for one in rounds)
    return {
        "old_us": round(statistics.median(one[side] for one in rounds for side in ("old", "old_again")), 3),
        "new_us": round(statistics.median(one["new"] for one in rounds), 3),
        "ratio": round(ratio, 3),
        "noise": round(noise, 3),
        "verdict": "not shown" if abs(ratio - 1) <= noise else "slower" if ratio > 1 else "faster",
    }


@contextlib.contextmanager
def unpacked(root: Path, commit: str) -> Iterator[Path]:
    """A temporary folder with the files of `commit`."""
    archive = subprocess.run(["git", "archive", "--end-of-options", commit], cwd=root, capture_output=True, check=False)
    if archive.returncode:
        raise StepFailedError(f"git cannot unpack {commit!r}: {archive.stderr.decode(errors='replace').strip()}")
    with tempfile.TemporaryDirectory(prefix="fdn-commit-") as folder:
        subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
        yield Path(folder)


def _round(trees: Mapping[str, Path], number: int) -> dict[str, dict[str, float]]:
    """Microseconds by figure and side. Each round has new processes, because memory layout is part of the noise."""
    with contextlib.ExitStack() as stack:
        workers = {side: _start(stack, trees[side]) for side in in_turn(trees, number)}
        turns = [{side: _turn(*workers[side]) for side in in_turn(workers, turn)} for turn in range(_TURNS)]
    return {
        name: {side: statistics.median(turn[side][name] for turn in turns) for side in trees}
        for name in turns[0]["new"]
    }


def _start(stack: contextlib.ExitStack, tree: Path) -> tuple[BenchProcess, BenchProcess]:
    """A sender with its receiver, and a writer with three voters; all run the code of `tree`."""
    program = ("env", f"PYTHONPATH={tree}", sys.executable, "-P", "-m", "fdn.bench.worker")
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))

    def start(role: str, **arguments: Any) -> BenchProcess:
        return stack.enter_context(BenchProcess(role, program, endpoint=_ANY_PORT, **arguments))

    sender = start("node-sender", join=start("node-receiver").ready["endpoint"])
    join = ""
    for number in range(3):
        name = f"node-{number + 1}"
        voter = start("load-member", name=name, seed=number, join=join, voters=3, data_dir=f"{folder}/{name}")
        join = join or voter.ready["endpoint"]
    return sender, start("kv-writer", join=join, voters=3)


def _turn(sender: BenchProcess, writer: BenchProcess) -> dict[str, float]:
    amount = {"handler": "def", "size": 64, "seconds": _TURN_S, "count": None}
    casts = sender.ask("cast", ANSWER_S, **amount)
    calls = sender.ask("calls", ANSWER_S, in_flight=256, **amount)
    return {
        "cast": casts["elapsed_s"] / casts["received"] * 1e6,
        "call": calls["elapsed_s"] / calls["calls"] * 1e6,
        "lone_call": sender.ask("latency", ANSWER_S, **amount)["p50_us"],
        "kv_put": writer.ask("latency", ANSWER_S, size=100, seconds=_TURN_S)["p50_us"],
    }
