"""`fuzz`: two real nodes, and a hostile peer of the first node, on real sockets of this machine.

The peer sends damaged, random, repeated and lying messages, in floods and very slowly. The run fails for a crash, if
no hostile message was sent, or if an honest caller got no answer before, during or after the attack.
"""

import collections
import contextlib
import json
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import psutil

from fdn.bench.round_statistics import percentile
from fdn.errors import Error
from fdn.hosting.processes.launcher import launch
from fdn.sync import Client
from fdn.testing import ProcessCluster
from fdn.testing.node_process import NodeProcess
from tools.fuzzing.hostile import Plan
from tools.runs import NONE, SOME, RunParser, Target, Targets, report

__all__ = ("faults", "run", "slope", "verdict")

_CALM_S: Final = 10.0  # of measuring before the attack, and after
_PAUSE_S: Final = 0.02  # between two calls of the honest peer
_LOOK_S: Final = 1.0
_WARM: Final = 0.25  # share of the run in which caches and tables fill; the slope leaves it out
_MIB: Final = 2**20
_TRACEBACK: Final = re.compile(r"^Traceback \(most recent call last\):\n((?:[ \t].*\n|\n)*)(\S.*)$", re.MULTILINE)


verdict: Final = Targets(
    {
        "inputs": SOME,
        "crashes": NONE,
        "honest.*.*": Target("an answered call", lambda caller: caller["calls"] > caller["failed"]),
    }
)


def run(arguments: Sequence[str]) -> int:
    """Fuzz, and print the table or JSON; 1 when there was a crash or the honest peer was cut off."""
    parser = RunParser("fuzz", __doc__)
    parser.option("--minutes", 1.0, "of hostile messages")
    parser.option("--rate", 2000.0, "messages a second between floods")
    parser.option("--seed", 1, "of all random choices")
    parser.add_argument("--folder", type=Path, metavar="DIR", help="where the nodes leave their logs")
    parser.add_argument("--out", type=Path, metavar="FILE", help="write the JSON there too")
    options = parser.parse_args(arguments)
    with ProcessCluster(options.folder) as cluster:
        # The second node is the honest peer: its calls to the first node travel from node to node.
        [target] = cluster.start(1, app="tools.fuzzing.victim:app")
        [peer] = cluster.start(1)
        result = _Run(cluster.name, target, peer, options.minutes * 60, options.seed, options.rate).measure()
    return report(options.json, result, verdict(result), copy=options.out)


def faults(log: str) -> dict[str, int]:
    """Return the unexpected exceptions in a node's log, by type and place.

    Only an uncaught exception of a loop, a task, a thread or a handler is logged with its traceback.
    """
    found: collections.Counter[str] = collections.Counter()
    for trace in _TRACEBACK.finditer(log):
        places = re.findall(r'File "(.+)", line (\d+), in (\S+)', trace[1])
        file, line, function = places[-1] if places else ("?", "?", "?")
        found[f"{trace[2][:200]} ({Path(file).name}:{line}, {function})"] += 1
    return dict(found)


def slope(samples: Sequence[tuple[float, float]]) -> float:
    """Return the least-squares slope of (x, y) samples."""
    if len(samples) < 2:
        return 0.0
    mean_x = sum(x for x, _ in samples) / len(samples)
    mean_y = sum(y for _, y in samples) / len(samples)
    spread = sum((x - mean_x) ** 2 for x, _ in samples)
    return sum((x - mean_x) * (y - mean_y) for x, y in samples) / spread if spread else 0.0


