"""Locks, semaphores, elections, barriers and queues: all of them lines of claims that wait, hold and go. Pure.

A claim belongs to a session and goes when that ends, whether it waited or held. What differs between the kinds is one
rule: whom of those first in line to let in. `ClaimTable` is a part of `fdn.consensus.machine.Machine`, and changes
through the log alone.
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
