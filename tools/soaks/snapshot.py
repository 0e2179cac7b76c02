"""`soak snapshot`: three voters transfer a large Raft snapshot to a new learner, during writes.

The data is prepared as a snapshot in each voter's directory, and is larger than a cluster may write itself. The soak
measures single writes, and round trips to the learner on `coordination`, before and during the transfer. It also checks
whether leadership was lost.
"""

import json
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fdn.bench.round_statistics import percentile
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.machine import CloseSession, MachineLimits, OpenSession, Put, SessionCommand, Txn, encode_command
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Compact, Persist
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import NONE, SOME, RunParser, Targets, report
from tools.soaks.power_cuts import ask, voters

__all__ = ("install", "prepare", "run", "verdict")

_MIB: Final = 1 << 20
_NAMES: Final = ("n1", "n2", "n3")
_BEFORE_S: Final = 10.0  # of measuring without a snapshot under way
_READY_S: Final = 300.0
_SHARES: Final = {"p50": 0.5, "p99": 0.99, "max": 1.0}
_PAUSE_S: Final = 0.01  # between two writes, and two round trips


verdict: Final = Targets({"mib": SOME, "before.*.count": SOME, "during.*.count": SOME, "elections": NONE})


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if leadership was lost."""
    parser = RunParser("soak snapshot", __doc__)
    parser.option("--mib", 1024, "the size of the snapshot")
    options = parser.parse_args(arguments)
    with ProcessCluster() as cluster:
        prepare(cluster.folder, options.mib)
        result = install(cluster)
    return report(options.json, result, verdict(result))


def prepare(folder: Path, mib: int) -> None:
    """Create the data directories of three voters, each with the same snapshot of `mib` MiB."""
    machine = Machine(MachineLimits(bytes_max=2 * mib * _MIB))
    session = LogIndex(1)
    _apply(machine, encode_command(OpenSession("soak", 60.0)))
    for number in range(1, mib + 1):
        put = Put(f"large/{number:06}", number.to_bytes(4, "big") * (_MIB // 4))
        _apply(machine, encode_command(SessionCommand(session, number, number - 1, Txn(then=(put,)))))
    _apply(machine, encode_command(CloseSession(session)))
    nodes = {name: NodeId(f"{name}-{number:016x}") for number, name in enumerate(_NAMES)}
    configuration = Configuration(tuple(sorted(nodes.values())))
    blank = tuple(Entry(LogIndex(index), Term(1), EntryKind.EMPTY, b"") for index in range(1, machine.index + 1))
    for name, node in nodes.items():
        home = folder / f"{name}.data"
        storage = SqliteStorage(home / "consensus", node, Snapshot(LogIndex(0), Term(0), configuration))
        home.mkdir(parents=True)
        storage.open()
        storage.write([Persist(1, Term(1), None, blank)])
        storage.write([Compact(storage.save_snapshot(machine.index, Term(1), configuration, machine.dump()))])
        storage.close()
        identity = {"node": node, "name": name, "generation": 0, "cluster_id": "50ac", "has_log": True}
        (home / "identity.json").write_text(json.dumps(identity), encoding="utf-8")


def install(cluster: ProcessCluster) -> dict[str, Any]:
    """Start the three voters, and then a learner that must install their snapshot.

    Returns:
        The snapshot's size, the duration of the transfer, the `elections` meanwhile, and milliseconds `before` and
        `during` it: of a write, and of a round trip on `coordination` to a voter and to the learner.
    """
    nodes = cluster(len(_NAMES))
    eventually("three vote", lambda: len(voters(nodes[0])) == len(_NAMES), _READY_S)
    spare = cluster(1, names=["spare"])[0]
    _ask(spare, "fdn.raft.aside", True)  # delays the transfer until the baseline is measured
    term = _term(nodes[0])
    # The write adds no data, because the store is already over its size limit.
    samplers = {
        "write": _Sampler(nodes[0], "fdn.kv.txn", {"then": [{"op": "delete", "key": "none"}]}),
        "voter": _Sampler(nodes[1], "fdn.node.ping"),
        "spare": _Sampler(spare, "fdn.node.ping"),
    }
    try:
        time.sleep(_BEFORE_S)
        before = {name: sampler.take() for name, sampler in samplers.items()}
        began = time.monotonic()
        _ask(spare, "fdn.raft.aside", False)
        eventually("the spare holds all", lambda: _ask(spare, "fdn.raft.status").get("keys_bytes", 0) > _MIB, _READY_S)
        took_s = time.monotonic() - began
        during = {name: sampler.take() for name, sampler in samplers.items()}
    finally:
        for sampler in samplers.values():
            sampler.close()
    return {
        "mib": round(_ask(spare, "fdn.raft.status")["keys_bytes"] / _MIB),
        "took_s": round(took_s, 1),
        "elections": _term(nodes[0]) - term,
        "before": before,
        "during": during,
    }


class _Sampler:
    """Sends one request to a node repeatedly, on a thread, and records the latencies."""

    def __init__(self, node: NodeProcess, request: str, payload: Any = None) -> None:
        self._durations_ms: list[float] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._sample, args=(node, request, payload), daemon=True)
        self._thread.start()

    def take(self) -> dict[str, float]:
        """Return the count and the percentiles of the latencies since the previous call."""
        taken, self._durations_ms = sorted(self._durations_ms), []
        return {
            "count": len(taken),
            **{
                f"{name}_ms": round(percentile(taken, of), 2)
                for name, of in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
            },
        }

    def close(self) -> None:
        """Stop the thread."""
        self._stop.set()
        self._thread.join()

    def _sample(self, node: NodeProcess, request: str, payload: Any) -> None:
        with node.client(30.0) as client:
            while not self._stop.wait(_PAUSE_S):
                began = time.monotonic()
                ask(client, request, payload)
                self._durations_ms.append((time.monotonic() - began) * 1000)


def _apply(machine: Machine, command: bytes) -> None:
    machine.apply(Entry(LogIndex(machine.index + 1), Term(1), EntryKind.COMMAND, command))


def _ask(node: NodeProcess, request: str, payload: Any = None) -> Any:
    with node.client(30.0) as client:
        return ask(client, request, payload)


def _term(node: NodeProcess) -> int:
    term: int = _ask(node, "fdn.raft.status")["term"]
    return term
