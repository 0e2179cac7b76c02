"""Locks, semaphores, elections, barriers and job queues, all built as wait queues ("lines") of claims. Pure.

A claim belongs to a session and ends with it, whether it waits or holds. The kinds differ in one rule: which claims at
the head of the line are admitted. `ClaimTable` is a part of `fdn.consensus.machine.Machine`, and changes only through
the log.
"""

from fdn.consensus.claims.operations import (
    UNSEEN,
    Claim,
    ClaimKind,
    ClaimRefused,
    Enter,
    Item,
    Leave,
    LineOperation,
    Push,
    Resize,
    Tell,
)
from fdn.consensus.claims.queue import ClaimQueue
from fdn.consensus.claims.table import ClaimTable, OnLine

__all__ = (
    "UNSEEN",
    "Claim",
    "ClaimKind",
    "ClaimQueue",
    "ClaimRefused",
    "ClaimTable",
    "Enter",
    "Item",
    "Leave",
    "LineOperation",
    "OnLine",
    "Push",
    "Resize",
    "Tell",
)
