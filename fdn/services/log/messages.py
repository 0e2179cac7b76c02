"""The messages of the protocol `fdn.stream`. `docs/spec/0003-streams.md` specifies them.

A log has one leader in each *epoch*. A failover raises the epoch, and *seals* a majority of the replicas: a sealed
replica refuses earlier epochs. `uid` distinguishes a log from earlier logs with its name. `boot` is a random number
that identifies one incarnation of a replica or a process. `round` numbers the leader's exchanges with its followers,
and matches a reply to its request. `row` is the log's metadata record.
"""

from typing import Any

import msgspec

from fdn.services.log.records import LogBase, LogBatch, LogLeadership, LogMetadata, NewEvent

__all__ = (
    "LeaderReply",
    "LeaderRequest",
    "LogMessageChunk",
    "ReadRange",
    "ReplicaMessage",
    "Replicate",
    "Replicated",
    "SealLog",
    "SealedLog",
    "StreamMessage",
    "Submission",
)


class _ReplicaMessageHeader(msgspec.Struct, array_like=True, frozen=True):
    """The fields that begin every message between two replicas of a log."""

    stream: str
    uid: str
    epoch: int
    sender: str  # the name of a replica


class SealLog(_ReplicaMessageHeader, tag=1, frozen=True):
    """Asks a replica to store `row`, after which the replica takes no batch from an earlier leader."""

    row: LogMetadata
    weighs_trust: bool = True  # an untrusted replica of 0.6.0 replies only if this is set


class SealedLog(_ReplicaMessageHeader, tag=2, frozen=True):
    """Reports the epoch and the index of a sealed replica's last batch."""

    end: tuple[int, int]
    boot: int
    trust: int = 0  # a `fdn.consensus.storage.rollback_mark.Trust`
    is_unchecked: bool = False  # whether the replica has restarted, and no leader has checked it since
    follows: LogLeadership | None = None  # the last leadership in the replica's metadata
    forked_epoch: int = 0  # the replica has discarded its log, and had acknowledged nothing from this epoch on


class Replicate(_ReplicaMessageHeader, tag=3, frozen=True):
    """Carries the batches that follow the epoch and index `after`. Without batches it probes the replica."""

    round: int
    after: tuple[int, int]
    commit: int
    batches: list[LogBatch]
    base: LogBase | None = None  # for a replica that needs removed batches or folded changes
    row: LogMetadata | None = None  # the log's metadata, until the replica has confirmed this version
    boot: int = 0  # of the leader


class Replicated(_ReplicaMessageHeader, tag=4, frozen=True):
    """Acknowledges everything on a replica's disk. `ends` maps each epoch to the index of its last batch there."""

    round: int
    version: int  # the `LogMetadata.version` that the replica holds
    ends: dict[int, int]
    applied: int = 0  # the index of the newest state that the replica has taken from a base


class LeaderRequest(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """A member's request to a log's leader. A retry has the same `number`."""

    stream: str
    number: int
    request: str
    body: msgspec.Raw
    stands: bool = False  # whether it is a long poll; see `fdn.services.log.long_polls`


class LeaderReply(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The result of a `LeaderRequest`, or its error."""

    number: int
    body: msgspec.Raw
    error: dict[str, Any] | None = None


class LogMessageChunk(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """One of `count` chunks of an encoded message. The chunks of one message share `number`."""

    number: int
    index: int
    count: int
    data: bytes


class Submission(msgspec.Struct, array_like=True, frozen=True):
    """The request `submit`: events of the process `boot`. The result lists the positions of duplicates."""

    boot: int
    number: int  # rises with each submission of this `boot`; the leader recognises a retry by it
    events: list[NewEvent]


class ReadRange(msgspec.Struct, frozen=True):
    """The request `read`. `StreamLeader.read` describes the fields."""

    start: int
    since: float
    pattern: str
    limit: int
    wait_s: float


ReplicaMessage = SealLog | SealedLog | Replicate | Replicated
StreamMessage = ReplicaMessage | LeaderRequest | LeaderReply | LogMessageChunk
