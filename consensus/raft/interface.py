"""The inputs and effects of the Raft core."""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.messages import Entry, Message, Snapshot

__all__ = (
    "Apply",
    "Cause",
    "ChangeMembers",
    "ChunkRead",
    "ClockJumped",
    "Compact",
    "ConnectionLost",
    "Durable",
    "Effect",
    "Input",
    "PeerStatus",
    "Persist",
    "PersistFailed",
    "Persisted",
    "ProgressState",
    "Proposal",
    "Propose",
    "RaftRole",
    "RaftStatus",
    "Read",
    "ReadChunk",
    "Received",
    "Refusal",
    "RequestOutcome",
    "RequestResult",
    "Restore",
    "Restored",
    "RoleChanged",
    "Send",
    "SnapshotFailed",
    "SnapshotTaken",
    "SnapshotWanted",
    "StoreChunk",
    "TakeSnapshot",
    "Tick",
    "TransferLeadership",
)


_ZERO_TERM: Final = Term(0)
_ZERO_INDEX: Final = LogIndex(0)


class RaftRole(enum.Enum):
    """A node's role in its group. A learner is a follower that does not vote."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"  # checks with a PreVote whether it would be elected
    CANDIDATE = "candidate"
    LEADER = "leader"
    STOPPED = "stopped"  # its disk failed, or its committed log was contradicted; it never takes part again


class Cause(enum.Enum):
    """Why a role, a term or a leader changed."""

    STARTED = "started"
    ELECTION_TIMEOUT = "no leader was heard for an election timeout"
    CONNECTION_LOST = "the connection to the leader was lost"
    TRANSFER = "the leader handed over"
    PRE_VOTE_WON = "a majority would vote for us"
    ELECTED = "a majority voted for us"
    ELECTION_LOST = "a majority refused its vote"
    LEADER_HEARD = "a leader was heard"
    HIGHER_TERM = "a higher term was seen"
    QUORUM_LOST = "no majority was heard for an election timeout"
    REMOVED = "the new configuration does not let us vote"
    STORAGE_HANGS = "the disk finishes nothing"
    STORAGE_FAILED = "the disk failed"
    LOG_CONTRADICTED = "a leader contradicted what is committed"
    LOG_FORKED = "the node has led alone on an older copy, although the cluster has further voters"


class RequestOutcome(enum.Enum):
    """The outcome of a request."""

    DONE = "done"
    REFUSED = "refused"  # certainly without effect
    UNKNOWN = "unknown"  # it may yet take effect


class Refusal(enum.Enum):
    """Why a request was refused."""

    NOT_LEADER = "not the leader"  # retry at `leader`, if one is known
    NO_ANSWER = "no answer from the leader"
    OVERLOADED = "too much is under way"
    TOO_LARGE = "too large"
    TRANSFERRING = "leadership is being handed over"
    CHANGE_UNDER_WAY = "another change of members is under way"
    INVALID = "makes no sense here"
    NOT_CAUGHT_UP = "a newcomer did not catch up"
    TIMED_OUT = "timed out"
    SUPERSEDED = "another request took its place"
    STOPPED = "this node has stopped"


class ProgressState(enum.Enum):
    """How a leader sends to one follower."""

    PROBE = "probe"  # one append at a time, until we know where its log agrees with ours
    REPLICATE = "replicate"  # appends are pipelined
    SNAPSHOT = "snapshot"  # no appends: the follower is receiving a snapshot


class Durable(msgspec.Struct, frozen=True):
    """The state on disk at startup.

    In a new group, every initial member gets the same `snapshot`: index 0, term 0 and the bootstrap configuration. A
    node that will be added to a group starts with an empty configuration, and so never campaigns.
    """

    snapshot: Snapshot
    entries: tuple[Entry, ...] = ()
    term: Term = _ZERO_TERM
    voted_for: NodeId | None = None
    applied_index: LogIndex = _ZERO_INDEX  # of a state machine that is on disk; otherwise the snapshot's counts
    # The (index, term) that the log had reached before the disk lost entries, which the node may have acknowledged.
    # Until the log is that long again, the node neither votes nor campaigns. It never votes in that term.
    floor: tuple[LogIndex, Term] = (_ZERO_INDEX, _ZERO_TERM)


# -- inputs


class Received(msgspec.Struct, frozen=True):
    """A message arrived. `sender` is the node id from the connection's handshake."""

    sender: NodeId
    message: Message


class Proposal(msgspec.Struct, frozen=True):
    """A command for the state machine. `request` is the driver's number for it."""

    request: int
    data: bytes


class Propose(msgspec.Struct, frozen=True):
    """Append these proposals in order. Pass all pending proposals in one input, so that they share a write."""

    proposals: tuple[Proposal, ...]


class Read(msgspec.Struct, frozen=True):
    """Request a linearizable read. Its `RequestResult` comes when the state machine has all acknowledged writes."""

    request: int
    lease: bool = False  # the leader may use its lease, if it has one, instead of a heartbeat round


class ChangeMembers(msgspec.Struct, frozen=True):
    """Request a membership change to these voters and learners.

    `witnesses` are the new voters that shall hold no data. An existing witness need not be named.
    """

    request: int
    voters: frozenset[NodeId]
    learners: frozenset[NodeId] = frozenset()
    witnesses: frozenset[NodeId] = frozenset()


class TransferLeadership(msgspec.Struct, frozen=True):
    """Transfer the leadership to `target`, or to the most up-to-date voter if `target` is None."""

    request: int
    target: NodeId | None = None


class Persisted(msgspec.Struct, frozen=True):
    """The write with this token and all before it are on the disk."""

    token: int


