"""The scenario `streams`: publishers write to one stream while its copies crash, lose their disks and are cut off.

The nodes run the real `StreamCopy`, `Sequencer` and `StreamStore`. Each store lives in memory. A restart rebuilds it
from the transactions that survived on the simulated disk. Consensus is one register with compare-and-set.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from fdn.services.streams.messages import CopyMessage, Submission
from fdn.services.streams.placement import CopyHealth, is_majority
from fdn.services.streams.records import EventBatch, NewEvent, StreamPolicy, StreamRow, events_of, node_of
from fdn.services.streams.replication import LogWrite, StreamCopy
from fdn.services.streams.sequencer import Sequencer, apply_changes
from fdn.services.streams.store import StreamStore
from tools.sim.disk import DiskConditions, DiskOutcome, Journal
from tools.sim.faults import KINDS, Crash, Cut, Fault, plan, unleash
from tools.sim.latency import LogNormal
from tools.sim.process import Process
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("STREAMS",)

_FAULTS_S: Final = 12.0
_CALM_S: Final = 60.0
_TICK_S: Final = 0.2
_WINDOW_S: Final = 1e6
_UID: Final = "u"
_REGISTER: Final = "consensus"
_PUBLISHERS: Final = ("p1", "p2")
_DISK: Final = DiskConditions(latency=LogNormal(0.02, 1.0, 0.5))  # slow, so that crashes meet unsynced writes


class _StreamRun:
    """The register, and an observer's knowledge of every disk and every commit."""

    def __init__(self, simulation: Simulation, count: int) -> None:
        self.simulation = simulation
        self.names = _names(count)
        self.copy_of = {name: f"{name}/0" for name in self.names}
        policy = StreamPolicy(copies=min(3, count), events_max=simulation.world.seed % 2 * 20)
        self.row = StreamRow("s", _UID, 1, policy, epoch=1, copies=tuple(self.copy_of.values())[:3])
        self.transactions: list[list[Any]] = []  # a disk's record is a position in this list
        self.stores: dict[str, StreamStore] = {}  # by copy; each holds only what is synced
        self.made: dict[tuple[int, int], tuple[EventBatch, int]] = {}  # by epoch and index, with the previous epoch
        self.committed: list[EventBatch] = []
        self.acknowledged: list[str] = []
        self.figures = {"repairs": 0, "torn_writes": 0, "lost_copies": 0}

    @property
    def is_calm(self) -> bool:
        return self.simulation.world.elapsed_s > _FAULTS_S

    def on_commit(self, epoch: int, index: int) -> None:
        """Check that a commit extends the one history, and is on a majority of disks."""
        new = []
        while index > len(self.committed):
            batch, epoch = self.made[epoch, index]
            new.append(batch)
            index -= 1
        if index and self.committed[index - 1].epoch != epoch:
            raise Violation(f"lost: epoch {epoch} replaced the committed batch {index}")
        self.committed += reversed(new)
        self.check_majority()

    def check_majority(self) -> None:
        if self.committed:
            holders = [copy for copy in self.row.copies if self._holds(copy, self.committed[-1])]
            if not is_majority(holders, self.row.copies):
                raise Violation(f"committed batch {len(self.committed)} is only on {holders} of {self.row.copies}")

    def _holds(self, copy: str, batch: EventBatch) -> bool:
        if copy not in self.copy_of.values():
            return True  # the loss of a minority of disks is allowed
        base, batches = self.stores[copy].fetch(_UID, batch.index - 1)
        return base is not None or batches[:1] == [batch]

    def is_done(self) -> bool:
        programs: dict[str, Any] = {name: it.program for name, it in self.simulation.processes.items()}
        if any(programs[name].open for name in _PUBLISHERS) or self.row.moving_to:
            return False
        copies = [programs[node_of(copy)].copy for copy in self.row.copies if copy in self.copy_of.values()]
        is_whole = len(copies) == len(self.row.copies) == self.row.policy.copies
        return is_whole and all(copy and copy.settled == copy.last == len(self.committed) for copy in copies)

    def check_end(self) -> None:
        """Compare what the publishers were told with the history, and the history with each copy's store."""
        events = [event for batch in self.committed for event in events_of(batch)]
        subjects = [event.subject for event in events]
        if missing := set(self.acknowledged) - set(subjects):
            raise Violation(f"lost: the acknowledged events {sorted(missing)}")
        if len(set(subjects)) < len(subjects):
            raise Violation(f"duplicated: {sorted({it for it in subjects if subjects.count(it) > 1})}")
        for name in _PUBLISHERS:
            if (own := [it for it in subjects if it.startswith(name)]) != sorted(own):
                raise Violation(f"out of order: {own}")
        if [event.sequence for event in events] != list(range(1, len(events) + 1)):
            raise Violation("out of order: the sequence numbers have a gap")
        state: dict[str, bytes] = {}
        for batch in self.committed:
            apply_changes(state, msgspec.msgpack.decode(batch.changes or b"\x80"))
        removable = max(0, len(events) - (self.row.policy.events_max or len(events)))
        for copy in self.row.copies:
            base, _, found = self.stores[copy].load(_UID)
            if self.stores[copy].fetch(_UID, 0)[1] != self.committed[base.index :] or base.last > removable:
                raise Violation(f"lost: the log of {copy} differs from the committed history")
            if found != state:
                raise Violation(f"lost: the state of {copy} differs from the committed history")


