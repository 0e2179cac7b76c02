"""The requests that a node sends to the Raft leader or to a log replica, and their replies.

Requests and replies travel in batches on the `coordination` channel, as core messages `fdn.consensus`. Both are
MessagePack arrays. Members of different releases exchange them, so fields are only ever appended, with defaults.
"""

import enum
from typing import Any, Final

import msgspec

from fdn.consensus.claims import Claim, ClaimKind
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import Failure, KeyChange, KeyValue, TxnResult
from fdn.consensus.machine.commands import TruncatedEntries

__all__ = (
    "OTHER_HISTORY",
    "PROTOCOL",
    "CatchUpReply",
    "CatchUpRequest",
    "ConsensusReply",
    "ConsensusReplyBatch",
    "ConsensusRequest",
    "ConsensusRequestBatch",
    "ConsensusRequestKind",
    "KeyChangeBatch",
    "KeyWatchReply",
    "KeyWatchRequest",
    "LineShown",
    "WaitCondition",
    "WaitQueueReply",
    "WaitQueueRequest",
    "WatchSet",
    "decode",
    "encode",
)

PROTOCOL: Final = "fdn.consensus"


class ConsensusRequestKind(enum.IntEnum):
    """The kind of a request, which determines what its body holds."""

    COMMAND = 0  # an encoded command, to be appended to the log
    READ = 1  # an encoded `Get`: a linearizable read
    LEASE_READ = 2  # an encoded `Get`, served under the leader's lease if it has one
    LOCAL_READ = 3  # an encoded `Get`, served from the receiver's own state, which may be stale
    RENEW = 4  # the handle of a session to keep alive
    WATCH = 5  # an encoded `KeyWatchRequest`
    LINE = 6  # an encoded `WaitQueueRequest`
    COPY = 7  # an encoded `CatchUpRequest`


class WatchSet(msgspec.Struct, frozen=True, array_like=True):
    """The keys and prefixes of several watches, and the time to wait for a change of any."""

    keys: tuple[str, ...]
    prefixes: tuple[str, ...]
    wait_s: float


class KeyWatchRequest(msgspec.Struct, frozen=True, array_like=True):
    """A long poll for the changes of a key or prefix.

    Attributes:
        key: The key or prefix to watch.
        prefix: Whether `key` is a prefix.
        since: The first revision of interest; 0 means from now on.
        wait_s: How long to wait for a change, if there is none yet.
        instead: Replaces `key`, `prefix` and `wait_s`.
        skip: Requests a page of one revision that exceeds a message. It is the number of that revision's changes that
            have arrived.
    """

    key: str
    prefix: bool
    since: int
    wait_s: float
    instead: WatchSet | None = None
    skip: int | None = None


class KeyWatchReply(msgspec.Struct, frozen=True, array_like=True, tag="Changes"):
    """The reply to a watch request.

    Attributes:
        changes: The changes, in order.
        next: The `since` of the next request.
        compacted: The oldest revision that is still known, if the requested revision is compacted; else 0.
        is_of_set: Whether these are the changes for `KeyWatchRequest.instead`.
        nonces: Identify the history before the request's `since`, and before `next`; see
            `fdn.coordination.key_value.watch_cursor`.
        skip: The `KeyWatchRequest.skip` of the revision's next page; 0 after its last page.
        cluster_id: The id of the store's cluster, or empty. The first leaders of all clusters have the same nonce.
    """

    changes: tuple[KeyChange, ...]
    next: int
    compacted: int = 0
    is_of_set: bool = False
    nonces: tuple[int, int] = (0, 0)
    skip: int = 0
    cluster_id: str = ""


OTHER_HISTORY: Final = KeyWatchReply((), next=0, compacted=1)  # the watch's revision belongs to a discarded history


class CatchUpRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the data that a node's local replica of the key-value store lacks.

    Attributes:
        revision: The revision of the replica; 0 if it is empty.
        start: During a full load: the first key of the next page.
    """

    revision: int
    start: str = ""


class CatchUpReply(msgspec.Struct, frozen=True, array_like=True, tag="Copied"):
    """The reply to `CatchUpRequest`: the changes since the replica's revision, or a page of entries for a full load.

    Attributes:
        revision: The revision that the replica reaches with `changes`, or the revision at which `rows` were read.
        changes: The changes in order, without their previous entries.
        rows: A page of entries, sorted by key; None if `changes` suffice.
        next: The `CatchUpRequest.start` of the next page of entries; empty if there are no more.
        has_more: Whether later changes exist already.
    """

    revision: int
    changes: tuple[KeyChange, ...] = ()
    rows: tuple[KeyValue, ...] | None = None
    next: str = ""
    has_more: bool = False


class WaitCondition(enum.IntEnum):
    """The condition for which a `WaitQueueRequest` request waits."""

    NOW = 0  # no wait: return the current state
    HELD = 1  # the claim holds, or has ended
    GONE = 2  # the claim has ended
    LEFT = 3  # no claim holds with the token
    CHANGED = 4  # the wait queue's `changed` differs; that of an unused queue counts as 0


class WaitQueueRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the state of a wait queue: an immediate read, or a long poll for a condition.

    Attributes:
        kind: The kind of primitive.
        name: The name of the primitive; empty for the current state of all primitives of this kind.
        until: The condition to wait for.
        number: The operand of `until`: a claim number, a fencing token, or the last known `changed`.
        wait_s: The longest wait. The requester then sends a new request.
        is_absent: With `HELD`: the client that has waited for the claim through the requester has disconnected.
    """

    kind: ClaimKind
    name: str
    until: WaitCondition = WaitCondition.NOW
    number: int = 0
    wait_s: float = 0.0
    is_absent: bool = False


