"""A simulated Raft member: the production core, a driver for it, a state machine, and invariant checks.

The driver keeps the core's state as a journal on the simulated disk. At each start it rewrites and syncs all that it
has read. The reason: after a failed sync the kernel shows records that the disk does not hold, and the member must not
acknowledge those.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Final, assert_never

import blake3
import msgspec

from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import (
    Apply,
    ChangeMembers,
    ChunkRead,
    ClockJumped,
    Compact,
    ConnectionLost,
    Durable,
    Effect,
    Input,
    Persist,
    Persisted,
    PersistFailed,
    Proposal,
    Propose,
    RaftRole,
    Read,
    ReadChunk,
    Received,
    RequestOutcome,
    RequestResult,
    Restore,
    Restored,
    RoleChanged,
    Send,
    SnapshotFailed,
    SnapshotTaken,
    StoreChunk,
    TakeSnapshot,
    Tick,
    TransferLeadership,
)
from fdn.consensus.raft.messages import Entry, Snapshot, decode, encode
from fdn.consensus.raft.raft import Raft
from fdn.consensus.raft.settings import RaftSettings
from tools.sim.disk import DiskOutcome, Journal
from tools.sim.kv import KvStore
from tools.sim.network import DialOutcome
from tools.sim.process import Process
from tools.sim.raft_watch import RaftWatch
from tools.sim.report import Violation
from tools.sim.state_machine import Reply, Request, StateMachine

__all__ = ("RaftMember", "RaftMemberSettings")

_RESTART_S: Final = 1.0  # the supervisor's delay before it restarts a failed member
_REDIAL_S: Final = 0.05
_JUMP_S: Final = 0.05  # a larger change of the clock's offset counts as a jump
_TURN_S: Final = 0.002  # the mean time between two batches of applying, in which the loop serves its sockets
_FILE_S: Final = 0.01  # to write, read or load a snapshot


class _Base(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A journal record with the complete state up to this point."""

    snapshot: Snapshot
    data: bytes  # of the state machine
    term: Term
    voted_for: NodeId | None
    entries: tuple[Entry, ...]