class _Ticking:
    def __init__(self, run: _StreamRun, process: Process) -> None:
        self._run = run
        self._process = process
        self._tick_at = process.now

    def on_start(self) -> None:
        pass

    def on_tick(self) -> None:
        self._tick_at = self._process.now + _TICK_S * self._process.rng.uniform(0.5, 1.5)

    def next_deadline(self) -> float:
        return self._tick_at

    def on_greeting(self, sender: str, greeting: Any) -> None:
        pass

    def on_closed(self, peer: str) -> None:
        pass


class _RowRegister(_Ticking):
    def on_message(self, sender: str, message: Any) -> None:
        self._process.after(self._process.rng.expovariate(20.0), self._set, message)

    def on_tick(self) -> None:
        super().on_tick()
        self._process.send(self._process.rng.choice(self._run.names), self._run.row)

    def _set(self, row: StreamRow) -> None:
        run = self._run
        if row.version == run.row.version + 1:
            self._process.note("row", row.epoch, row.leader, row.sealed, row.copies, row.moving_to)
            run.figures["repairs"] += row.copies != run.row.copies
            run.row = row
            run.check_majority()
            for name in run.names:
                self._process.send(name, row)


class _StreamWriter(_Ticking):
    """A publisher: repeats one submission until it is answered, and often asks a former leader."""

    open: Submission | None = None
    _number = 0
    _leader = ""

    def on_tick(self) -> None:
        super().on_tick()
        process, body = self._process, msgspec.Raw(b"\xc0")
        if self.open is not None or not self._leader:
            self._leader = node_of(self._run.row.leader) or self._leader
        if self.open is None and not self._run.is_calm:
            self._number += 1
            shared = f"shared.{process.rng.randrange(30)}"
            own = [NewEvent(f"{process.name}.{self._number:04}.{it}", body) for it in range(2)]
            self.open = Submission(1, self._number, [*own, NewEvent(shared, body, id=shared)])
        if self.open is not None and self._leader:
            process.send(self._leader, self.open)

    def on_message(self, sender: str, message: Any) -> None:
        if self.open is not None and message == self.open.number:
            self._run.acknowledged += [event.subject for event in self.open.events]
            self.open = None


