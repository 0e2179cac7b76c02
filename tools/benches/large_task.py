"""`bench large-task`: the processor time of a task with an argument of 50 MB, in its client and in its node.

One node with a data directory stores and runs the task. The client submits it by name, and waits for its result. The
argument is `bytes`, or a list of floats. With `--against`, an earlier commit takes turns, with bytes only.
"""

import contextlib
import statistics
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench.plan import rotated
from fdn.bench.worker import BenchProcess
from tools.benches import against
from tools.runs import SOME, RunParser, Targets, announce, report, with_range

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_TIMEOUT_S: Final = 300.0
# Each ratio divides one process's time in one kind of turn by its time in another kind.
_RATIOS: Final = {
    "client, floats to bytes": ("client_s", "floats", "bytes"),
    "node, floats to bytes": ("node_s", "floats", "bytes"),
    "client, bytes to the earlier commit": ("client_s", "bytes", "earlier"),
    "node, bytes to the earlier commit": ("node_s", "bytes", "earlier"),
}

verdict: Final = Targets({"seconds.*.client_s": SOME, "seconds.*.node_s": SOME})


def run(arguments: Sequence[str]) -> int:
    """Measure, print each turn and then the ratios, and return the exit status."""
    parser = RunParser("bench large-task", __doc__, json_file=True)
    parser.option("--turns", 5, "turns of each figure", least=1)
    parser.option("--megabytes", 50, "the size of the argument", least=1)
    parser.add_argument("--against", metavar="COMMIT", help="also measure the fdn of that commit")
    options = parser.parse_args(arguments)
    with contextlib.ExitStack() as stack:
        submit = _start(stack, _ROOT, options.megabytes)
        kinds = {"bytes": (submit, "bytes"), "floats": (submit, "floats")}
        if options.against is not None:
            earlier = stack.enter_context(against.unpacked(_ROOT, options.against))
            kinds["earlier"] = _start(stack, earlier, options.megabytes), "bytes"
        turns = [
            {name: announce(name, kinds[name][0](kinds[name][1])) for name in rotated(kinds, turn)}
            for turn in range(options.turns)
        ]
    seconds = {
        name: {side: statistics.median(turn[name][side] for turn in turns) for side in ("client_s", "node_s")}
        for name in kinds
    }
    ratios = {
        title: [round(turn[own][side] / turn[other][side], 3) for turn in turns]
        for title, (side, own, other) in _RATIOS.items()
        if other in kinds
    }
    result = {"against": options.against, "seconds": seconds, "ratios": ratios}
    return report(options.json, result, verdict(result), _lay_out)


def _start(stack: contextlib.ExitStack, tree: Path, megabytes: int) -> Callable[[str], dict[str, float]]:
    """Start a node and a client with the fdn in `tree`. Return a function that measures one task."""
    program = (*against.interpreter(tree), str(Path(__file__).with_name("large_task_worker.py")))
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))
    node = stack.enter_context(BenchProcess("node", program, data_dir=folder))
    client = stack.enter_context(BenchProcess("client", program, endpoint=node.ready["endpoint"]))

    def submit(kind: str) -> dict[str, float]:
        before_s = node.request("used", _TIMEOUT_S)["used_s"]
        client_s = client.request("submit", _TIMEOUT_S, kind=kind, size=megabytes * 10**6)["used_s"]
        return {"client_s": client_s, "node_s": node.request("used", _TIMEOUT_S)["used_s"] - before_s}

    return submit


def _lay_out(result: Mapping[str, Any]) -> list[str]:
    times = [
        f"{name:<37}client {it['client_s']:.2f} s, node {it['node_s']:.2f} s" for name, it in result["seconds"].items()
    ]
    return [*times, *(f"{title:<37}{with_range(ratios)}" for title, ratios in result["ratios"].items())]
