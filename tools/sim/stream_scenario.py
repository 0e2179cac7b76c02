"""The scenario `streams`: publishers write to one stream while its copies crash, go back in time and are cut off.

The nodes run the real `StreamCopy`, `Sequencer` and `StreamStore`. Each store lives in memory. A restart rebuilds it
from the transactions that survived on the simulated disk. Consensus is one register with compare-and-set.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from fdn.consensus.storage.database import IN_MEMORY
from fdn.consensus.storage.mark import Trust
from fdn.services.log.messages import CopyMessage, Submission
from fdn.services.log.placement import CopyHealth
from fdn.services.log.records import NewEvent, StreamRow, node_of
from fdn.services.log.replication import LogWrite, StreamCopy
from fdn.services.log.store import StreamStore
from fdn.services.streams.sequencer import Sequencer
from tools.sim.disk import DiskConditions, DiskOutcome, Journal
from tools.sim.faults import Fault, unleash
from tools.sim.latency import LogNormal
from tools.sim.process import Process
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation
from tools.sim.stream_faults import plan_faults
from tools.sim.stream_watch import FAULTS_S, PUBLISHERS, READER, REGISTER, UID, StreamRun

__all__ = ("STREAMS",)

_CALM_S: Final = 60.0
_TICK_S: Final = 0.2
_WINDOW_S: Final = 1e6
_DISK: Final = DiskConditions(latency=LogNormal(0.02, 1.0, 0.5))  # slow, so that crashes meet unsynced writes


class _Ticking:
    def __init__(self, run: StreamRun, process: Process) -> None:
        self.run = run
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
    """Consensus, and the operator who throws a machine away when it has retired."""

    def on_message(self, sender: str, message: Any) -> None:
        if isinstance(message, StreamRow):
            self._process.after(self._process.rng.expovariate(20.0), self.run.set_row, message)
        else:
            self._process.send(sender, (message, self.run.row))  # a linearizable read

    def on_tick(self) -> None:
        super().on_tick()
        run = self.run
        self._process.send(self._process.rng.choice(run.names), run.row)
        if run.to_replace and run.to_replace[0] not in map(node_of, run.row.holders):
            machine = run.simulation.processes[name := run.to_replace.pop(0)]
            run.figures["replaced"] += 1
            machine.crash()
            run.new_disk(name)
            machine.start()


class _StreamReader(_Ticking):
    """A reader that asks any copy which believes that it leads, and starts again at the end of the stream."""

    _next = 1

    def on_tick(self) -> None:
        super().on_tick()
        self._process.send(self._process.rng.choice(self.run.names), self._next)

    def on_message(self, sender: str, message: Any) -> None:
        self.run.check_read(message)
        self._next = message[-1].last + 1 if message else 1


class _StreamWriter(_Ticking):
    """A publisher: repeats one submission until it is answered, and often asks a former leader."""

    open: Submission | None = None
    _number = 0
    _leader = ""

    def on_tick(self) -> None:
        super().on_tick()
        process, body = self._process, msgspec.Raw(b"\xc0")
        if self.open is not None or not self._leader:
            self._leader = node_of(self.run.row.leader) or self._leader
        if self.open is None and not self.run.is_calm:
            self._number += 1
            shared = f"shared.{process.rng.randrange(30)}"
            own = [NewEvent(f"{process.name}-{process.life}.{self._number:04}.{it}", body) for it in range(2)]
            self.open = Submission(process.life, self._number, [*own, NewEvent(shared, body, id=shared)])
        if self.open is not None and self._leader:
            process.send(self._leader, self.open)

    def on_message(self, sender: str, message: Any) -> None:
        if self.open is not None and message == (self.open.boot, self.open.number):
            self.run.acknowledged += [event.subject for event in self.open.events]
            self.open = None


class _StoreNode(_Ticking):
    """A `CopyHost` on a simulated machine."""

    def __init__(self, run: StreamRun, process: Process) -> None:
        super().__init__(run, process)
        self._me = run.copy_of[process.name]
        self._row = StreamRow("s")
        self.copy: StreamCopy | None = None
        self._doubted: frozenset[str] = frozenset()
        self._sequencer: Sequencer | None = None
        self._next: list[tuple[str, tuple[int, int]]] = []
        self._sent: list[tuple[str, tuple[int, int]]] | None = None
        self._waiting: list[tuple[Any, StreamCopy | None]] = []
        self._is_writing = True
        self._is_open = False
        self._trust = Trust.CURRENT
        self._has_current_row = False

    def on_start(self) -> None:
        records = self._process.disk.records()
        self._journal = Journal(records)
        self.run.figures["torn_writes"] += self._journal.broken_count
        if self._me in self.run.stores:
            self.run.stores[self._me].close()
        self._store = self.run.stores[self._me] = StreamStore(IN_MEMORY, self._process.name)
        self._store.open(self._me.partition("/")[2])
        self._store.may_compact = True
        for value in self._journal.values:
            self._apply(writes := self.run.transactions[int(value)])
            self._row = next((it for it in reversed(writes) if isinstance(it, StreamRow)), self._row)
        marked, trust = self.run.marks.get(self._me, ((0, 0), Trust.CURRENT))
        self._trust = Trust.ROLLED_BACK if self._store.progress < marked else trust
        self.run.marks[self._me] = min(marked, self._store.progress), self._trust
        self._persist(records[: len(self._journal.values)], self._open, rewrite=True)

    def on_message(self, sender: str, message: Any) -> None:
        if not self._is_open:
            return
        if isinstance(message, StreamRow):
            self._learn(message)
        elif isinstance(message, tuple):
            self._learn(message[1])
            if message[0] == self._process.life:
                self._has_current_row = True
                if self.copy is not None:
                    self.copy.has_current_row = True
        elif isinstance(message, int):
            if self.copy is not None and self._sequencer is not None:
                self._process.send(sender, self._store.read(UID, message, 0.0, 30, self.copy.commit)[2])
        elif isinstance(message, Submission):
            if self._sequencer is not None and self.copy is not None:
                self._sequencer.submit(sender, message, self._process.now, _WINDOW_S)
                self._next.append((sender, (message.boot, message.number)))
                self.on_commit(self.copy)
        else:
            self._learn(getattr(message, "row", None) or self._row)
            if self.copy is not None:
                self.copy.on_message(message, self._process.now)

    def on_tick(self) -> None:
        super().on_tick()
        self._sync()
        if self._trust and self._is_open:
            if not self._has_current_row:
                self._process.send(REGISTER, self._process.life)
            elif self.copy is None or not self.copy.trust:
                self.write(None, trust := Trust.CURRENT)
                self._trust = trust
        if self.copy is not None:
            self._tend(self.copy)
            if self._process.rng.random() < 0.1:
                self.write(None, (self._row, self.copy.settled))

    def send(self, to: str, message: CopyMessage) -> None:
        if to == self._me:
            self._process.after(0.0, self.on_message, node_of(to), message)
        else:
            self._process.send(node_of(to), message)

    def write(self, copy: StreamCopy | None, write: LogWrite | StreamRow | Trust | tuple[StreamRow, int]) -> None:
        if isinstance(write, LogWrite) and write.incident is not None:
            raise Violation(f"diverged: {write.incident.text}")
        self._waiting.append((write, copy))
        self._sync()

    def fetch(self, copy: StreamCopy, to: str, round: int, after: int, applied: int) -> None:
        base, batches = self._store.fetch(UID, after, applied)
        batches = batches[: self._process.rng.choice((1, 30))]
        self._process.after(0.01, copy.on_fetched, to, round, base, batches, self._process.now)

    def audit(self, copy: StreamCopy, index: int) -> None:
        pass  # the register never goes back in time, so each epoch has one leader

    def on_trust(self, copy: StreamCopy) -> None:
        pass

    def on_lagging(self, copy: StreamCopy, follower: str, has_lost: bool) -> None:
        pass

    def propose(self, row: StreamRow) -> None:
        self._process.send(REGISTER, row)

    def on_role(self, copy: StreamCopy) -> None:
        self._sequencer, self._next, self._sent = None, [], None
        if copy.leads:
            _, tip, state = self._store.load(UID)
            self._sequencer = Sequencer(copy.row.epoch, tip, state, 1000)
            self._append(copy, self._sequencer)

    def on_commit(self, copy: StreamCopy) -> None:
        if copy is not self.copy or self._sequencer is None:
            return
        if self._sent is not None and copy.commit == copy.last:
            self.run.on_commit(copy.row.epoch, copy.commit)
            for publisher, number in self._sent:
                self._process.send(publisher, number)
            self._sent = None
        if self._next and copy.may_append:
            self._append(copy, self._sequencer)

    def _append(self, copy: StreamCopy, sequencer: Sequencer) -> None:
        previous, batch = sequencer.tip.epoch, sequencer.cut(self._process.now)
        if self.run.made.setdefault((batch.epoch, batch.index), (batch, previous))[0] != batch:
            raise Violation(f"epoch {batch.epoch} has two batches at index {batch.index}")
        self._sent, self._next = self._next, []
        copy.append(batch, self._process.now)

    def _open(self) -> None:
        self._is_open, self._is_writing = True, False
        if self._me in self._row.holders:
            self.copy = self._make_copy(*self._store.shapes()[UID])

    def _make_copy(self, ends: dict[int, int], commit: int) -> StreamCopy:
        copy = StreamCopy(self, self._me, self._process.rng.getrandbits(53), self._row, ends, commit)
        copy.on_restart(Trust.CURRENT if self._has_current_row else self._trust)
        return copy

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
        run, rng = self.run, self._process.rng
        if run.is_calm or rng.random() < 0.15:
            others = [it for it in self._row.copies if it != self._me and not run.is_calm]
            self._doubted = frozenset(it for it in others if rng.random() < 0.25)
        up = frozenset(run.copy_of[it.name] for it in run.simulation.running() if it.name in run.copy_of)
        retiring = frozenset(run.copy_of[name] for name in run.to_replace[:1])
        fit = up - self._doubted - retiring - {run.copy_of[name] for name in run.stuck}
        health = CopyHealth(up, fit, lost=frozenset(self._row.copies) - fit, retiring=retiring)
        copy.tend(health, self._process.now)

    def _sync(self) -> None:
        if self._is_writing or not self._waiting or self.run.stuck.get(self._process.name) == "disk":
            return
        taken, self._waiting, self._is_writing = self._waiting, [], True
        self.run.transactions.append(writes := [write for write, _ in taken])

        def on_durable() -> None:
            self._apply(writes)
            self._mark(writes)
            for _, copy in taken:
                if copy is not None:
                    copy.on_synced()
            self._is_writing = False
            self._sync()

        self._persist([self._journal.frame(b"%d" % (len(self.run.transactions) - 1))], on_durable, rewrite=False)

    def _mark(self, writes: list[Any]) -> None:
        run = self.run
        trust = next((it for it in writes if isinstance(it, Trust)), run.marks[self._me][1])
        run.marks[self._me] = self._store.progress, trust
        index = None if trust else run.forgot.get(self._me)
        if index is not None and (
            not index or self._me not in run.row.holders or run.holds(self._me, run.committed[index - 1])
        ):
            del run.forgot[self._me]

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
                if self.copy is not None:
                    self.copy.on_trimmed(self._store.base_index(UID))
            else:
                self._store.write([write])


def _play(simulation: Simulation, count: int, faults: Sequence[Fault]) -> Figures:
    run = StreamRun(simulation, count)
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: list(map(StreamStore.close, run.stores.values())))
        for name in run.names:
            disk = simulation.add(name, lambda process: _StoreNode(run, process)).disk
            disk.usual = disk.conditions = _DISK
        for name in PUBLISHERS:
            simulation.add(name, lambda process: _StreamWriter(run, process))
        simulation.add(READER, lambda process: _StreamReader(run, process))
        simulation.add(REGISTER, lambda process: _RowRegister(run, process))
        unleash(simulation, faults)
        simulation.run(FAULTS_S + 0.1)
        while not run.is_done():
            if simulation.world.elapsed_s > FAULTS_S + _CALM_S:
                raise Violation(f"the stream has not recovered {_CALM_S:g} s after the last fault: {run.row}")
            simulation.run(0.5)
        run.check_end()
    return {"acknowledged": len(run.acknowledged), "epochs": run.row.epoch, **run.figures}


STREAMS: Final = Scenario(
    name="streams",
    summary="a stream keeps acknowledged events, once and in order, through crashes, cuts, damage and restores",
    nodes=5,
    plan=plan_faults,
    play=_play,
    counted={"lost": "lost", "diverged": "diverged", "duplicated": "duplicated", "out_of_order": "out of order"},
)