class LineShown(msgspec.Struct, frozen=True, array_like=True):
    """The holders and waiters of a lock, semaphore, election, barrier or queue.

    Attributes:
        holders: The first holders, in arrival order. Queue items omit their values.
        waiting: The first waiters.
        held: The total number of holders.
        waits: The total number of waiters.
        items: The number of queue items that wait for a consumer.
        owners: The owner's name for each claim's `session`.
        changed: The revision of the last change; 0 on a client.
        kind: The kind of primitive.
        name: The name of the primitive.
        size: The permits of a semaphore, or the parties of a barrier.
        absent: The number of waiters that are skipped, because they are disconnected or dead.
    """

    kind: ClaimKind
    name: str
    size: int
    holders: tuple[Claim, ...]
    waiting: tuple[Claim, ...]
    held: int
    waits: int
    items: int
    owners: dict[int, str]
    changed: int
    absent: int = 0


class WaitQueueReply(msgspec.Struct, frozen=True, array_like=True, tag="LineIs"):
    """The reply to `WaitQueueRequest`: a linearizable snapshot of a claim, or of holders and waiters.

    Attributes:
        met: Whether the awaited condition is true.
        claim: For `HELD` and `GONE`: the claim, if it exists.
        lines: For `NOW` and `CHANGED`: the state of each requested wait queue.
    """

    met: bool
    claim: Claim | None = None
    lines: tuple[LineShown, ...] = ()


class ConsensusRequest(msgspec.Struct, frozen=True, array_like=True):
    """One request to consensus.

    Attributes:
        id: Chosen by the requester. The reply carries the same id.
        about: The kind of request.
    """

    id: int
    about: ConsensusRequestKind
    body: bytes
    max_age_s: float = 0.0  # for LOCAL_READ and COPY: the staleness limit; 0 for any age


class ConsensusReply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to one request: a result, or an error that is encoded as in ERROR envelopes."""

    id: int
    result: TxnResult | Claim | Failure | KeyWatchReply | WaitQueueReply | CatchUpReply | LogIndex | None = None
    error: dict[str, Any] | None = None
    age_s: float = 0.0  # for LOCAL_READ and COPY: the staleness of the result
    totals: tuple[int, ...] = ()  # `TxnResult.totals`, if the entries were truncated

    def txn_result(self) -> TxnResult:
        """Return the result of a transaction or read, with its totals."""
        assert isinstance(self.result, TxnResult)
        if not self.totals:
            return self.result
        return msgspec.structs.replace(self.result, rows=tuple(map(TruncatedEntries.of, self.result.rows, self.totals)))


class ConsensusRequestBatch(msgspec.Struct, frozen=True, array_like=True, tag="Questions"):
    """A batch of the requests from one pass of the loop."""

    questions: tuple[ConsensusRequest, ...]
    is_direct: bool = False  # whether the batch came over the requester's direct link, on which the replies return


class ConsensusReplyBatch(msgspec.Struct, frozen=True, array_like=True, tag="Answers"):
    """A batch of replies. An empty batch signals that earlier replies may be lost, so the receiver retries."""

    answers: tuple[ConsensusReply, ...]


class KeyChangeBatch(msgspec.Struct, frozen=True, array_like=True, tag="News"):
    """A batch of recently committed changes, broadcast to all nodes that keep a local replica of the keys.

    Attributes:
        since: A replica at this revision or later reaches `revision` by applying `changes`.
    """

    since: int
    revision: int
    changes: tuple[KeyChange, ...]


encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[ConsensusRequestBatch | ConsensusReplyBatch | KeyChangeBatch] = (
    msgspec.msgpack.Decoder(ConsensusRequestBatch | ConsensusReplyBatch | KeyChangeBatch)
)


def decode(
    data: bytes | bytearray | memoryview | msgspec.Raw,
) -> ConsensusRequestBatch | ConsensusReplyBatch | KeyChangeBatch:
    """Decode one message.

    Raises:
        ValueError: The bytes are no valid message.
    """
    try:
        return _decoder.decode(data)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error