class _StoreNode(_Ticking):
    """A `CopyHost` on a simulated machine."""

    def __init__(self, run: _StreamRun, process: Process) -> None:
        super().__init__(run, process)
        self._me = run.copy_of[process.name]
        self._row = StreamRow("s")
        self.copy: StreamCopy | None = None
        self._doubted: frozenset[str] = frozenset()
        self._sequencer: Sequencer | None = None
        self._next: list[tuple[str, int]] = []
        self._sent: list[tuple[str, int]] | None = None
        self._waiting: list[tuple[Any, StreamCopy | None]] = []
        self._is_writing = True
        self._is_open = False

    def on_start(self) -> None:
        records = self._process.disk.records()
        self._journal = Journal(records)
        self._run.figures["torn_writes"] += self._journal.broken_count
        if self._me in self._run.stores:
            self._run.stores[self._me].close()
        self._store = self._run.stores[self._me] = StreamStore(Path(":memory:"), self._process.name)
        self._store.open(self._me.partition("/")[2])
        for value in self._journal.values:
            self._apply(writes := self._run.transactions[int(value)])
            self._row = next((it for it in reversed(writes) if isinstance(it, StreamRow)), self._row)
        self._persist(records[: len(self._journal.values)], self._open, rewrite=True)

    def on_message(self, sender: str, message: Any) -> None:
        if not self._is_open:
            return
        if isinstance(message, StreamRow):
            self._learn(message)
        elif isinstance(message, Submission):
            if self._sequencer is not None and self.copy is not None:
                self._sequencer.submit(sender, message, self._process.now, _WINDOW_S)
                self._next.append((sender, message.number))
                self.on_commit(self.copy)
        else:
            self._learn(getattr(message, "row", None) or self._row)
            if self.copy is not None:
                self.copy.on_message(message, self._process.now)

    def on_tick(self) -> None:
        super().on_tick()
        if self.copy is not None:
            self._tend(self.copy)
            if self._process.rng.random() < 0.1:
                self.write(None, (self._row, self.copy.settled))

    def send(self, to: str, message: CopyMessage) -> None:
        if to == self._me:
            self._process.after(0.0, self.on_message, node_of(to), message)
        else:
            self._process.send(node_of(to), message)

    def write(self, copy: StreamCopy | None, write: LogWrite | StreamRow | tuple[StreamRow, int]) -> None:
        self._waiting.append((write, copy))
        self._sync()

    def fetch(self, copy: StreamCopy, to: str, round: int, after: int) -> None:
        base, batches = self._store.fetch(_UID, after)
        batches = batches[: self._process.rng.choice((1, 30))]
        self._process.after(0.01, copy.on_fetched, to, round, base, batches, self._process.now)

    def propose(self, row: StreamRow) -> None:
        self._process.send(_REGISTER, row)

    def on_role(self, copy: StreamCopy) -> None:
        self._sequencer, self._next, self._sent = None, [], None
        if copy.leads:
            _, tip, state = self._store.load(_UID)
            self._sequencer = Sequencer(copy.row.epoch, tip, state, 1000)
            self._append(copy, self._sequencer)

    def on_commit(self, copy: StreamCopy) -> None:
        if copy is not self.copy or self._sequencer is None:
            return
        if self._sent is not None and copy.commit == copy.last:
            self._run.on_commit(copy.row.epoch, copy.commit)
            for publisher, number in self._sent:
                self._process.send(publisher, number)
            self._sent = None
        if self._next and copy.may_append:
            self._append(copy, self._sequencer)

    def _append(self, copy: StreamCopy, sequencer: Sequencer) -> None:
        previous, batch = sequencer.tip.epoch, sequencer.cut(self._process.now)
        if self._run.made.setdefault((batch.epoch, batch.index), (batch, previous))[0] != batch:
            raise Violation(f"epoch {batch.epoch} has two batches at index {batch.index}")
        self._sent, self._next = self._next, []
        copy.append(batch, self._process.now)

    def _open(self) -> None:
        self._is_open, self._is_writing = True, False
        if self._me in self._row.holders:
            self.copy = self._make_copy(*self._store.shapes()[_UID])

    def _make_copy(self, ends: dict[int, int], commit: int) -> StreamCopy:
        return StreamCopy(self, self._me, self._process.rng.getrandbits(53), self._row, ends, commit)

    def _learn(self, row: StreamRow) -> None:
        if row.version <= self._row.version:
            return
        self._row = row
        if self._me in row.holders:
            self.copy = self.copy or self._make_copy({0: 0}, 0)
            self.copy.on_row(row)
            self._tend(self.copy)
        else:
            self.copy = self._sequencer = None
            self.write(None, row)

    def _tend(self, copy: StreamCopy) -> None:
        """Tend the copy with a failure detector that is often wrong while the faults last."""
        run, rng = self._run, self._process.rng
        if run.is_calm or rng.random() < 0.15:
            others = [it for it in self._row.copies if it != self._me and not run.is_calm]
            self._doubted = frozenset(it for it in others if rng.random() < 0.25)
        up = frozenset(run.copy_of[it.name] for it in run.simulation.running() if it.name in run.copy_of)
        fit = up - self._doubted
        copy.tend(CopyHealth(up, fit, lost=frozenset(self._row.copies) - fit), self._process.now)

    def _sync(self) -> None:
        if self._is_writing or not self._waiting:
            return
        taken, self._waiting, self._is_writing = self._waiting, [], True
        self._run.transactions.append(writes := [write for write, _ in taken])

        def on_durable() -> None:
            self._apply(writes)
            for _, copy in taken:
                if copy is not None:
                    copy.on_synced()
            self._is_writing = False
            self._sync()

        self._persist([self._journal.frame(b"%d" % (len(self._run.transactions) - 1))], on_durable, rewrite=False)

    def _persist(self, records: list[bytes], then: Callable[[], None], rewrite: bool) -> None:
        def done(outcome: DiskOutcome) -> None:
            if outcome is DiskOutcome.DURABLE:
                then()
            elif outcome is DiskOutcome.FULL:
                self._process.after(0.5, self._persist, records, then, rewrite)
            else:
                self._process.fail("a sync failed", 0.2)

        self._process.persist(records, done, rewrite=rewrite)

    def _apply(self, writes: list[Any]) -> None:
        for write in writes:
            if isinstance(write, tuple):
                self._store.sweep([write], 0.0)
            else:
                self._store.write([write])


