"""`soak polyglot`: a Python workflow has two steps in TypeScript workers. Nodes and workers are killed and frozen.

Each run of a step returns a token of its own. `lost` counts the steps of acknowledged workflows that did not end with
the token of one of their runs. `two_results` counts the steps for which a replay saw another token than the result.
`slots_used` is the most runs of one name in one worker at once. `concurrency_used` is the most runs of `charge` at
once among those that gave a result. Both must reach their limits, and not exceed them.
"""

import collections
import contextlib
import itertools
import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from fdn.errors import Error
from fdn.sync import Client
from fdn.testing import ProcessCluster, eventually
from tools.clients.typescript_build import build
from tools.runs import NONE, SOME, RunParser, Targets, at_least, report, say
from tools.soaks.streams import lines_of
from tools.soaks.tasks import tally

__all__ = ("run", "verdict")

_SLOTS: Final = 2
_CONCURRENCY: Final = 4
_FAULTS: Final = tuple(itertools.product(("kill", "freeze", "stop"), ("worker", "node")))
_SUBMIT_PAUSE_S: Final = 0.15
_FROZEN_S: Final = 9.0  # longer than the heartbeats' patience
_RUNS_BETWEEN: Final = 30  # that must end between two faults
_STALL_S: Final = 120.0

verdict: Final = Targets(
    {
        "acknowledged": at_least(100),
        "results_compared": SOME,
        "faults.*": SOME,
        "interrupted": SOME,
        "lost": NONE,
        "two_results": NONE,
        "limits_reached": at_least(2),
        "limits_exceeded": NONE,
    }
)


class _Worker:
    """A Node.js process with the methods of a `NodeProcess` that the faults need."""

    def __init__(self, program: Path, cluster: ProcessCluster, endpoints: Sequence[str]) -> None:
        self._command = ["node", str(program), str(_SLOTS), str(_CONCURRENCY)]
        self._folder = cluster.folder
        self._environment = cluster.environment | {"FDN_CLUSTER": cluster.name, "FDN_JOIN": ",".join(endpoints)}
        self.start()

    def start(self) -> None:
        with (self._folder / "workers.log").open("ab") as log:
            self._process = subprocess.Popen(self._command, cwd=self._folder, env=self._environment, stderr=log)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait(_STALL_S)

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a guarantee was broken."""
    parser = RunParser("soak polyglot", __doc__)
    parser.option("--minutes", 2.0, "of traffic; each fault happens at least once")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="selects the victims")
    parser.new_folder()
    options = parser.parse_args(arguments)
    with ProcessCluster(options.folder) as cluster, contextlib.ExitStack() as stack:
        [program] = build(cluster.folder, Path(__file__).with_name("polyglot_worker.mjs"))
        nodes = cluster.start(3, "--expect", "3", app="tools.soaks.polyglot_app:app")
        endpoints = [node.endpoint for node in nodes]
        workers = []
        for first in range(3):
            workers.append(_Worker(program, cluster, endpoints[first:] + endpoints[:first]))
            stack.callback(workers[-1].kill)
        client = stack.enter_context(Client(*endpoints, cluster=cluster.name))
        numbers: list[int] = []
        ended = threading.Event()
        submitter = threading.Thread(target=_submit, args=(client, numbers, ended))
        submitter.start()
        try:
            faults = _cause(cluster, workers, random.Random(options.seed), options.minutes * 60)
        finally:
            ended.set()
            submitter.join()
        result = _judge(cluster, numbers, _final_tokens(client, numbers)) | {"faults": faults, "seed": options.seed}
    return report(options.json, result, verdict(result))


def _most_at_once(spans: Iterable[tuple[float, float]]) -> int:
    """Return the largest number of spans of time that overlap."""
    changes = sorted(change for begin, end in spans for change in ((begin, 1), (end, -1)))
    return max(itertools.accumulate(step for _, step in changes), default=0)


def _submit(client: Client, numbers: list[int], ended: threading.Event) -> None:
    while not ended.wait(_SUBMIT_PAUSE_S):
        with contextlib.suppress(Error):  # the next turn repeats the id
            client.submit("order", len(numbers), id=str(len(numbers)))
            numbers.append(len(numbers))


def _cause(cluster: ProcessCluster, workers: Sequence[_Worker], rng: random.Random, seconds: float) -> dict[str, int]:
    """Cause each fault in turn, with progress between them, and return their counts."""
    counts = collections.Counter[str]()
    ends_at = time.monotonic() + seconds
    for act, kind in itertools.cycle(_FAULTS):
        _wait_for_runs(cluster)
        if len(counts) == len(_FAULTS) and time.monotonic() > ends_at:
            break
        say(f"{act} a {kind}")
        victim = rng.choice(workers) if kind == "worker" else rng.choice(cluster.nodes)
        if act == "freeze":
            victim.pause()
            time.sleep(_FROZEN_S)
            victim.resume()
        else:
            getattr(victim, act)()
            victim.start()
        counts[f"{act}_{kind}"] += 1
    return counts


def _wait_for_runs(cluster: ProcessCluster) -> None:
    wanted = len(lines_of(cluster, "handled")) + _RUNS_BETWEEN
    eventually("the workers finish further steps", lambda: len(lines_of(cluster, "handled")) >= wanted, _STALL_S)


def _final_tokens(client: Client, numbers: Sequence[int]) -> dict[str, str]:
    """Read each workflow's result. After one stall, the unfinished workflows are lost."""
    tokens: dict[str, str] = {}
    patience_s = _STALL_S
    for number in numbers:
        try:
            tokens |= client.tasks.run("order", str(number)).result(timeout=patience_s)
        except Error as error:
            say(f"order {number}: {error}")
            patience_s = 1.0
    return tokens


def _judge(cluster: ProcessCluster, numbers: Sequence[int], final: dict[str, str]) -> dict[str, object]:
    steps = [f"{step}/{number}" for number in numbers for step in ("price", "charge")]
    begun = lines_of(cluster, "begun")
    handled = lines_of(cluster, "handled")
    slots_used = max(int(line.split()[2]) for line in begun)
    concurrency_used = _most_at_once(
        (float(begin), float(end))
        for step, token, begin, end in map(str.split, handled)
        if step.startswith("charge/") and final.get(step) == token
    )
    return {
        **tally(steps, handled, lines_of(cluster, "results"), final),
        "interrupted": len(begun) - len(handled),
        "slots_used": slots_used,
        "concurrency_used": concurrency_used,
        "limits_reached": (slots_used >= _SLOTS) + (concurrency_used >= _CONCURRENCY),
        "limits_exceeded": (slots_used > _SLOTS) + (concurrency_used > _CONCURRENCY),
    }
