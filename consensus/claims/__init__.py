"""The replicated state of locks, semaphores, elections, barriers and job queues. Pure: no I/O and no clock.

Each named primitive is a wait queue of claims. A claim is one request to acquire the primitive: it first waits, and
then holds. It belongs to a session and ends with it, in either state. The kinds differ in one rule: which claims at the
head of the queue are admitted.

`ClaimTable` is a part of the Raft state machine, `fdn.consensus.machine.Machine`, and changes only through the log.
"""

import importlib
from typing import TYPE_CHECKING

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

# A node that only sends operations does not import the code that applies them.
if TYPE_CHECKING:
    from fdn.consensus.claims.table import ClaimTable, OnQueueChanged
    from fdn.consensus.claims.wait_queue import ClaimQueue
else:
    _MODULES = {"ClaimTable": "table", "OnQueueChanged": "table", "ClaimQueue": "wait_queue"}

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
