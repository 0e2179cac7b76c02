"""The state machine. It applies committed commands in order, with the same result on every node.

`Machine.index` is the *revision*, not the Raft index. It numbers new sessions, claims and key changes, and so gives the
fencing tokens. The two are equal until a restore or a recovery sends `SkipRevisions`, which raises the revision and
`skipped` together. So `index - skipped` is always the Raft index of the last applied entry.

A command that is malformed or refused still takes a revision, and its result is a `Failure`.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from fdn.consensus.claims import AddClaim, ClaimRefused
from fdn.consensus.claims.table import ClaimTable, OnQueueChanged
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.commands import (
    CloseSession,
    ExpireSessions,
    Failure,
    FailureCode,
    Get,
    KeyValue,
    OpenReserve,
    OpenSession,
    Operation,
    RefillQueue,
    Result,
    SessionCommand,
    SetAbsentWaiters,
    SkipRevisions,
    Txn,
    decode_command,
)
from fdn.consensus.machine.history import History, KeyChange
from fdn.consensus.machine.kv_store import KeyValueStore, TooMuch
from fdn.consensus.machine.limits import MachineLimits
from fdn.consensus.machine.sessions import MachineSession, MachineSessions
from fdn.consensus.raft.messages import Entry, EntryKind

__all__ = ("Machine", "MachineState", "read_state")

# The version of the snapshot format. `read_state` refuses any other.
_FORMAT: Final = 1
_REVISION_MAX: Final = 2**52 - 2**48  # the highest target of `SkipRevisions`; session handles begin at 2**52
_CHUNK_BYTES: Final = 64 * 1024

_encode = msgspec.msgpack.Encoder().encode


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of a snapshot. It counts the frames that follow.

    Attributes:
        sessions: The number of sessions, which come first.
        lines: The number of wait queues, which come second.
        rows: The number of key-value entries, which come last.
    """

    format: int
    index: LogIndex
    sessions: int
    rows: int
    lines: int = 0


class _RestoredHead(_Head, frozen=True):
    skipped: int = 0  # written only after a restore


class _ReserveHead(_RestoredHead, frozen=True):
    has_reserve: bool = False  # likewise written only after `OpenReserve`


# This also decodes the shorter heads, with the defaults of the missing fields.
_heads = msgspec.msgpack.Decoder(_ReserveHead)
_sessions = msgspec.msgpack.Decoder(MachineSession)
_rows = msgspec.msgpack.Decoder(KeyValue)
_wait_queues = msgspec.msgpack.Decoder(ClaimQueue)


class MachineState(msgspec.Struct, frozen=True):
    """The decoded content of a snapshot."""

    index: LogIndex
    sessions: list[MachineSession]
    wait_queues: list[ClaimQueue]
    store: KeyValueStore
    skipped: int = 0
    has_reserve: bool = False


def read_state(chunks: Iterable[bytes], limits: MachineLimits) -> MachineState:
    """Decode a snapshot for `Machine.install`. A large snapshot takes long, so call this on another thread.

    Raises:
        RemoteProtocolError: The snapshot is malformed, or has a format that this version does not know.
    """
    frames = _unframed(chunks)
    try:
        head = _heads.decode(next(frames))
        if head.format != _FORMAT:
            raise RemoteProtocolError(f"a snapshot of format {head.format}; this version knows {_FORMAT}")
        sessions = [_sessions.decode(next(frames)) for _ in range(head.sessions)]
        wait_queues = [_wait_queues.decode(next(frames)) for _ in range(head.lines)]
        store = KeyValueStore(limits)
        store.load([_rows.decode(next(frames)) for _ in range(head.rows)])
        if next(frames, None) is not None:
            raise RemoteProtocolError("the snapshot cannot be read: it has trailing data")
    except StopIteration:
        raise RemoteProtocolError("the snapshot cannot be read: it ends too early") from None
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteProtocolError(f"the snapshot cannot be read: {error}") from error
    return MachineState(head.index, sessions, wait_queues, store, head.skipped, head.has_reserve)


