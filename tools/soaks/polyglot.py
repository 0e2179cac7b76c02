"""`soak polyglot`: a Python workflow has two steps in TypeScript workers, and one in Go workers behind the gateways.

Nodes and workers are killed, frozen and stopped, and event loops are blocked.
`failed_unbegun` counts the attempts that a step has used up although no handler began them.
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
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from fdn.errors import Error
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.sync import Client
from fdn.testing import ProcessCluster, eventually
from tools.clients import go_build
from tools.clients.typescript_build import build
from tools.runs import NONE, SOME, RunParser, Targets, at_least, report, say
from tools.soaks.polyglot_app import STEPS
from tools.soaks.streams import lines_of
from tools.soaks.tasks import tally

__all__ = ("run", "verdict")

_SLOTS: Final = 2
_CONCURRENCY: Final = 4
_FAULTS: Final = (("block", "worker"), *itertools.product(("kill", "freeze", "stop"), ("worker", "node", "go_worker")))
_SUBMIT_PAUSE_S: Final = 0.15
_FROZEN_S: Final = 9.0  # longer than the heartbeat timeout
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
        "failed_unbegun": NONE,
        "limits_reached": at_least(2),
        "limits_exceeded": NONE,
    }
)


class _Worker:
    """A process with the methods of a `NodeProcess` that the faults need. `first` numbers the node that it prefers."""

    def __init__(self, command: Sequence[object], cluster: ProcessCluster, first: int) -> None:
        self._command = [*map(str, command)]
        self._cluster = cluster
        self._first = first
        self.start()

    def start(self) -> None:
        cluster = self._cluster
        endpoints = _rotated([node.endpoint for node in cluster.nodes], self._first)  # a restart changes a port
        environment = cluster.environment | {"FDN_CLUSTER": cluster.name, "FDN_JOIN": ",".join(endpoints)}
        with (cluster.folder / "workers.log").open("ab") as log:
            self._process = launch(self._command, cwd=cluster.folder, env=environment, stderr=log)

    def block(self) -> None:
        pid = str(self._process.pid)
        eventually("the worker is ready", lambda: pid in lines_of(self._cluster, "ready"), _STALL_S)
        self._process.send_signal(signal.SIGUSR2)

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
    say(f"seed {options.seed}")
    port = free_port(3)
    gateways = [f"http://127.0.0.1:{port + it}" for it in range(3)]
    environment = {"FDN_GATEWAY__LISTEN": f"127.0.0.1:{port}+"}  # each node takes the first free one
    with ProcessCluster(options.folder, environment=environment) as cluster, contextlib.ExitStack() as stack:
        [script] = build(cluster.folder, Path(__file__).with_name("polyglot_worker.mjs"))
        binary = go_build.build(cluster.folder, Path(__file__).with_name("polyglot_main.go").read_text())
        nodes = cluster.start(3, "--expect", "3", app="tools.soaks.polyglot_app:app")
        endpoints = [node.endpoint for node in nodes]
        workers: dict[str, list[_Worker]] = {"worker": [], "go_worker": []}
        for first in range(3):
            for kind, command in (
                ("worker", ["node", script, _SLOTS, _CONCURRENCY]),
                ("go_worker", [binary, _SLOTS, *_rotated(gateways, first)]),
            ):
                workers[kind].append(_Worker(command, cluster, first))
                stack.callback(workers[kind][-1].kill)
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


def _rotated(items: list[str], first: int) -> list[str]:
    return items[first:] + items[:first]


def _failed_unbegun(attempts: Iterable[str]) -> int:
    """Count the attempts that are missing below a step's highest one, in the lines `STEP ATTEMPT`."""
    begun = collections.defaultdict[str, set[int]](set)
    for step, attempt in map(str.split, attempts):
        begun[step].add(int(attempt))
    return sum(max(it) - len(it) for it in begun.values())


def _most_at_once(spans: Iterable[tuple[float, float]]) -> int:
    """Return the largest number of spans of time that overlap."""
    changes = sorted(change for begin, end in spans for change in ((begin, 1), (end, -1)))
    return max(itertools.accumulate(step for _, step in changes), default=0)


def _submit(client: Client, numbers: list[int], ended: threading.Event) -> None:
    while not ended.wait(_SUBMIT_PAUSE_S):
        with contextlib.suppress(Error):  # the next turn repeats the id
            client.submit("order", len(numbers), id=str(len(numbers)))
            numbers.append(len(numbers))


def _cause(
    cluster: ProcessCluster, workers: Mapping[str, Sequence[_Worker]], rng: random.Random, seconds: float
) -> dict[str, int]:
    """Cause each fault in turn, with progress between them, and return their counts."""
    counts = collections.Counter[str]()
    ends_at = time.monotonic() + seconds
    for act, kind in itertools.cycle(_FAULTS):
        _wait_for_runs(cluster)
        if len(counts) == len(_FAULTS) and time.monotonic() > ends_at:
            break
        say(f"{act} a {kind}")
        victim = rng.choice(cluster.nodes) if kind == "node" else rng.choice(workers[kind])
        if act == "block" and isinstance(victim, _Worker):
            victim.block()
            time.sleep(_FROZEN_S)
        elif act == "freeze":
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
    eventually(
        f"the workers finish further steps (see {cluster.folder}/workers.log)",
        lambda: len(lines_of(cluster, "handled")) >= wanted,
        _STALL_S,
    )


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
    steps = [f"{step}/{number}" for number in numbers for step in STEPS]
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
        "failed_unbegun": _failed_unbegun(lines_of(cluster, "attempts")),
        "interrupted": len(begun) - len(handled),
        "slots_used": slots_used,
        "concurrency_used": concurrency_used,
        "limits_reached": (slots_used >= _SLOTS) + (concurrency_used >= _CONCURRENCY),
        "limits_exceeded": (slots_used > _SLOTS) + (concurrency_used > _CONCURRENCY),
    }
