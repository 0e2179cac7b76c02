"""The Raft log operations on locks, semaphores, elections, barriers and job queues, and the `Claim` type.

The structs are encoded as arrays, in the log and on the wire, so the order of their fields is a stored format.
"""

import enum
from typing import Final, TypeAlias

import msgspec

__all__ = (
    "UNSEEN",
    "AddClaim",
    "Claim",
    "ClaimKind",
    "ClaimOperation",
    "ClaimRefused",
    "Item",
    "PushItem",
    "RemoveClaim",
    "ResizeSemaphore",
    "SetClaimValue",
)

# The value of a claim that waits for a job queue item, until its worker confirms the item with `SetClaimValue`. If the
# claim ends first, the delivery does not count as an attempt.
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

    LOCK = "lock"  # one claim, or all consecutive shared claims at the head of the queue
    ELECTION = "election"  # one claim
    SEMAPHORE = "semaphore"  # as many claims as there are permits for; a large claim blocks smaller ones
    BARRIER = "barrier"  # `size` claims at once, and no more until all of them have left
    QUEUE = "queue"  # one claim for each item


class AddClaim(msgspec.Struct, frozen=True, array_like=True, tag="Enter/1"):
    """Add a claim to a wait queue. The result is the `Claim`, which may be admitted at once.

    The result is None if the claim would have to wait and `waits` is false.

    Attributes:
        kind: The kind of primitive.
        name: The name of the primitive. Its wait queue is created with the first claim, and deleted with the last.
        size: A barrier's number of participants, or a semaphore's number of permits. All claims must state the same
            size, unless a `ResizeSemaphore` has fixed it.
        permits: The number of semaphore permits to acquire, all or none.
        shared: Hold a lock together with other readers.
        first: Wait ahead of all claims without this flag.
        waits: If false, the claim is removed again unless it is admitted at once.
        party: The name of a barrier's participant. A participant that returns under the same name keeps its place.
        value: A value that other nodes can read, such as an address.
        asked_ms: The requester's wall time in milliseconds. It is displayed, and identifies the claim for `again`.
        session: The handle of the session that owns the claim; 0 for the requesting session. The claim then lives as
            long as its owner's session, whichever session sends the request.
        again: The request is a retry: a session that has ended sent it before, and it may have been applied. If the
            owner already has a claim with this `asked_ms`, that claim is the result.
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


class RemoveClaim(msgspec.Struct, frozen=True, array_like=True, tag="Leave/1"):
    """Release a held claim, or withdraw a waiting one. The result is the removed claim; None if it was gone.

    A claim is named by its number, so a former holder cannot release its successor's claim.

    Attributes:
        claim: The number of the claim.
        done: For a job queue: the item is finished, and is deleted. If false, the next waiter gets the item.
        unseen: For a job queue: no worker has seen the item, so the delivery does not count as an attempt.
    """

    kind: ClaimKind
    name: str
    claim: int
    done: bool = True
    unseen: bool = False


class SetClaimValue(msgspec.Struct, frozen=True, array_like=True, tag="Tell/1"):
    """Change the value of a claim. The result is the updated claim; None if the claim has ended."""

    kind: ClaimKind
    name: str
    claim: int
    value: bytes


class PushItem(msgspec.Struct, frozen=True, array_like=True, tag="Push/1"):
    """Append an item to a job queue. The result is the item's number."""

    name: str
    value: bytes


class ResizeSemaphore(msgspec.Struct, frozen=True, array_like=True, tag="Resize/1"):
    """Set a semaphore's number of permits for all later claims. With 0, the size that the claims state applies again.

    No holder loses its permits. If more are held than the new size allows, none is granted until enough have returned.
    """

    name: str
    size: int


ClaimOperation: TypeAlias = AddClaim | RemoveClaim | SetClaimValue | PushItem | ResizeSemaphore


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


class Claim(msgspec.Struct, frozen=True, array_like=True, tag="Claim/1"):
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
        is_limit: True if it exceeds a limit of the state machine; False if it is invalid for the wait queue.
    """

    def __init__(self, message: str, *, is_limit: bool = False) -> None:
        super().__init__(message)
        self.is_limit = is_limit
