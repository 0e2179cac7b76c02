"""Tells the commands that store data from those that a cluster without a disk can serve. Pure.

Locks, elections, barriers, semaphores, latches and ephemeral keys coordinate running processes, so they may end with
those processes. Any other write is acknowledged only by voters with disks.
"""

from typing import TYPE_CHECKING, Final

from fdn.consensus.claims import ClaimKind, PushItem
from fdn.consensus.machine import Add, Get, Operation, Put, Txn
from fdn.consensus.machine.commands import RefillQueue, Replace

if TYPE_CHECKING:
    from fdn.consensus.machine.machine import Machine

__all__ = ("holds_stored_data", "is_stored_key", "stored_by")

# fdn's records about running processes. An expiry follows its key, and the authorised set has copies in files.
_UNSTORED_PREFIXES: Final = (
    "fdn/",
    "fdn.alerts/",
    "fdn.backup/last",
    "fdn.every/",
    "fdn.gate/",
    "fdn.healing/",
    "fdn.latch/",
    "fdn.ttl/",
    "fdn.tuning/",
    "fdn.upgrade/",
)


def is_stored_key(key: str) -> bool:
    """Return whether a key that is not ephemeral must outlive the cluster's processes."""
    return not key.startswith(_UNSTORED_PREFIXES)


def stored_by(operation: Operation, machine: "Machine") -> str:
    """Describe what an operation may store, for an error message; "" if it stores nothing."""
    if isinstance(operation, PushItem | RefillQueue):
        return f"an item of the queue {operation.name!r}"
    for it in (*operation.then, *operation.otherwise) if isinstance(operation, Txn) else ():
        if isinstance(it, Replace) and all(row.session for row in machine.get(Get(it.key))):
            continue
        if (isinstance(it, Add) or (isinstance(it, Put) and not it.ephemeral)) and is_stored_key(it.key):
            return "a release of the configuration" if it.key.startswith("fdn.config/") else f"the key {it.key!r}"
    return ""


def holds_stored_data(machine: "Machine") -> bool:
    """Return whether the state has a stored key or a job queue. Streams and partitions have such keys."""
    has_key = any(is_stored_key(it.key) and not it.session for it in machine.entries())
    return has_key or any(it.kind is ClaimKind.QUEUE for it in machine.wait_queues)