class _Written(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A record of the journal: term, vote, and entries that replace everything from the first one's index on."""

    term: Term
    voted_for: NodeId | None
    entries: tuple[Entry, ...]


class _Filed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A record of the journal: a snapshot's data, which nothing refers to yet."""

    index: LogIndex
    data: bytes


_Record = _Base | _Written | _Filed
_records: msgspec.msgpack.Decoder[_Record] = msgspec.msgpack.Decoder(_Record)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RaftMemberSettings:
    """The configuration of a simulated member.

    Attributes:
        raft: Settings of the core.
        voters: The initial voters.
        spares: The nodes that know nothing of the group until they are added.
        witnesses: The initial voters that hold no data: one at most.
        lease_reads: Whether reads may be served under the leader's lease.
        store: Makes the state machine from a snapshot, or from empty bytes.
    """

    raft: RaftSettings = dataclasses.field(default_factory=RaftSettings)
    voters: tuple[str, ...]
    spares: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()
    lease_reads: bool = False
    store: Callable[[bytes], StateMachine] = KvStore

    def bootstrap_snapshot(self, name: str) -> Snapshot:
        """Return a member's bootstrap snapshot: with the initial configuration, or without one for a spare."""
        if name in self.spares:
            return Snapshot(LogIndex(0), Term(0))
        voters = tuple(sorted(map(NodeId, self.voters)))
        return Snapshot(LogIndex(0), Term(0), Configuration(voters, witnesses=tuple(map(NodeId, self.witnesses))))


class RaftMember:
    """The program of one member. Make it with `functools.partial(RaftMember, settings, watch)`.

    Args:
        settings: The member's configuration.
        watch: The invariant checker that the whole group shares.
        process: The process that runs it; its name is the node id.

    Attributes:
        raft: The core; None while the disk is being read.
        store: The state machine.
    """

    def __init__(self, settings: RaftMemberSettings, watch: RaftWatch, process: Process) -> None:
        self._settings = settings
        self._watch = watch
        self._process = process
        self._journal = Journal()
        self._base = _Base(settings.bootstrap_snapshot(process.name), b"", Term(0), None, ())
        self._entries: list[Entry] = []  # the log on disk, once all pending writes have finished
        self._inputs: collections.deque[Input] = collections.deque()
        self._is_feeding = False
        self._chunks: list[bytes] = []
        self._file: tuple[LogIndex, bytes] = (LogIndex(0), b"")  # of the newest snapshot that was taken
        self._requests: dict[int, tuple[str, Request]] = {}
        self._floors: dict[int, LogIndex] = {}  # for each read, the highest acknowledged index at its arrival
        self._applied_index = LogIndex(0)
        self._request_count = 0
        self._threads_rng = process.world.rng(f"threads of {process.name}, life {process.life}")
        self._turns_at = process.now  # when the next batch of entries may be applied
        self._files_free_at = process.world.now
        self._clock_offset_s = process.now - process.world.now
        self._open: set[str] = set()
        self._redials: dict[str, float] = {}
        self.raft: Raft | None = None
        self._own_request = 0  # the last request that the state machine itself proposed
        self.store = settings.store(b"")

    # -- the program

    def on_start(self) -> None:
        journal = Journal(self._process.disk.records())
        for value in journal.values:
            self._replay(_records.decode(value))
        if journal.broken_count:
            self._process.note("finds a torn log", journal.broken_count)
        self._rewrite(self._on_read)

    def on_message(self, sender: str, message: Any) -> None:
        if isinstance(message, Request):
            self._on_request(sender, message)
        elif self.raft is not None:
            try:
                self._feed(Received(NodeId(sender), decode(message)))
            except RemoteProtocolError as error:
                raise Violation(f"{self._process.name} cannot read what {sender} sent: {error}") from error

    def on_tick(self) -> None:
        now = self._process.now
        for peer in [peer for peer, at in self._redials.items() if at <= now]:
            self._dial(peer)
        due = self._core_deadline()
        if due is not None and due <= now:
            self._feed(Tick())
        command = self.store.due(now)
        if command is not None:
            self._request_count += 1
            self._own_request = self._request_count
            self._feed(Propose((Proposal(self._request_count, command),)))

    def next_deadline(self) -> float | None:
        deadlines = list(self._redials.values())
        deadlines += [at for at in (self._core_deadline(), self.store.next_deadline()) if at is not None]
        return min(deadlines, default=None)

    def _core_deadline(self) -> float | None:
        if self.raft is None:
            return None
        return self._turns_at if self.raft.is_behind else self.raft.next_deadline()

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Answer every dialler."""

    def on_closed(self, peer: str) -> None:
        self._open.discard(peer)
        self._redials[peer] = self._process.now + _REDIAL_S
        if self.raft is not None:
            self._feed(ConnectionLost(NodeId(peer)))

    # -- the disk

    def _replay(self, record: _Record) -> None:
        match record:
            case _Base():
                self._base, self._entries = record, list(record.entries)
            case _Written():
                self._take(record.term, record.voted_for, record.entries)
            case _Filed():
                pass  # its writer ended before it was used
            case _:
                assert_never(record)

    def _take(self, term: Term, voted_for: NodeId | None, entries: tuple[Entry, ...]) -> None:
        self._base = msgspec.structs.replace(self._base, term=term, voted_for=voted_for)
        if entries:
            first = entries[0].index
            self._entries = [entry for entry in self._entries if entry.index < first] + list(entries)

    def _rewrite(self, done: Any) -> None:
        """Atomically replace the journal by one record with the current state."""
        index = self._base.snapshot.index
        entries = tuple(entry for entry in self._entries if entry.index > index)
        self._entries = list(entries)
        self._base = msgspec.structs.replace(self._base, entries=())
        self._journal = Journal()
        record = msgspec.structs.replace(self._base, entries=entries)
        self._process.persist([self._journal.frame(msgspec.msgpack.encode(record))], done, rewrite=True)

    def _append(self, record: _Record | None, done: Any) -> None:
        records = [] if record is None else [self._journal.frame(msgspec.msgpack.encode(record))]
        self._process.persist(records, done)

    def _on_read(self, outcome: DiskOutcome) -> None:
        if outcome is not DiskOutcome.DURABLE:
            self._process.fail(f"disk {outcome.value}", _RESTART_S)
            return
        base = self._base
        self.store = self._settings.store(base.data)
        self._file = (base.snapshot.index, base.data)
        self._applied_index = base.snapshot.index
        durable = Durable(base.snapshot, tuple(self._entries), base.term, base.voted_for)
        process = self._process
        self.raft = Raft(NodeId(process.name), durable, self._settings.raft, process.rng, process.now)
        self._watch.on_start(process.name, self.raft, durable)
        for peer in (*self._settings.voters, *self._settings.spares):
            if peer != process.name:
                self._dial(peer)

    def _on_written(self, write: Persist | StoreChunk | Restore, outcome: DiskOutcome) -> None:
        if outcome is DiskOutcome.DURABLE:
            if not isinstance(write, StoreChunk):
                self._watch.on_synced(self._process.name, write)
            self._feed(Persisted(write.token))
        else:
            self._give_up(outcome)

    def _on_files(self, done: Callable[..., object], *arguments: Any) -> None:
        """Snapshots have a thread of their own, as in real members: one job after the other, while the log goes on."""
        now = self._process.world.now
        self._files_free_at = max(now, self._files_free_at) + self._threads_rng.expovariate(1 / _FILE_S)
        self._process.after(self._files_free_at - now, done, *arguments)

    def _on_restored(self, restore: Restore, data: bytes, outcome: DiskOutcome) -> None:
        self._on_written(restore, outcome)
        if outcome is DiskOutcome.DURABLE:
            self._on_files(self._on_loaded, restore.snapshot.index, data)

    def _on_loaded(self, index: LogIndex, data: bytes) -> None:
        self.store = self._settings.store(data)
        self._applied_index = index
        self._feed(Restored(index))

    def _on_filed(self, index: LogIndex, data: bytes, outcome: DiskOutcome) -> None:
        match outcome:
            case DiskOutcome.DURABLE:
                if index > self._file[0]:  # else the leader's snapshot overtook it
                    self._file = (index, data)
                self._feed(SnapshotTaken(index, len(data), blake3.blake3(data).digest()))
            case DiskOutcome.FULL:
                self._feed(SnapshotFailed(index))
            case DiskOutcome.FAILED:
                self._give_up(outcome)
            case _:
                assert_never(outcome)

    def _on_compacted(self, outcome: DiskOutcome) -> None:
        if outcome is not DiskOutcome.DURABLE:
            self._give_up(outcome)

    def _give_up(self, outcome: DiskOutcome) -> None:
        self._feed(PersistFailed(outcome.value))
        self._process.fail(f"disk {outcome.value}", _RESTART_S)

    # -- the core

    def _feed(self, input: Input) -> None:
        """Feed the core an input, and then, in order, the inputs that its effects cause."""
        offset_s = self._process.now - self._process.world.now  # production compares two clocks of the machine
        if abs(offset_s - self._clock_offset_s) > _JUMP_S:
            self._clock_offset_s = offset_s
            self._inputs.append(ClockJumped())
        self._inputs.append(input)
        if self._is_feeding:
            return
        assert self.raft is not None
        self._is_feeding = True
        try:
            while self._inputs:
                for effect in self.raft.handle(self._inputs.popleft(), self._process.now):
                    self._carry_out(effect)
                self._watch.on_step(self._process.name)
        finally:
            self._is_feeding = False
        self._turns_at = self._process.now + self._threads_rng.expovariate(1 / _TURN_S)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(peer, message):
                self._watch.on_send(self._process.name, peer, message)
                if peer in self._open:
                    self._process.send(peer, encode(message))
            case Persist(_, term, voted_for, entries):
                self._take(term, voted_for, entries)
                self._append(_Written(term, voted_for, entries), functools.partial(self._on_written, effect))
            case StoreChunk(_, _, offset, data):
                if offset == 0:
                    self._chunks.clear()
                self._chunks.append(data)
                self._append(None, functools.partial(self._on_written, effect))
            case Restore(_, snapshot, term, voted_for):
                data = b"".join(self._chunks)
                self._chunks.clear()
                self._base, self._entries = _Base(snapshot, data, term, voted_for, ()), []
                self._file = (snapshot.index, data)
                self._rewrite(functools.partial(self._on_restored, effect, data))
            case Apply():
                self._apply(effect)
            case RequestResult():
                self._answer(effect)
            case RoleChanged():
                self._process.note(effect.role.value, effect.term, effect.leader, effect.cause.value, effect.detail)
                self.store.on_role(effect.role is RaftRole.LEADER, self._process.now)
            case TakeSnapshot(index):
                data = self.store.dump()
                filed = functools.partial(self._on_filed, index, data)
                self._on_files(self._append, _Filed(index, data), filed)
            case Compact(snapshot):
                self._base = msgspec.structs.replace(self._base, snapshot=snapshot, data=self._file[1])
                self._rewrite(self._on_compacted)
            case ReadChunk():
                self._on_files(self._read_chunk, effect)
            case _:
                assert_never(effect)

    def _read_chunk(self, wanted: ReadChunk) -> None:
        index, data = self._file
        piece = data[wanted.offset : wanted.offset + wanted.length] if index == wanted.snapshot.index else None
        self._feed(ChunkRead(wanted.peer, wanted.snapshot.index, wanted.offset, piece))

    def _apply(self, effect: Apply) -> None:
        first = effect.entries[0].index
        if first != self._applied_index + 1:
            raise Violation(f"{self._process.name} is to apply {first}, and its state is that of {self._applied_index}")
        self._watch.on_applied(self._process.name, effect.entries)
        self._applied_index = effect.entries[-1].index
        for entry in effect.entries:
            result = self.store.on_entry(entry, self._process.now)
            request = effect.requests.get(entry.index)
            if request in self._requests:
                client, asked = self._requests.pop(request)
                self._watch.answered_index = max(self._watch.answered_index, entry.index)
                self._process.send(client, Reply(asked.serial, False, result))

    # -- clients

    def _on_request(self, client: str, request: Request) -> None:
        if self.raft is None:
            self._process.send(client, Reply(request.serial, True))
            return
        self._request_count += 1
        self._requests[self._request_count] = (client, request)
        command = self.store.command(client, request)
        if command is None:
            self._floors[self._request_count] = self._watch.answered_index
            self._feed(Read(self._request_count, self._settings.lease_reads))
            return
        self._feed(Propose((Proposal(self._request_count, command),)))

    def ask(self, make: Callable[[int], ChangeMembers | TransferLeadership]) -> None:
        """Request a membership change or a leadership transfer, without awaiting the result."""
        if self.raft is not None:
            self._request_count += 1
            self._feed(make(self._request_count))

    def _answer(self, answer: RequestResult) -> None:
        if answer.request == self._own_request and answer.outcome is RequestOutcome.REFUSED:
            self.store.undone(self._process.now)
        if answer.request not in self._requests:
            return  # the operator's, or the state machine's own
        client, request = self._requests.pop(answer.request)
        floor = self._floors.pop(answer.request, LogIndex(0))
        if answer.outcome is RequestOutcome.DONE:
            if not floor <= answer.index <= self._applied_index:
                raise Violation(
                    f"stale read: {self._process.name} answers as of {answer.index}, having applied "
                    f"{self._applied_index}; when it was asked, {floor} had been answered to somebody"
                )
            self._process.send(client, Reply(request.serial, False, self.store.read(request, self._process.now)))
        elif answer.outcome is RequestOutcome.REFUSED:
            self._process.send(client, Reply(request.serial, True, leader=answer.leader))

    # -- links

    def _dial(self, peer: str) -> None:
        self._redials.pop(peer, None)
        self._process.dial(peer, None, lambda outcome, _: self._on_dialled(peer, outcome))

    def _on_dialled(self, peer: str, outcome: DialOutcome) -> None:
        if outcome is DialOutcome.ANSWERED:
            self._process.link(peer)
            self._open.add(peer)
        else:
            self._redials[peer] = self._process.now + _REDIAL_S
