"""One claim, from its request to its release. Nodes and clients differ only in how each step reaches consensus.

Invariants:

- A claim belongs to a lease: a session that ends, with all its claims, when its owner is silent for too long.
- Each ticket ends once: by `withdraw` if its caller has never held it, and else by `release` or
  `release_in_background`.
- A claim that its owner has abandoned is a leftover until the cluster confirms its end. `enqueue` waits for the owner's
  leftovers in the same wait queue, so that a retry never counts twice, and never waits behind itself.
- A ticket never refers to its `Hold`, so that its owner notices a hold that was dropped without a release.
"""

import abc
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple, TypeAlias

from fdn.coordination.locks.lease import HeldLease, LeaseState
from fdn.errors import Conflict

__all__ = (
    "CLAIM_REPLY_FIELDS",
    "QUEUE_REPLY_FIELDS",
    "ClaimSpec",
    "ClaimTicket",
    "InterruptibleSleep",
    "lost_hold_error",
)

# The fields that a reply to `fdn.line.look` copies under their own names.
CLAIM_REPLY_FIELDS: Final = ("token", "value", "permits", "shared", "party", "asked_ms")
QUEUE_REPLY_FIELDS: Final = ("name", "size", "held", "waits", "items")
InterruptibleSleep: TypeAlias = Callable[[float], Awaitable[object]]


class ClaimSpec(NamedTuple):
    """The parameters of a claim: the first fields of `AddClaim`, whose module a client's lock must not import.

    Attributes:
        size: A barrier's number of participants, or a semaphore's number of permits.
        permits: The number of semaphore permits to acquire.
        shared: Whether the claim is a read lock.
        first: Whether the claim waits ahead of all claims without this flag.
        waits: If false, the claim is removed again unless it is admitted at once.
        party: The name of a barrier's participant.
        value: The value that the holder publishes.
    """

    kind: str
    name: str
    size: int = 0
    permits: int = 1
    shared: bool = False
    first: bool = False
    waits: bool = True
    party: str = ""
    value: bytes = b""

    def __str__(self) -> str:
        return f"{self.kind} {self.name!r}"


class ClaimTicket(abc.ABC):
    """A claim as its owner knows it.

    Attributes:
        spec: The parameters of the claim.
        number: The claim's number in its wait queue; 0 before `enqueue`.
        token: The fencing token; 0 while the claim waits.
        value: The queue item, or the published value.
        attempt: The number of deliveries of a queue item.
        is_unseen: Whether the owner must confirm its item. Until then, the owner's death costs the item no try.
        is_over: Whether the claim is lost, withdrawn or released, even if its lease lasts.
        is_released: Whether the holder has begun the release.
        thread: The id of the thread that has last got the hold from a blocking API variant, or 0.
    """

    number = token = attempt = thread = 0
    value: Any = None
    is_unseen = is_over = is_released = False

    def __init__(self, spec: ClaimSpec, lease: HeldLease) -> None:
        self.spec = spec
        self.lease = lease

    @property
    def state(self) -> LeaseState:
        """The state of the lease, or `expired` if the claim has ended."""
        return LeaseState.EXPIRED if self.is_over else self.lease.state

    @abc.abstractmethod
    async def enqueue(self, ends_at: float) -> bool:
        """Add the claim to its wait queue. Return False if it may not wait for admission, or if the lease has ended."""

    @abc.abstractmethod
    async def poll(self, until: str, wait_s: float) -> bool:
        """Wait until the claim is `held` or `gone`, and update the attributes. Return whether the claim exists."""

    @abc.abstractmethod
    async def set_value(self, value: bytes) -> bool:
        """Change the published value. Return whether the claim exists."""

    @abc.abstractmethod
    def hand_over(self, hold: object) -> bool:
        """Finish the wait, before `hold` goes to the caller. Return False if the caller must not get it."""

    @abc.abstractmethod
    async def withdraw(self) -> None:
        """End a claim that its caller has never held. After a failure, the removal continues in the background."""

    @abc.abstractmethod
    async def wait_withdrawn(self, ends_at: float) -> object:
        """Wait until the owner's leftovers in this wait queue have ended. Raise a timeout error at `ends_at`."""

    @abc.abstractmethod
    async def release(self, done: bool) -> bool:
        """End a held claim, and return whether it was still held. A repeated call returns the first result."""

    @abc.abstractmethod
    def release_in_background(self, *, done: bool = False, is_unseen: bool = False) -> object:
        """Release in the background. Unless `done`, an item returns to its queue. An unseen item loses no try."""

    @abc.abstractmethod
    def release_from_finalizer(self) -> None:
        """Call `release_in_background` soon. The caller may have interrupted any code, on any thread."""

    @abc.abstractmethod
    def watched(self) -> AbstractContextManager[InterruptibleSleep]:
        """Watch for the claim's end. The block gets a function that sleeps, and wakes early at that end."""

    def keep_back(self) -> None:  # noqa: B027  # optional
        """Take back a `hand_over` until its repetition, so that a client's `close` withdraws the claim."""

    def note_worker(self) -> None:  # noqa: B027  # optional
        """Note that the running task works under this claim."""

    def ending(self) -> AbstractContextManager[None]:
        """Mark a block that ends the claim, so that a client's `close` waits for it."""
        return nullcontext()


def lost_hold_error(spec: ClaimSpec) -> Conflict:
    """Return the error for a holder that has lost its hold."""
    return Conflict(
        f"{spec} was lost: its lease has ended, or it was revoked",
        hint="another holder may have acquired it; writes made with guard= are still safe",
        reason="lost",
    )
