"""The replicated state of locks, semaphores, elections, barriers and job queues. Pure: no I/O and no clock.

Each named primitive is a wait queue of claims. A claim is one request to acquire the primitive: it first waits, and
then holds. It belongs to a session and ends with it, in either state. The kinds differ in one rule: which claims at the
head of the queue are admitted.

`ClaimTable` is a part of the Raft state machine, and changes only through the log. The package does not export it, so
that a node that only sends operations does not import it.
"""

from fdn.consensus.claims.operations import (
    UNSEEN,
    AddClaim,
    Claim,
    ClaimKind,
    ClaimOperation,
    ClaimRefused,
    Item,
    PushItem,
    RemoveClaim,
    ResizeSemaphore,
    SetClaimValue,
)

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
