"""CRDT scenario: after concurrent updates of counters, sets and maps, replicas converge and lose nothing.

Each process updates its own replica despite process and network faults. Every set element and counter increment that
its disk acknowledged as durable must reach all replicas.
"""

import functools
import math
import random
import zlib
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from fdn.coordination.leaderless.crdt_replica import ApplyUpdate, CrdtReplica, ReplicaEffect, RestoreEntry
from fdn.coordination.leaderless.crdts import CrdtKind, ObjectUpdate
from fdn.topologies.anti_entropy import (
    AntiEntropyReceived,
    AntiEntropySend,
    AntiEntropySettings,
    EntryChanged,
    SetSyncPeers,
    VersionedEntry,
)
from fdn.topologies.anti_entropy.messages import Entries
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import Tick
from tools.sim import faults
from tools.sim.disk import DiskOutcome
from tools.sim.faults import Fault
from tools.sim.process import Process
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("SCENARIOS", "Changer")

_LOOSE_S: Final = 20.0
_CALM_S: Final = 60.0
_KINDS: Final = ("kill", "crash", "pause", "partition", "one-way", "loss", "slow", "duplication", "reordering", "jump")
_CHECK_BYTES: Final = 4
_WALL_MS: Final = 1_700_000_000_000
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(VersionedEntry)


class Changer:
    """The program of one process: a CRDT replica that receives random local updates.

    Args:
        names: The names of all processes.
        kept: Filled in with the durable updates: a count for each set element, and the counter's total under "".
        process: The process that runs the program.
    """

    def __init__(self, names: Sequence[str], kept: dict[str, int], process: Process) -> None:
        self._others = [name for name in names if name != process.name]
        self._kept = kept
        self._process = process
        self._number = 0
        self._changes_at = process.now
        settings = AntiEntropySettings(interval_s=1.0)
        self.replica = CrdtReplica(NodeId(process.name), settings, random.Random(process.rng.random()))
        for record in process.disk.records():
            if zlib.crc32(record[_CHECK_BYTES:]) == int.from_bytes(record[:_CHECK_BYTES]):  # else it was torn
                self.replica.handle(RestoreEntry(_decoder.decode(record[_CHECK_BYTES:])), process.now)

    def on_start(self) -> None:
        """Begin periodic anti-entropy with all other replicas."""
        self._feed(SetSyncPeers(frozenset(map(NodeId, self._others))))

    def on_message(self, sender: str, message: Any) -> None:
        """Handle an anti-entropy message from another replica."""
        self._feed(AntiEntropyReceived(NodeId(sender), message))

    def on_tick(self) -> None:
        """Make a random update if one is due; otherwise tick anti-entropy."""
        process = self._process
        if process.now < self._changes_at:
            self._feed(Tick())
            return
        self._changes_at = process.now + 0.2 * process.rng.random()
        if process.world.elapsed_s > _LOOSE_S:
            self._changes_at = math.inf
            return
        self._number += 1
        element = f"{process.name}-{process.life}-{self._number}"
        changes = (
            ObjectUpdate(CrdtKind.SET, "s", element),
            ObjectUpdate(CrdtKind.COUNTER, "c", amount=1),
            ObjectUpdate(CrdtKind.MAP, "m", process.rng.choice("abc"), element.encode()),
        )
        change = process.rng.choice(changes)
        effects = self._feed(ApplyUpdate(change, _WALL_MS + int(1000 * process.now)))
        records = [_record(effect.entry) for effect in effects if isinstance(effect, EntryChanged)]

        def done(outcome: DiskOutcome) -> None:
            if outcome is DiskOutcome.DURABLE and change.kind is not CrdtKind.MAP:
                self._kept[change.key] = self._kept.get(change.key, 0) + 1

        process.persist(records, done)

    def next_deadline(self) -> float | None:
        return min(self._changes_at, self.replica.next_deadline() or math.inf)

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Never called: this process is not dialled."""

    def on_closed(self, peer: str) -> None:
        """It holds no links."""

    def _feed(self, input: Any) -> list[ReplicaEffect]:
        effects = self.replica.handle(input, self._process.now)
        for effect in effects:
            match effect:
                case AntiEntropySend(peer, message):
                    self._process.send(peer, message)
                case EntryChanged(entry, source) if source == self._process.name:
                    for other in self._others:
                        self._process.send(other, Entries((entry,)))
        return effects


def _record(entry: VersionedEntry) -> bytes:
    body = _encode(entry)
    return zlib.crc32(body).to_bytes(_CHECK_BYTES) + body


def _names(count: int) -> list[str]:
    return [f"n{number}" for number in range(count)]


def _plan(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    return faults.plan(simulation.world.rng("faults"), _names(count), _LOOSE_S, _KINDS, per_minute=60.0)


def _play(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    kept: dict[str, int] = {}
    processes = [simulation.add(name, functools.partial(Changer, _names(count), kept)) for name in _names(count)]
    faults.unleash(simulation, schedule)
    simulation.run(_LOOSE_S + 1e-6)

    def equal() -> bool:
        return len({_replica(process).root() for process in processes}) == 1

    converged_s = simulation.run(_CALM_S, equal)
    if converged_s is None:
        raise Violation(f"the replicas differ {_CALM_S:g} s after the last fault")
    objects = [*zip(CrdtKind, "csm", strict=True)]
    contents = [[_replica(process).read(kind, name) for kind, name in objects] for process in processes]
    if any(each != contents[0] for each in contents):
        raise Violation(f"equal roots, and not the same: {contents}")
    counted, elements, _ = contents[0]
    assert isinstance(counted, int)
    assert isinstance(elements, list)
    missing = {*kept} - {"", *elements}
    if missing or counted < kept.get("", 0):
        raise Violation(f"kept, and gone: {sorted(missing)}; {kept.get('', 0)} were counted, and there are {counted}")
    return {"converged_s": converged_s, "elements": len(elements), "counted": counted, "faults": len(schedule)}


def _replica(process: Process) -> CrdtReplica:
    assert isinstance(process.program, Changer)
    return process.program.replica


SCENARIOS: Final = (
    Scenario(
        name="eventual",
        summary="counters, sets and maps that all change at once: equal in the end, and nothing kept is missing",
        nodes=6,
        plan=_plan,
        play=_play,
    ),
)
