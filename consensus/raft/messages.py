"""The messages of Raft, and the limits that received messages must meet.

Messages are MessagePack arrays that begin with their name and version. Fields are only ever appended, with defaults,
and a receiver ignores unknown trailing fields. Any other change needs a new message beside the old one. The first field
is the sender's term, except in `PreVote` and a granted `PreVoteReply`, where it is the proposed term.
"""

import enum
from typing import Final

import msgspec

from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft import configuration
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.lineage import Lineage

__all__ = (
    "CHUNK_BYTES_MAX",
    "ENTRIES_MAX",
    "KEEP_ALIVE",
    "NUMBER_MAX",
    "TERM_LEAP_MAX",
    "AppendEntries",
    "AppendEntriesReply",
    "Entry",
    "EntryKind",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "InstallSnapshotReply",
    "Message",
    "PreVote",
    "PreVoteReply",
    "ReadIndex",
    "ReadIndexReply",
    "RequestVote",
    "RequestVoteReply",
    "Snapshot",
    "SnapshotState",
    "TimeoutNow",
    "Unquiesce",
    "decode",
    "encode",
    "validation_error",
)

# No correct node exceeds these limits. Decoding refuses a message that does.
NUMBER_MAX: Final = 2**53  # of terms and indexes: exact in every language's numbers
TERM_LEAP_MAX: Final = 2**24  # how far a term may be ahead of ours, so that a forged message cannot use up all terms
ENTRIES_MAX: Final = 65_536  # in one message
CHUNK_BYTES_MAX: Final = 4_194_304
_DIGEST_BYTES: Final = 32
_LEASE_MAX_S: Final = 3600.0
_PAUSE_MAX_S: Final = 3600.0

KEEP_ALIVE: Final = 0  # the `round` of a heartbeat that wants no reply


class EntryKind(enum.IntEnum):
    """What an entry is for."""

    COMMAND = 0  # `data` is a command of the state machine
    EMPTY = 1  # a leader's first entry: it commits the entries of earlier terms, and its data identifies the leadership
    CONFIGURATION = 2  # `data` is an encoded Configuration


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One log entry. Index and term identify it: two logs that hold it agree on all entries before it."""

    index: LogIndex
    term: Term
    kind: EntryKind
    data: bytes = b""


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a snapshot: what it covers, and the size and digest of its bytes."""

    index: LogIndex  # the last entry that it replaces
    term: Term  # of that entry
    configuration: Configuration = Configuration()  # in force at that entry
    size: int = 0  # bytes
    digest: bytes = b""  # BLAKE3 of all bytes
    lineage: Lineage = ()  # of the entries that it replaces


def _versioned_tag(name: str) -> str:
    return f"{name}/1"


class _RaftMessage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The field that follows each message's own fields. To come after it, a new field must be keyword-only too."""

    history: int = 0  # `Log.identity` of the sender, which the driver sets and checks


class RequestVote(_RaftMessage, frozen=True, tag="RequestVote/1"):
    """A candidate's request for a vote. Dissertation section 3.4."""

    term: Term
    last_index: LogIndex
    last_term: Term
    transfer: bool = False  # part of a leadership transfer: vote even if the leader was just heard. Section 4.2.3.


class RequestVoteReply(_RaftMessage, frozen=True, tag="RequestVoteReply/1"):
    """Whether the voter has voted for the candidate. The vote is final for that term."""

    term: Term
    granted: bool


class PreVote(_RaftMessage, frozen=True, tag="PreVote/1"):
    """Asks whether the receiver would vote for the sender. It changes no term. Dissertation section 9.6."""

    term: Term  # the proposed term: one above the sender's
    last_index: LogIndex
    last_term: Term


class PreVoteReply(_RaftMessage, frozen=True, tag="PreVoteReply/1"):
    """Whether the voter would vote for the candidate. A majority of grants starts a campaign."""

    term: Term  # if granted, the proposed term; if refused, the voter's own term
    granted: bool


