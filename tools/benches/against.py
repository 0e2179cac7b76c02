"""`bench --against COMMIT`: this checkout beside an earlier commit, in turns.

Every figure is a time in microseconds, so a ratio above 1 is slower. A `lone_` figure is a median latency. Its partner
is the inverse of the rate under load. A `tcp_` or `shm_` figure is the time of one large message, and its `_cpu`
partner the processor time of both nodes. An import is the processor time of a whole interpreter that does nothing else.
The earlier commit runs twice in each round. Its ratio to itself is the noise, and a difference inside it is "not
shown". The command fails if a figure is missing.
"""

import concurrent.futures
import contextlib
import functools
import resource
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S, rotated
from fdn.bench.worker import BenchProcess
from fdn.errors import Error
from tools.progress import StepFailedError
from tools.runs import SOME, Targets, announce, report, say, table

__all__ = ("ROUNDS", "compare", "interpreter", "run", "unpacked", "verdict")

ROUNDS: Final = 5

_ANY_PORT: Final = "tcp://127.0.0.1:0"
_TURN_S: Final = 0.25
_TURNS: Final = 3  # of each side in a round; the median counts
_IMPORTS: Final = {
    "import_fdn": ("-c", "import fdn"),
    "import_node": ("-c", "import fdn; fdn.Node, fdn.App"),
    "import_client": ("-c", "import fdn; fdn.Client"),
    "help": ("-m", "fdn", "--help"),
}
_FIGURES: Final = (
    *("cast", "call", "lone_call", "kv_put"),
    *("task", "lone_task", "step", "lone_step", "actor_call", "lone_actor_call"),
    *_IMPORTS,
)

_Turn = Callable[[], Mapping[str, float]]  # measures once, and returns microseconds by figure
_Group = Callable[[contextlib.ExitStack, Sequence[str]], _Turn]  # starts processes with the given interpreter


verdict: Final = Targets({f"{name}.ratio": SOME for name in _FIGURES})


def run(root: Path, commit: str, rounds: int, into: Path | None, only: Collection[str] | None = None) -> int:
    """Measure, print a table, and write the figures to `into` (`-` is standard output).

    Args:
        only: The groups of figures to measure. None measures all.
    """
    figures: dict[str, Any] = {}
    failed: dict[str, str] = {}
    with unpacked(root, commit) as earlier:
        trees = {"old": earlier, "new": root, "old_again": earlier}
        groups: dict[str, _Group] = {
            "messages": _messages,
            "tcp": functools.partial(_large_messages, "tcp"),
            "shm": functools.partial(_large_messages, "shm"),
            "work": _stored_work,
            "imports": _imports,
        }
        for title in only or groups:
            try:
                measured = [_round(title, groups[title], trees, number) for number in range(rounds)]
            except (Error, subprocess.SubprocessError) as error:  # the other groups' figures stay valid
                say(f"{title}: {error}")
                failed[title] = f"{title} was not measured"
            else:
                for name in measured[0]:
                    figures[name] = announce(name, compare([one[name] for one in measured]))
    result = {"against": commit, "rounds": rounds, **figures}
    return report(into, result, failed if only else verdict(result), lambda _: table(figures))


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


def _round(title: str, group: _Group, trees: Mapping[str, Path], number: int) -> dict[str, dict[str, float]]:
    """Microseconds by figure and side. Each round has new processes, because memory layout is part of the noise."""
    say(f"{title}: round {number + 1}")
    with contextlib.ExitStack() as stack:
        with concurrent.futures.ThreadPoolExecutor() as pool:  # much of a cluster's start is waiting
            sides = {
                side: pool.submit(group, stack.enter_context(contextlib.ExitStack()), interpreter(trees[side]))
                for side in rotated(trees, number)
            }
        turn_of = {side: started.result() for side, started in sides.items()}
        turns = [{side: turn_of[side]() for side in rotated(turn_of, turn)} for turn in range(_TURNS)]
        # The figures are printed before the processes end, because a failed stop would lose them.
        return {
            name: announce(
                f"{name}, round {number + 1}, us",
                {side: statistics.median(turn[side][name] for turn in turns) for side in trees},
            )
            for name in turns[0]["new"]
        }


def interpreter(tree: Path) -> tuple[str, ...]:
    """Return the command of a Python that imports fdn from `tree`."""
    return "env", f"PYTHONPATH={tree}", "PYTHONDONTWRITEBYTECODE=", sys.executable, "-P"


def _messages(stack: contextlib.ExitStack, python: Sequence[str]) -> _Turn:
    """Start a sender and its receiver."""
    program = (*python, "-m", "fdn.bench.worker")
    receiver = stack.enter_context(BenchProcess("node-receiver", program, endpoint=_ANY_PORT))
    join = receiver.ready["endpoint"]
    sender = stack.enter_context(BenchProcess("node-sender", program, endpoint=_ANY_PORT, join=join))

    def turn() -> dict[str, float]:
        amount = {"handler": "def", "size": 64, "seconds": _TURN_S, "count": None}
        casts = sender.request("cast", REPLY_TIMEOUT_S, **amount)
        calls = sender.request("calls", REPLY_TIMEOUT_S, in_flight=256, **amount)
        return {
            "cast": casts["elapsed_s"] / casts["received"] * 1e6,
            "call": calls["elapsed_s"] / calls["calls"] * 1e6,
            "lone_call": sender.request("latency", REPLY_TIMEOUT_S, **amount)["p50_us"],
        }

    return turn


def _large_messages(path: str, stack: contextlib.ExitStack, python: Sequence[str]) -> _Turn:
    """Start a sender of arrays and its receiver. `path` is `tcp` or `shm`."""
    program = (*python, str(Path(__file__).with_name("against_large.py")))
    join = stack.enter_context(BenchProcess("receiver", program, bind=_ANY_PORT)).ready["endpoint"]
    sender = stack.enter_context(BenchProcess("sender", program, bind=_ANY_PORT, join=join, shares=path == "shm"))
    return lambda: {
        f"{path}_{name}": us for name, us in sender.request("measure", REPLY_TIMEOUT_S, seconds=_TURN_S).items()
    }


def _stored_work(stack: contextlib.ExitStack, python: Sequence[str]) -> _Turn:
    """Start three voters with data directories, and a caller."""
    program = (*python, str(Path(__file__).with_name("against_nodes.py")))
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))
    join: list[str] = []
    for name in ("n1", "n2", "n3"):
        voter = BenchProcess("voter", program, name=name, bind=_ANY_PORT, join=join, data_dir=f"{folder}/{name}")
        join.append(stack.enter_context(voter).ready["endpoint"])
    caller = stack.enter_context(BenchProcess("caller", program, name="caller", bind=_ANY_PORT, join=join))
    return functools.partial(caller.request, "measure", REPLY_TIMEOUT_S, seconds=_TURN_S)


def _imports(stack: contextlib.ExitStack, python: Sequence[str]) -> _Turn:
    """Run each import once, so that its bytecode is compiled."""

    def used_us(arguments: Sequence[str]) -> float:
        before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        subprocess.run([*python, *arguments], stdout=subprocess.DEVNULL, check=True, timeout=REPLY_TIMEOUT_S)
        return (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s) * 1e6

    def turn() -> dict[str, float]:
        return {name: used_us(arguments) for name, arguments in _IMPORTS.items()}

    turn()
    return turn