@dataclasses.dataclass(frozen=True, slots=True)
class _StreamFault:
    """A fault that depends on the row: `kind` is `wipe`, `leader` (a power cut), `depose` or `resize`."""

    at_s: float
    lasts_s: float
    kind: str
    choice: int

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        register = simulation.processes[_REGISTER].program
        assert isinstance(register, _RowRegister)
        run, row = register._run, register._run.row
        if self.kind == "resize":
            copies = min(len(run.names), 3 + self.choice % 3)
            register._set(row.changed(policy=msgspec.structs.replace(row.policy, copies=copies)))
            return lambda: None
        if self.kind == "depose" and row.leader:
            # The leader keeps hearing only the copy that is the last to start a seal, so it misses the new epoch.
            others = [node_of(copy) for copy in row.copies if copy != row.leader]
            heal = Cut(0.0, 0.0, (_REGISTER, *others[:-1]), (node_of(row.leader),)).begin(simulation)
            register._set(row.changed(epoch=row.epoch + 1, leader="", boot=0))
            return heal
        victim = row.leader if self.kind == "leader" and row.leader else row.copies[self.choice % len(row.copies)]
        process = simulation.processes[node_of(victim)]
        process.crash()
        if self.kind == "wipe" and len(row.copies) > 2 and set(row.holders) <= set(run.copy_of.values()):
            run.figures["lost_copies"] += 1
            run.copy_of[process.name] = f"{process.name}/{run.figures['lost_copies']}"
            process.disk.wipe()
        return process.start


def _names(count: int) -> list[str]:
    return [f"n{number + 1}" for number in range(count)]


def _plan(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng, names = simulation.world.rng("faults"), _names(count)
    faults = [
        *plan(rng, names, _FAULTS_S, KINDS, per_minute=50.0, lasts_s=(0.1, 2.0)),
        *plan(rng, [*names, *_PUBLISHERS, _REGISTER], _FAULTS_S, ("partition", "one-way", "slow"), lasts_s=(0.1, 2.0)),
    ]
    faults += [
        _StreamFault(rng.uniform(1.0, _FAULTS_S - 1), rng.uniform(0.01, 1.0), kind, rng.randrange(60))
        for kind in ("wipe", "wipe", "leader", "leader", "depose", "resize")
    ]
    if rng.random() < 0.3:
        at_s = rng.uniform(1.0, _FAULTS_S - 1)
        faults += [Crash(at_s, rng.uniform(0.1, 1.0), name) for name in names]
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _play(simulation: Simulation, count: int, faults: Sequence[Fault]) -> Figures:
    run = _StreamRun(simulation, count)
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: list(map(StreamStore.close, run.stores.values())))
        for name in run.names:
            disk = simulation.add(name, lambda process: _StoreNode(run, process)).disk
            disk.usual = disk.conditions = _DISK
        for name in _PUBLISHERS:
            simulation.add(name, lambda process: _StreamWriter(run, process))
        simulation.add(_REGISTER, lambda process: _RowRegister(run, process))
        unleash(simulation, faults)
        simulation.run(_FAULTS_S + 0.1)
        while not run.is_done():
            if simulation.world.elapsed_s > _FAULTS_S + _CALM_S:
                raise Violation(f"the stream has not recovered {_CALM_S:g} s after the last fault: {run.row}")
            simulation.run(0.5)
        run.check_end()
    return {"acknowledged": len(run.acknowledged), "epochs": run.row.epoch, **run.figures}


STREAMS: Final = Scenario(
    name="streams",
    summary="a stream keeps acknowledged events, once and in order, through crashes, cuts, torn writes and lost copies",
    nodes=5,
    plan=_plan,
    play=_play,
    counted={"lost": "lost", "duplicated": "duplicated", "out_of_order": "out of order"},
)