class AppendEntries(_RaftMessage, frozen=True, tag="AppendEntries/1"):
    """Entries that follow `prev_index`. Dissertation section 3.5."""

    term: Term
    prev_index: LogIndex
    prev_term: Term
    commit_index: LogIndex
    entries: tuple[Entry, ...] = ()


class AppendEntriesReply(_RaftMessage, frozen=True, tag="AppendEntriesReply/1"):
    """The index up to which the follower's log on disk matches the leader's, or a rejection with a hint.

    `priority` is the follower's `RaftSettings.priority`, by which the leader ranks its successors.
    """

    term: Term
    match_index: LogIndex  # if accepted: the last matching index
    rejected: bool = False
    prev_index: LogIndex = LogIndex(0)  # if rejected: the index that did not match
    hint_index: LogIndex = LogIndex(0)  # if rejected: no later entry can match
    hint_term: Term = Term(0)  # the follower's term at `hint_index`
    priority: int = 0


class _HeartbeatTail(_RaftMessage, frozen=True, kw_only=True):
    """The fields of `Heartbeat` that follow `history`."""

    pause_s: float = 0.0  # if above 0, the leader is quiescent, and its next heartbeat comes within this time


class Heartbeat(_HeartbeatTail, frozen=True, tag="Heartbeat/1"):
    """A leader's heartbeat. The replies confirm reads and extend the lease. Dissertation section 6.4."""

    term: Term
    commit_index: LogIndex  # no higher than what this follower is known to hold
    round: int  # rises with each broadcast of one leader; the reply echoes it
    rank: int = -1  # the receiver's turn to campaign if the leader falls silent; -1 for a non-voter
    lease_s: float = 0.0  # elect no other leader for this long after hearing this


class _HeartbeatReplyTail(_RaftMessage, frozen=True, kw_only=True):
    """The fields of `HeartbeatReply` that follow `history`."""

    can_quiesce: bool = False  # the follower agrees to quiescence


class HeartbeatReply(_HeartbeatReplyTail, frozen=True, tag="HeartbeatReply/1"):
    """A follower's reply to a heartbeat: it is alive, and knows no later leader.

    `round` echoes the heartbeat's. `priority` is the follower's `RaftSettings.priority`.
    """

    term: Term
    round: int
    priority: int = 0


class Unquiesce(_RaftMessage, frozen=True, tag="Unquiesce/1"):
    """A quiescent follower's notice that the leader may have failed. See `fdn.consensus.raft.quiescence`."""

    term: Term


class InstallSnapshot(_RaftMessage, frozen=True, tag="InstallSnapshot/1"):
    """A chunk of a snapshot. Without data it is an offer, which asks where to begin. Dissertation section 5.3."""

    term: Term
    snapshot: Snapshot
    offset: int = 0
    data: bytes = b""


class SnapshotState(enum.IntEnum):
    """A follower's response to a snapshot transfer."""

    WANTED = 0  # continue at `offset`
    REFUSED = 1  # the bytes do not match their digest, or the snapshot does not fit this member


class InstallSnapshotReply(_RaftMessage, frozen=True, tag="InstallSnapshotReply/1"):
    """The offset at which to continue. An installed snapshot is acknowledged with an `AppendEntriesReply`."""

    term: Term
    index: LogIndex  # of the snapshot
    offset: int
    state: SnapshotState = SnapshotState.WANTED


class TimeoutNow(_RaftMessage, frozen=True, tag="TimeoutNow/1"):
    """Tells the target of a leadership transfer to campaign at once. Dissertation section 3.10."""

    term: Term


class ReadIndex(_RaftMessage, frozen=True, tag="ReadIndex/1"):
    """A follower's request for the index from which it may read. Dissertation section 6.4.1."""

    term: Term
    context: int  # an id that the reply echoes
    lease: bool = False  # the leader may use its lease instead of a heartbeat round