class _Honest:
    """One honest caller, on a thread of its own."""

    def __init__(self, node: NodeProcess, cluster: str, what: str, channel: str) -> None:
        self._took: list[float] = []
        self._failed: collections.Counter[str] = collections.Counter()
        self._end = threading.Event()
        self._lock = threading.Lock()
        self._client = Client(node.endpoint, cluster=cluster, timeout=5)
        self._what, self._channel = what, channel
        self._thread = threading.Thread(target=self._call, name=what, daemon=True)
        self._thread.start()

    def take(self) -> dict[str, Any]:
        """Return the figures since the previous call, and reset them."""
        with self._lock:
            took, self._took = sorted(self._took), []
            failed, self._failed = self._failed, collections.Counter()
        return {
            "calls": len(took) + failed.total(),
            "failed": failed.total(),
            "errors": dict(failed),
            **{f"p{part}_ms": percentile(took, part / 100) * 1000 if took else 0.0 for part in (50, 99)},
            "max_ms": took[-1] * 1000 if took else 0.0,
        }

    def close(self) -> None:
        self._end.set()
        self._thread.join()
        self._client.close()

    def _call(self) -> None:
        while not self._end.wait(_PAUSE_S):
            began, error = time.perf_counter(), ""
            try:
                self._client.call(self._what, 7 if self._channel == "data" else None, channel=self._channel)
            except Error as fault:
                error = f"{type(fault).__name__}: {fault}"[:200]
            with self._lock:
                if error:
                    self._failed[error] += 1
                else:
                    self._took.append(time.perf_counter() - began)


class _Run:
    def __init__(
        self, cluster: str, target: NodeProcess, peer: NodeProcess, seconds: float, seed: int, rate: float
    ) -> None:
        self._nodes = (target, peer)
        self._callers = {
            "a call from node to node": _Honest(peer, cluster, "honest", "data"),
            "a ping of the node under attack": _Honest(target, cluster, "fdn.node.ping", "coordination"),
        }
        self._plan = Plan(
            endpoints=target.ready["endpoints"],
            cluster=cluster,
            words=(peer.id, target.id, "n1", "n2", "echo", "count", "fuzz.one"),
            seconds=seconds,
            seed=seed,
            per_second=rate,
        )

    def measure(self) -> dict[str, Any]:
        processes = {node.name: psutil.Process(node.pid) for node in self._nodes}
        honest = {}
        try:
            time.sleep(_CALM_S)
            honest["before"] = self._take()
            before = {name: process.memory_info().rss / _MIB for name, process in processes.items()}
            memory: dict[str, list[tuple[float, float]]] = {name: [] for name in processes}
            files = dict.fromkeys(processes, 0)
            inputs: dict[str, int] = {}
            began = time.monotonic()
            with _attacker(self._plan, inputs.update) as attacks:
                while attacks() and all(node.runs for node in self._nodes):
                    time.sleep(_LOOK_S)
                    with contextlib.suppress(psutil.NoSuchProcess):
                        for name, process in processes.items():
                            memory[name].append(((time.monotonic() - began) / 60, process.memory_info().rss / _MIB))
                            files[name] = max(files[name], process.num_fds())
            seconds = time.monotonic() - began
            honest["meanwhile"] = self._take()
            time.sleep(_CALM_S)
            honest["after"] = self._take()
        finally:
            for caller in self._callers.values():
                caller.close()
        found: collections.Counter[str] = collections.Counter()
        for node in self._nodes:
            found.update(faults(node.log))
            if not node.runs:
                found[f"{node.name} has ended with status {node.wait()}"] += 1
        for name in ("held up", "answers", "connections", "slow connections", "greetings"):
            inputs.setdefault(name, 0)
        return {
            "seed": self._plan.seed,
            "seconds": seconds,
            "inputs": sum(count for kind, count in inputs.items() if kind not in ("held up", "connections")),
            "inputs_by_kind": inputs,
            "crashes": found.total(),
            "faults": dict(found),
            "memory": {
                node.name: {
                    "before_mib": before[node.name],
                    "after_mib": memory[node.name][-1][1],
                    "slope_mib_per_minute": slope(memory[node.name][int(len(memory[node.name]) * _WARM) :]),
                    "files_max": files[node.name],
                    "log_bytes": len(node.log),
                }
                for node in self._nodes
            },
            "honest": honest,
        }

    def _take(self) -> dict[str, Any]:
        return {name: caller.take() for name, caller in self._callers.items()}


@contextlib.contextmanager
def _attacker(plan: Plan, said: Callable[[Mapping[str, int]], object]) -> Iterator[Callable[[], bool]]:
    """Run the hostile peer in its own process, and yield a function that returns whether it still runs."""
    command = [sys.executable, "-m", "tools.fuzzing.hostile", msgspec.json.encode(plan).decode()]
    with launch(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        output = process.stdout

        def read() -> None:
            for line in output:
                said(json.loads(line))

        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        try:
            yield lambda: process.poll() is None
        finally:
            process.kill()
            reader.join()
