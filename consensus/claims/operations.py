"""The operations on locks, semaphores, elections, barriers and queues, and the `Claim` type."""

import enum
from typing import Final, TypeAlias

import msgspec

__all__ = (
    "UNSEEN",
    "Claim",
    "ClaimKind",
    "ClaimRefused",
    "Enter",
    "Item",
    "Leave",
    "LineOperation",
    "Push",
    "Resize",
    "Tell",
)

# The value of a claim that waits in a queue, until its worker confirms the item with `Tell`. If the claim ends first,
# the delivery is no try. Members of 0.1.0 count it, so use the value only in a cluster whose upgrade is confirmed.
UNSEEN: Final = b"fdn.unseen"


def _name(name: str) -> str:
    return f"{name}/1"


class ClaimKind(enum.StrEnum):
    """The kind of a coordination primitive. Each kind has its own namespace.

    Attributes:
        LOCK: One exclusive holder, or several readers.
        ELECTION: One leader.
        SEMAPHORE: Holders up to the number of permits.
        BARRIER: All participants at once.
        QUEUE: One consumer for each item.
    """

    LOCK = "lock"  # one, or all first ones that share
    ELECTION = "election"  # one
    SEMAPHORE = "semaphore"  # as many as there are permits for; a large claim holds up the smaller ones behind it
    BARRIER = "barrier"  # `size` at once, and no more until all of these have left
    QUEUE = "queue"  # one for each item


class Enter(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Add a claim to a line. The answer is the `Claim`, which may hold at once; None if it does not and `waits` is
    false.

    Attributes:
        kind: The kind of primitive.
        name: Of the line; it comes into being with the first claim, and goes with the last.
        size: A barrier's number of participants, or a semaphore's number of permits. All claims must agree, unless a
            `Resize` said otherwise.
        permits: How many are wanted of a semaphore, all or none.
        shared: Hold a lock together with other readers.
        first: Wait ahead of all claims without this flag.
        waits: False: leave nothing behind if it does not hold at once.
        party: The name of a barrier's participant. A participant that returns under the same name keeps its place.
        value: What others may read, such as an address.
        asked_ms: The requester's wall time, for display and for `again`.
        session: Whose claim it is, by its handle; 0 for the session that asks. So a claim can live as long as its owner
            wants to be waited for, whichever session makes the request.
        again: It was asked for before, by a session that has ended, and may have been done: then the answer is the
            claim that its owner has here since `asked_ms`.
    """

    kind: ClaimKind
    name: str
    size: int = 0
    permits: int = 1
    shared: bool = False
    first: bool = False
    waits: bool = True
    party: str = ""
    value: bytes = b""
    asked_ms: int = 0
    session: int = 0
    again: bool = False


class Leave(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Give back what is held, or wait no longer. The answer is the claim as it was; None if it had gone before.

    A claim is named by its number, so a former holder cannot release its successor's claim.

    Attributes:
        done: Of a queue: the item is dealt with, and goes. Else the next in line gets it.
        unseen: Of a queue: no worker has seen the item, so the delivery is no try. Members of 0.1.0 ignore this, so
            set it only in a cluster whose upgrade is confirmed.
    """

    kind: ClaimKind
    name: str
    claim: int
    done: bool = True
    unseen: bool = False


class Tell(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Change the value of one's claim. The answer is the claim; None if it has gone."""

    kind: ClaimKind
    name: str
    claim: int
    value: bytes


class Push(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Put an item at the end of a queue. The answer is its number."""

    name: str
    value: bytes


class Resize(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """Set a semaphore's number of permits for all later claims. With 0, the size that the claims state applies again.

    No holder loses its permits. If more are held than the new size allows, none is granted until enough have returned.
    """

    name: str
    size: int


LineOperation: TypeAlias = Enter | Leave | Tell | Push | Resize


class Item(msgspec.Struct, frozen=True, array_like=True):
    """An item of a job queue.

    Attributes:
        number: The log index of the `put`, which orders the queue.
        value: The content of the item.
        attempt: The number of deliveries of a queue item, including this delivery.
    """

    number: int
    value: bytes
    attempt: int = 0


class Claim(msgspec.Struct, frozen=True, array_like=True, tag=_name):
    """A holder or waiter of a lock, semaphore, election, barrier or queue.

    Attributes:
        number: The log index of the request.
        session: The session that owns the claim.
        token: The fencing token: 0 while waiting, and negative during a lock delay. Readers of one lock share a token,
            as does a barrier's round.
        permits: The number of semaphore permits.
        item: The delivered queue item; None on a client.
        shared: Whether the claim is a read lock.
        first: Whether the claim overtakes waiting readers.
        party: The name of a barrier's participant.
        value: The value that the holder publishes.
        asked_ms: The time of the request, in milliseconds since 1970.
    """

    number: int
    session: int
    token: int = 0
    permits: int = 1
    shared: bool = False
    first: bool = False
    party: str = ""
    value: bytes = b""
    asked_ms: int = 0
    item: Item | None = None


class ClaimRefused(Exception):
    """The operation was refused, and nothing has changed.

    Attributes:
        is_limit: True if a limit of the machine refused it; False if it conflicts with the line's other claims.
    """

    def __init__(self, message: str, *, is_limit: bool = False) -> None:
        super().__init__(message)
        self.is_limit = is_limit