class ReadIndexReply(_RaftMessage, frozen=True, tag="ReadIndexReply/1"):
    """The read index. Once it is applied, the state has every write that was acknowledged before the request."""

    term: Term
    context: int
    index: LogIndex


Message = (
    RequestVote
    | RequestVoteReply
    | PreVote
    | PreVoteReply
    | AppendEntries
    | AppendEntriesReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | InstallSnapshotReply
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
    | Unquiesce
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message for the wire."""
    return _encoder.encode(message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """Decode and validate a message.

    Raises:
        RemoteProtocolError: The bytes are not a message, or the message is invalid.
    """
    try:
        message = _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no Raft message: {error}") from error
    problem = validation_error(message)
    if problem is not None:
        raise RemoteProtocolError(f"no {type(message).__name__} that makes sense: {problem}")
    return message


def validation_error(message: Message) -> str | None:
    """Return why a message is invalid, or None if it may be handled."""
    if not 0 <= message.term <= NUMBER_MAX:
        return f"term {message.term} is out of range"
    match message:
        case AppendEntries():
            return _append_validation_error(message)
        case AppendEntriesReply():
            return _out_of_range(message.match_index, message.prev_index, message.hint_index, message.hint_term)
        case InstallSnapshot():
            return _chunk_validation_error(message)
        case RequestVote() | PreVote():
            return _out_of_range(message.last_index, message.last_term)
        case Heartbeat():
            if not 0.0 <= message.lease_s <= _LEASE_MAX_S:
                return f"a lease of {message.lease_s} s is out of range"
            if not 0.0 <= message.pause_s <= _PAUSE_MAX_S:
                return f"a pause of {message.pause_s} s is out of range"
            return _out_of_range(message.commit_index, message.round)
        case HeartbeatReply():
            return _out_of_range(message.round)
        case InstallSnapshotReply():
            return _out_of_range(message.index, message.offset)
        case ReadIndexReply():
            return _out_of_range(message.index)
        case RequestVoteReply() | PreVoteReply() | TimeoutNow() | ReadIndex() | Unquiesce():
            return None


def _out_of_range(*numbers: int) -> str | None:
    for number in numbers:
        if not 0 <= number <= NUMBER_MAX:
            return f"{number} is out of range"
    return None


def _append_validation_error(message: AppendEntries) -> str | None:
    if len(message.entries) > ENTRIES_MAX:
        return f"{len(message.entries)} entries are more than {ENTRIES_MAX}"
    index, term = message.prev_index, message.prev_term
    for entry in message.entries:
        # Indexes must be consecutive, and terms must neither fall nor exceed the leader's.
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            return f"entry ({entry.index}, {entry.term}) follows ({index}, {term}) in an append of term {message.term}"
        index, term = entry.index, entry.term
        if entry.kind is EntryKind.CONFIGURATION:
            try:
                configuration.decode(entry.data)
            except RemoteProtocolError as error:
                return str(error)
    return _out_of_range(message.prev_index, message.prev_term, message.commit_index, index)


def _chunk_validation_error(message: InstallSnapshot) -> str | None:
    snapshot = message.snapshot
    if len(snapshot.digest) != _DIGEST_BYTES:
        return f"a digest of {len(snapshot.digest)} bytes, expected {_DIGEST_BYTES}"
    if len(message.data) > CHUNK_BYTES_MAX:
        return f"{len(message.data)} bytes are more than {CHUNK_BYTES_MAX}"
    if message.offset + len(message.data) > snapshot.size:
        return f"bytes up to {message.offset + len(message.data)} of a snapshot of {snapshot.size}"
    if snapshot.term > message.term:
        return f"a snapshot of term {snapshot.term} from a leader of term {message.term}"
    return configuration.validation_error(snapshot.configuration) or _out_of_range(
        snapshot.index, snapshot.term, snapshot.size, message.offset
    )
