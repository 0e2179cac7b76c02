"""The state machine. It applies committed commands in order, with the same result on every node."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec

from fdn.consensus.claims import ClaimQueue, ClaimRefused, ClaimTable, Enter, OnLine
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.commands import (
    CloseSession,
    Do,
    ExpireSessions,
    Failure,
    FailureCode,
    Get,
    KeyValue,
    OpenSession,
    Operation,
    RefillQueue,
    Result,
    SkipRevisions,
    Txn,
    decode_command,
)
from fdn.consensus.machine.history import History, KeyChange
from fdn.consensus.machine.limits import MachineLimits
from fdn.consensus.machine.sessions import MachineSession, MachineSessions
from fdn.consensus.machine.store import Store, TooMuch
from fdn.consensus.raft.messages import Entry, EntryKind

__all__ = ("Machine", "MachineState", "read_state")

_FORMAT: Final = 1
_REVISION_MAX: Final = 2**52 - 2**48  # of a skip; session handles begin at 2**52
_PIECE_BYTES: Final = 64 * 1024

_encode = msgspec.msgpack.Encoder().encode


class _Head(msgspec.Struct, frozen=True, array_like=True):
    format: int
    index: LogIndex
    sessions: int
    rows: int
    lines: int = 0


class _RestoredHead(_Head, frozen=True):
    skipped: int = 0  # written only after a restore, so that all versions make equal snapshots before one


_heads = msgspec.msgpack.Decoder(_RestoredHead)
_sessions = msgspec.msgpack.Decoder(MachineSession)
_rows = msgspec.msgpack.Decoder(KeyValue)
_lines = msgspec.msgpack.Decoder(ClaimQueue)


@dataclass(frozen=True, slots=True)
class MachineState:
    """What a snapshot holds."""

    index: LogIndex
    sessions: list[MachineSession]
    lines: list[ClaimQueue]
    store: Store
    skipped: int = 0


def read_state(pieces: Iterable[bytes], limits: MachineLimits) -> MachineState:
    """Read a snapshot for `Machine.take`. It takes long if there is much, so do it on another thread.

    Raises:
        RemoteProtocolError: It is none that this version knows.
    """
    frames = _unframed(pieces)
    try:
        head = _heads.decode(next(frames))
        if head.format != _FORMAT:
            raise RemoteProtocolError(f"a snapshot of format {head.format}; this version knows {_FORMAT}")
        sessions = [_sessions.decode(next(frames)) for _ in range(head.sessions)]
        lines = [_lines.decode(next(frames)) for _ in range(head.lines)]
        store = Store(limits)
        store.load([_rows.decode(next(frames)) for _ in range(head.rows)])
        if next(frames, None) is not None:
            raise RemoteProtocolError("the snapshot cannot be read: it has trailing data")
    except StopIteration:
        raise RemoteProtocolError("the snapshot cannot be read: it ends too early") from None
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteProtocolError(f"the snapshot cannot be read: {error}") from error
    return MachineState(head.index, sessions, lines, store, head.skipped)


class Machine:
    """The deterministic state machine. It reads no clock and uses no randomness.

    Args:
        limits: The same on every member.
        changes_max: How many changes are kept for watches.
        on_session: Told of each session that is opened (with its ttl, seconds) or has ended (None).
        on_line: See `ClaimTable`.

    Attributes:
        index: The revision of the state: the index of the last applied entry, plus `skipped`.
        skipped: The number of revisions that restores have left out.
        history: What changed.
        lines: Locks and all that is like them: to be read only.
    """

    def __init__(
        self,
        limits: MachineLimits,
        changes_max: int = 10_000,
        on_session: Callable[[LogIndex, float | None], None] = lambda number, ttl_s: None,
        on_line: OnLine = lambda line, settled: None,
    ) -> None:
        self.index = LogIndex(0)
        self.skipped = 0
        self.history = History(changes_max)
        self._limits = limits
        self._store = Store(limits)
        self._sessions = MachineSessions(limits)
        self.lines = ClaimTable(limits.lines_bytes_max, limits.value_bytes_max, limits.key_bytes_max, on_line)
        self._on_session = on_session

    @property
    def sessions(self) -> MachineSessions:
        """Those that are open: to be read only."""
        return self._sessions

    @property
    def size(self) -> int:
        """Bytes of keys and values."""
        return self._store.size

    def get(self, wanted: Get) -> tuple[KeyValue, ...]:
        """Read, without the log. How fresh that is depends on what Raft's `Read` said before."""
        return self._store.get(wanted)

    def rows(self) -> Iterator[KeyValue]:
        """Return all rows as they are now, in the order of their keys. Later entries do not show."""
        return self._store.dump()

    def apply(self, entry: Entry) -> Result:
        """Carry out a committed entry; they come in order, without gaps.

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
            case Do():
                result, changes = self._do(command)
            case OpenSession():
                result = self._sessions.open(self.index, command)
                if self.index in self._sessions:
                    self._on_session(self.index, command.ttl_s)
            case CloseSession(session=handle):
                session = self._sessions.of(handle)
                changes = self._end((session.number,), expired=False) if session is not None else []
            case ExpireSessions(sessions=sessions):
                changes = self._end(sessions, expired=True)
        if changes:
            self.history.add(changes)
        return result

    def dump(self) -> Iterator[bytes]:
        """A snapshot of the state as it is now, in pieces: the same bytes wherever the same entries were applied.

        What is applied afterwards does not show: rows never change, they are replaced. Take the pieces on a thread: it
        lasts if there is much. Answers are kept, and told, in the order in which the log gave them.
        """
        head = _Head(_FORMAT, self.index, len(self._sessions), len(self._store), len(self.lines))
        if self.skipped:
            head = _RestoredHead(*msgspec.structs.astuple(head), self.skipped)  # type: ignore[call-arg]
        packed = [_encode(head), *map(_encode, self._sessions), *map(_encode, self.lines)]
        return _pieces(packed, self._store.dump())

    def load(self, pieces: Iterable[bytes]) -> None:
        """Take over a snapshot.

        Raises:
            RemoteProtocolError: It is none that this version knows.
        """
        self.take(read_state(pieces, self._limits))

    def take(self, state: MachineState) -> None:
        """Take over what `read_state` found, at once."""
        self._sessions.load(state.sessions)
        self.lines.load(state.lines)
        self._store = state.store
        self.index, self.skipped = state.index, state.skipped
        self.history.reset(state.index)

    def _do(self, command: Do) -> tuple[Result, list[KeyChange]]:
        session, answer = self._sessions.before(command)
        if session is None:
            return answer, []
        result, changes = self._carry_out(command.operation, session.number)
        self._sessions.keep(session, command.sequence, result)
        return result, changes

    def _carry_out(self, operation: Operation, session: LogIndex) -> tuple[Result, list[KeyChange]]:
        try:
            if isinstance(operation, Enter) and operation.session:
                owner = self._sessions.of(operation.session)
                if owner is None:
                    return Failure(FailureCode.FENCED, "the session of the claim has ended, or never existed"), []
                operation = msgspec.structs.replace(operation, session=owner.number)
            if not isinstance(operation, Txn):
                if isinstance(operation, SkipRevisions):
                    return self._skip(operation.floor), []
                if isinstance(operation, RefillQueue):
                    return self.lines.refill(operation.name, operation.after, operation.items, self.index), []
                return self.lines.carry_out(operation, self.index, session), []
            self._store.check(operation)
        except TooMuch as error:
            return Failure(FailureCode.TOO_MUCH, str(error)), []
        except ClaimRefused as error:
            return Failure(FailureCode.TOO_MUCH if error.is_limit else FailureCode.CONFLICT, str(error)), []
        for guard in operation.guards:
            if not self.lines.holds(guard.kind, guard.name, guard.token):
                return Failure(
                    FailureCode.FENCED, f"nobody holds {guard.kind} {guard.name!r} with token {guard.token} any more"
                ), []
        return self._store.carry_out(operation, self.index, session)

    def _skip(self, floor: int) -> Result:
        if floor > _REVISION_MAX:
            return Failure(FailureCode.TOO_MUCH, f"revisions may skip to {_REVISION_MAX} at most")
        if floor > self.index:
            self.index, self.skipped = LogIndex(floor), self.skipped + floor - self.index
        return int(self.index)

    def _end(self, sessions: Iterable[LogIndex], *, expired: bool) -> list[KeyChange]:
        """They end together, so that nothing is handed from one of them to the next."""
        ended = [session for number in sessions if (session := self._sessions.close(number)) is not None]
        changes: list[KeyChange] = []
        for session in ended:
            self._on_session(session.number, None)
            changes += self._store.end_session(session.number, self.index)
        delayed = [session for session in ended if expired and session.delay_s]
        if delayed:
            # Their locks pass to a session without an owner, which is never renewed. The leader expires it like any
            # other.
            longest = max(session.delay_s for session in delayed)
            self._sessions.inherit(self.index, delayed[0].owner, longest)
            self._on_session(self.index, longest)
        heirs: dict[int, int] = {session.number: self.index if session in delayed else 0 for session in ended}
        self.lines.end_sessions(heirs, self.index)
        return changes


def _pieces(packed: list[bytes], rows: Iterable[KeyValue]) -> Iterator[bytes]:
    piece = bytearray()
    for frame in itertools.chain(map(_framed, packed), (_framed(_encode(row)) for row in rows)):
        piece += frame
        if len(piece) >= _PIECE_BYTES:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


def _framed(packed: bytes) -> bytes:
    return len(packed).to_bytes(4, "big") + packed


def _unframed(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """The frames, however they were cut into pieces."""
    held = bytearray()
    for piece in pieces:
        held += piece
        start = 0
        while len(held) - start >= 4:
            end = start + 4 + int.from_bytes(held[start : start + 4], "big")
            if end > len(held):
                break
            yield bytes(held[start + 4 : end])
            start = end
        del held[:start]
    if held:
        raise ValueError(f"it has {len(held)} trailing bytes")
