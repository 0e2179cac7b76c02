"""The replicated state of locks, semaphores, elections, barriers and job queues. Pure: no I/O and no clock.

Each named primitive is a wait queue of claims. A claim is one request to acquire the primitive: it first waits, and
then holds. It belongs to a session and ends with it, in either state. The kinds differ in one rule: which claims at the
head of the queue are admitted.

`ClaimTable` is a part of the Raft state machine, `fdn.consensus.machine.Machine`, and changes only through the log.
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
from fdn.consensus.claims.table import ClaimTable, OnQueueChanged
from fdn.consensus.claims.wait_queue import ClaimQueue

__all__ = (
    "UNSEEN",
    "AddClaim",
    "Claim",
    "ClaimKind",
    "ClaimOperation",
    "ClaimQueue",
    "ClaimRefused",
    "ClaimTable",
    "Item",
    "OnQueueChanged",
    "PushItem",
    "RemoveClaim",
    "ResizeSemaphore",
    "SetClaimValue",
)