class Restored(msgspec.Struct, frozen=True):
    """The state machine has loaded the snapshot of the `Restore` with this index. Later writes may finish first."""

    index: LogIndex


class PersistFailed(msgspec.Struct, frozen=True):
    """The log is unusable, as after a failed write. The content of the disk is unknown from now on."""

    reason: str
    cause: Cause = Cause.STORAGE_FAILED


class ConnectionLost(msgspec.Struct, frozen=True):
    """The connection to a peer ended, or a failure detector declared the peer dead."""

    peer: NodeId
    detail: str = ""


class SnapshotTaken(msgspec.Struct, frozen=True):
    """The snapshot that `TakeSnapshot` requested is on disk."""

    index: LogIndex
    size: int
    digest: bytes


class SnapshotWanted(msgspec.Struct, frozen=True):
    """Request a snapshot now, whatever the settings say. `TakeSnapshot` follows if there is anything new."""


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The snapshot that `TakeSnapshot` requested could not be taken."""

    index: LogIndex


class ChunkRead(msgspec.Struct, frozen=True):
    """The chunk that `ReadChunk` requested. `data` is None if the snapshot no longer exists."""

    peer: NodeId
    index: LogIndex
    offset: int
    data: bytes | None


class ClockJumped(msgspec.Struct, frozen=True):
    """The clocks disagree about how much time has passed, so every lease that they measured is void."""


class Tick(msgspec.Struct, frozen=True):
    """`next_deadline` has come."""


Input = (
    Received
    | Propose
    | Read
    | ChangeMembers
    | TransferLeadership
    | Persisted
    | Restored
    | PersistFailed
    | ConnectionLost
    | SnapshotTaken
    | SnapshotWanted
    | SnapshotFailed
    | ChunkRead
    | ClockJumped
    | Tick
)

# -- effects


class Send(msgspec.Struct, frozen=True):
    """Send a message to `peer` if it is reachable. The message may be lost."""

    peer: NodeId
    message: Message


class Persist(msgspec.Struct, frozen=True):
    """Write term, vote and entries to disk atomically, then report `Persisted(token)`.

    The entries replace everything in the log from the first one's index on.
    """

    token: int
    term: Term
    voted_for: NodeId | None
    entries: tuple[Entry, ...]


class Apply(msgspec.Struct, frozen=True):
    """Apply these committed entries. `requests` maps the indexes of this node's proposals to their requests."""

    entries: tuple[Entry, ...]
    requests: Mapping[LogIndex, int]


class RequestResult(msgspec.Struct, frozen=True):
    """The outcome of a request. A proposal that is applied gets none: `Apply` names it instead.

    A read that is DONE may run now: every entry up to `index` has been emitted in an earlier `Apply`.
    """

    request: int
    outcome: RequestOutcome
    refusal: Refusal | None = None
    leader: NodeId | None = None  # as far as we know
    index: LogIndex = _ZERO_INDEX
    detail: str = ""


class RoleChanged(msgspec.Struct, frozen=True):
    """This node's role, term or leader has changed."""

    role: RaftRole
    term: Term
    leader: NodeId | None
    cause: Cause
    at: float
    by: NodeId | None = None  # the peer that caused the change
    detail: str = ""


class TakeSnapshot(msgspec.Struct, frozen=True):
    """Take a snapshot of the state machine as it is after the last `Apply`, then report `SnapshotTaken`.

    Store index, term and configuration with it: a restart needs them.
    """

    index: LogIndex
    term: Term
    configuration: Configuration


class Compact(msgspec.Struct, frozen=True):
    """Make `snapshot` the one to restart from. Entries up to its index may be deleted, in the same write or later."""

    snapshot: Snapshot


class ReadChunk(msgspec.Struct, frozen=True):
    """Read a chunk of a local snapshot for `peer`, then report `ChunkRead`."""

    peer: NodeId
    snapshot: Snapshot
    offset: int
    length: int


class StoreChunk(msgspec.Struct, frozen=True):
    """Write a chunk of an incoming snapshot, then report `Persisted(token)`. It need not survive a crash.

    A chunk at offset 0 replaces everything that was received before.
    """

    token: int
    snapshot: Snapshot
    offset: int
    data: bytes


class Restore(msgspec.Struct, frozen=True):
    """Make the completely received snapshot the one to restart from, with an empty log.

    Report `Persisted(token)` when that is on disk. Then load the snapshot, and report `Restored`.
    """

    token: int
    snapshot: Snapshot
    term: Term
    voted_for: NodeId | None


Effect = (
    Send | Persist | Apply | RequestResult | RoleChanged | TakeSnapshot | Compact | ReadChunk | StoreChunk | Restore
)

# -- status


class PeerStatus(msgspec.Struct, frozen=True):
    """One follower as its leader sees it."""

    state: ProgressState
    match_index: LogIndex
    next_index: LogIndex
    inflight_messages: int
    contact_age_s: float  # seconds since its last message; in a quiescent group, since it last owed no reply


class RaftStatus(msgspec.Struct, frozen=True):
    """A point-in-time view of one member's Raft state."""

    role: RaftRole
    term: Term
    leader: NodeId | None
    voted_for: NodeId | None
    configuration: Configuration
    first_index: LogIndex
    last_index: LogIndex
    stable_index: LogIndex
    commit_index: LogIndex
    applied_index: LogIndex
    snapshot_index: LogIndex
    peers: Mapping[NodeId, PeerStatus]  # empty unless this node is the leader
    history: tuple[RoleChanged, ...]  # the last role changes, oldest first
    elections: int  # elections that this node has begun since its start
    messages_ignored: int  # stale, from non-members, or meaningless in the current role