class Machine:
    """The deterministic state machine. It reads no clock and uses no randomness.

    Args:
        limits: The same on every member.
        changes_max: How many changes are kept for watches.
        on_session: Called with a session's number and its TTL in seconds when it opens, and with None when it ends.
        on_wait_queue: Called when a wait queue changes; see `ClaimTable`.

    Attributes:
        index: The revision of the state: the index of the last applied entry, plus `skipped`.
        skipped: The number of revisions that restores have left out.
        sessions: The open sessions. Callers must not modify them.
        history: The recent changes of keys.
        wait_queues: The wait queues of locks and similar primitives. Callers must not modify them.
    """

    def __init__(
        self,
        limits: MachineLimits,
        changes_max: int = 10_000,
        on_session: Callable[[LogIndex, float | None], None] = lambda number, ttl_s: None,
        on_wait_queue: OnQueueChanged = lambda line, settled: None,
    ) -> None:
        self.index = LogIndex(0)
        self.skipped = 0
        self.history = History(changes_max)
        self.limits = limits
        self._store = KeyValueStore(limits)
        self.sessions = MachineSessions(limits)
        self.wait_queues = ClaimTable(
            limits.lines_bytes_max, limits.value_bytes_max, limits.key_bytes_max, on_wait_queue
        )
        self._on_session = on_session

    @property
    def size(self) -> int:
        """Bytes of keys and values."""
        return self._store.size

    def get(self, wanted: Get) -> tuple[KeyValue, ...]:
        """Read the local state, without a log entry.

        The read is linearizable only after Raft has confirmed a `Read`.
        """
        return self._store.get(wanted)

    def entries(self) -> Iterator[KeyValue]:
        """Return all key-value entries as they are now, in key order. Later commands do not affect the iterator."""
        return self._store.dump()

    def apply(self, entry: Entry) -> Result:
        """Apply a committed entry. Entries must come in order, without gaps.

        Returns:
            The result for the requester. An entry that is not a command has none.
        """
        if entry.index + self.skipped != self.index + 1:
            raise ValueError(f"entry {entry.index} cannot be applied after {self.index - self.skipped}")
        self.index = LogIndex(self.index + 1)
        if entry.kind is not EntryKind.COMMAND:
            return None
        try:
            command = decode_command(entry.data)
        except RemoteProtocolError as error:
            return Failure(FailureCode.MALFORMED, str(error))
        changes: list[KeyChange] = []
        result: Result = None
        match command:
            case SessionCommand():
                result, changes = self._apply_once(command)
            case OpenSession():
                result = self.sessions.open(self.index, command)
                # A new session's number is this index. A refused or retried command has opened none.
                if self.index in self.sessions:
                    self._on_session(self.index, command.ttl_s)
            case CloseSession(session=handle):
                session = self.sessions.by_handle(handle)
                changes = self._end_sessions((session.number,), expired=False) if session is not None else []
            case ExpireSessions(sessions=sessions):
                changes = self._end_sessions(sessions, expired=True)
            case SetAbsentWaiters():
                self.wait_queues.set_absent(command.kind, command.name, command.claims, self.index)
            case OpenReserve():
                self.wait_queues.has_reserve = True
        if changes:
            self.history.add(changes)
        return result

    def dump(self) -> Iterator[bytes]:
        """Return a snapshot of the current state, in chunks. Nodes that applied the same entries give the same bytes.

        Later commands do not affect the snapshot, because key-value entries are replaced and never modified. Consume
        the chunks on another thread: a large state takes long. Cached results are stored and encoded in log order.
        """
        head = _Head(_FORMAT, self.index, len(self.sessions), len(self._store), len(self.wait_queues))
        if self.wait_queues.has_reserve:
            head = _ReserveHead(**msgspec.structs.asdict(head), skipped=self.skipped, has_reserve=True)
        elif self.skipped:
            head = _RestoredHead(*msgspec.structs.astuple(head), self.skipped)  # type: ignore[call-arg]
        packed = [_encode(head), *map(_encode, self.sessions), *map(_encode_wait_queue, self.wait_queues)]
        return _chunks(packed, self._store.dump())

    def load(self, chunks: Iterable[bytes]) -> None:
        """Decode a snapshot, and replace the state with it.

        Raises:
            RemoteProtocolError: The snapshot is malformed, or has a format that this version does not know.
        """
        self.install(read_state(chunks, self.limits))

    def install(self, state: MachineState) -> None:
        """Replace the state in one step with the result of `read_state`."""
        self.sessions.load(state.sessions)
        self.wait_queues.load(state.wait_queues)
        self.wait_queues.has_reserve = state.has_reserve
        self._store = state.store
        self.index, self.skipped = state.index, state.skipped
        self.history.reset(state.index)

    def _apply_once(self, command: SessionCommand) -> tuple[Result, list[KeyChange]]:
        """Apply a session's request and cache its result. A duplicate gets the cached result."""
        session, early_result = self.sessions.admit(command)
        if session is None:
            return early_result, []
        result, changes = self._apply_operation(command.operation, session.number)
        self.sessions.cache_result(session, command.sequence, result)
        return result, changes

    def _apply_operation(self, operation: Operation, session: LogIndex) -> tuple[Result, list[KeyChange]]:
        try:
            if isinstance(operation, AddClaim) and operation.session:
                owner = self.sessions.by_handle(operation.session)
                if owner is None:
                    return Failure(FailureCode.FENCED, "the session of the claim has ended, or never existed"), []
                # The request names the owner by its secret handle, but the claim table stores public session numbers.
                operation = msgspec.structs.replace(operation, session=owner.number)
            if not isinstance(operation, Txn):
                if isinstance(operation, SkipRevisions):
                    return self._skip(operation.floor), []
                if isinstance(operation, RefillQueue):
                    return self.wait_queues.refill(operation.name, operation.after, operation.items, self.index), []
                return self.wait_queues.apply(operation, self.index, session), []
            self._store.check(operation)
        except TooMuch as error:
            return Failure(FailureCode.TOO_MUCH, str(error)), []
        except ClaimRefused as error:
            return Failure(FailureCode.TOO_MUCH if error.is_limit else FailureCode.CONFLICT, str(error)), []
        # Only a `Txn` gets this far.
        for guard in operation.guards:
            if not self.wait_queues.holds(guard.kind, guard.name, guard.token):
                return Failure(
                    FailureCode.FENCED, f"nobody holds {guard.kind} {guard.name!r} with token {guard.token} any more"
                ), []
        return self._store.apply(operation, self.index, session)

    def _skip(self, floor: int) -> Result:
        if floor > _REVISION_MAX:
            return Failure(FailureCode.TOO_MUCH, f"revisions may skip to {_REVISION_MAX} at most")
        if floor > self.index:
            self.index, self.skipped = LogIndex(floor), self.skipped + floor - self.index
        return int(self.index)

    def _end_sessions(self, sessions: Iterable[LogIndex], *, expired: bool) -> list[KeyChange]:
        """End several sessions in one step, so that no lock passes from one of them to another."""
        ended = [session for number in sessions if (session := self.sessions.close(number)) is not None]
        changes: list[KeyChange] = []
        for session in ended:
            self._on_session(session.number, None)
            changes += self._store.end_session(session.number, self.index)
        delayed = [session for session in ended if expired and session.delay_s]
        if delayed:
            # The lock delay: their locks pass to a placeholder session, which nobody can renew. The leader expires it
            # like any other session.
            longest = max(session.delay_s for session in delayed)
            self.sessions.open_placeholder(self.index, delayed[0].owner, longest)
            self._on_session(self.index, longest)
        # `self.index` is the placeholder session's number; 0 releases the claims at once.
        successors: dict[int, int] = {session.number: self.index if session in delayed else 0 for session in ended}
        self.wait_queues.end_sessions(successors, self.index)
        return changes


def _encode_wait_queue(queue: ClaimQueue) -> bytes:
    """Encode a wait queue. An empty `absent`, the last field, is no part of a snapshot or of the state's digest."""
    return _encode(queue if queue.absent else msgspec.structs.astuple(queue)[:-1])


def _chunks(packed: list[bytes], rows: Iterable[KeyValue]) -> Iterator[bytes]:
    """Yield the length-prefixed frames of a snapshot, joined into chunks of about `_CHUNK_BYTES`."""
    chunk = bytearray()
    for frame in itertools.chain(map(_framed, packed), (_framed(_encode(row)) for row in rows)):
        chunk += frame
        if len(chunk) >= _CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    yield bytes(chunk)


def _framed(packed: bytes) -> bytes:
    return len(packed).to_bytes(4, "big") + packed


def _unframed(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the length-prefixed frames in a stream of chunks, wherever the chunks were split."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        start = 0
        while len(buffer) - start >= 4:
            end = start + 4 + int.from_bytes(buffer[start : start + 4], "big")
            if end > len(buffer):
                break
            yield bytes(buffer[start + 4 : end])
            start = end
        del buffer[:start]
    if buffer:
        raise ValueError(f"it has {len(buffer)} trailing bytes")
