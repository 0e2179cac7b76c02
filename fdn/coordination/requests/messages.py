"""The requests that a node sends to the leader or to a holder of the log, and their answers.

Questions and answers travel in batches on `coordination`, as core messages `fdn.consensus`. Both are MessagePack
arrays; fields are only ever appended, with defaults.
"""

import enum
from typing import Any, Final

import msgspec

from fdn.consensus.claims import Claim, ClaimKind
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import Failure, KeyChange, KeyValue, TxnResult
from fdn.consensus.machine.commands import CutRows

__all__ = (
    "OTHER_HISTORY",
    "PROTOCOL",
    "Answer",
    "Answers",
    "Changes",
    "Copied",
    "CopyFor",
    "LineFor",
    "LineIs",
    "LineShown",
    "News",
    "Question",
    "QuestionKind",
    "Questions",
    "Until",
    "WatchFor",
    "WatchSet",
    "decode",
    "encode",
)

PROTOCOL: Final = "fdn.consensus"


class QuestionKind(enum.IntEnum):
    """What a question is about, and so what its body holds."""

    COMMAND = 0  # to be put into the log: an encoded command
    READ = 1  # an encoded `Get`, answered with all that was answered before
    LEASE_READ = 2  # the same, under the leader's lease if it has one
    LOCAL_READ = 3  # the same, of what the asked node holds
    RENEW = 4  # a session's handle: its owner lives
    WATCH = 5  # an encoded `WatchFor`
    LINE = 6  # an encoded `LineFor`
    COPY = 7  # an encoded `CopyFor`


class WatchSet(msgspec.Struct, frozen=True, array_like=True):
    """The keys and prefixes of several watches, and the time to wait for a change of any."""

    keys: tuple[str, ...]
    prefixes: tuple[str, ...]
    wait_s: float


class WatchFor(msgspec.Struct, frozen=True, array_like=True):
    """Which changes are wanted.

    Attributes:
        key: Of this key, or of all that begin with it.
        prefix: Which of both.
        since: The first revision of interest; 0: from now on.
        wait_s: How long to wait for one, if there is none.
        instead: Replaces `key`, `prefix` and `wait_s`. A node of an earlier release ignores it.
        skip: Asks for a page of one revision that exceeds a message: the number of its changes that have arrived.
    """

    key: str
    prefix: bool
    since: int
    wait_s: float
    instead: WatchSet | None = None
    skip: int | None = None


class Changes(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """What changed, in order; the next question goes on at `next`.

    Attributes:
        compacted: The oldest revision that is still known, if that asked for is not any more; else 0.
        is_of_set: Whether these are the changes for `WatchFor.instead`.
        nonces: Identify the history before the question's `since`, and before `next`; see `key_value.cursor`.
        skip: The `WatchFor.skip` of the revision's next page; 0 after its last page.
    """

    changes: tuple[KeyChange, ...]
    next: int
    compacted: int = 0
    is_of_set: bool = False
    nonces: tuple[int, int] = (0, 0)
    skip: int = 0


OTHER_HISTORY: Final = Changes((), next=0, compacted=1)  # the watch's revision belongs to a discarded history


class CopyFor(msgspec.Struct, frozen=True, array_like=True):
    """What a copy of the keys lacks.

    Attributes:
        revision: That it has; 0: it has nothing.
        start: Of a copy that is being made: the first key that is wanted.
    """

    revision: int
    start: str = ""


class Copied(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """What changed since that revision; or the rows themselves, if that was too long ago.

    Attributes:
        revision: With these changes the copy is of this one; of rows, the one at which they were read.
        changes: In order, without what was before.
        rows: In the order of their keys; None if changes will do.
        next: Of rows, the key to go on with; empty if there are no more.
        has_more: There are later changes already.
    """

    revision: int
    changes: tuple[KeyChange, ...] = ()
    rows: tuple[KeyValue, ...] | None = None
    next: str = ""
    has_more: bool = False


class Until(enum.IntEnum):
    """What to wait for, of a line."""

    NOW = 0  # nothing: how it is
    HELD = 1  # the claim holds, or has gone
    GONE = 2  # the claim has gone
    LEFT = 3  # no claim holds with the token
    CHANGED = 4  # the line's `changed` differs; that of an unused line counts as 0


class LineFor(msgspec.Struct, frozen=True, array_like=True):
    """Which line is of interest, and when to answer.

    Attributes:
        kind: The kind of primitive.
        name: Empty for all of this kind, as they are now.
        until: The condition to wait for.
        number: Of the claim, the token, or the change.
        wait_s: How long to wait at most; the requester asks again.
    """

    kind: ClaimKind
    name: str
    until: Until = Until.NOW
    number: int = 0
    wait_s: float = 0.0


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


class LineIs(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """How it is; everything that was answered before the question is in it.

    Attributes:
        met: What was waited for is so.
        claim: Of HELD and GONE: the claim, if it is there.
        lines: Of NOW and CHANGED.
    """

    met: bool
    claim: Claim | None = None
    lines: tuple[LineShown, ...] = ()


class Question(msgspec.Struct, frozen=True, array_like=True):
    """One question; its number is the requester's."""

    id: int
    about: QuestionKind
    body: bytes
    max_age_s: float = 0.0  # of a LOCAL_READ or COPY: how old it may be; 0 for any age


class Answer(msgspec.Struct, frozen=True, array_like=True):
    """One answer, or the error that takes its place, as in ERROR envelopes."""

    id: int
    result: TxnResult | Claim | Failure | Changes | LineIs | Copied | LogIndex | None = None
    error: dict[str, Any] | None = None
    age_s: float = 0.0  # of a LOCAL_READ or COPY
    totals: tuple[int, ...] = ()  # `TxnResult.totals`, if rows were cut

    def txn_result(self) -> TxnResult:
        """Return the result of a transaction or read, with its totals."""
        assert isinstance(self.result, TxnResult)
        if not self.totals:
            return self.result
        return msgspec.structs.replace(self.result, rows=tuple(map(CutRows.of, self.result.rows, self.totals)))


class Questions(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A batch of the questions from one pass of the loop."""

    questions: tuple[Question, ...]
    is_direct: bool = False  # whether they came over the requester's direct link, which then takes the answers


class Answers(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A batch of answers. An empty one says that earlier answers may be lost, so the receiver asks again."""

    answers: tuple[Answer, ...]


class News(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """What was committed lately, sent to all nodes that keep a copy of the keys.

    Attributes:
        since: A copy at this revision or later reaches `revision` by applying `changes`.
    """

    since: int
    revision: int
    changes: tuple[KeyChange, ...]


encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[Questions | Answers | News] = msgspec.msgpack.Decoder(Questions | Answers | News)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Questions | Answers | News:
    """The message in these bytes.

    Raises:
        ValueError: They hold none.
    """
    try:
        return _decoder.decode(data)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error
