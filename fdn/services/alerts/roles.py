"""The role that a node gossips for alerts, and the order in which nodes take over. Pure."""

import enum
from collections.abc import Mapping

__all__ = ("NotifierRole", "succession")


class NotifierRole(enum.IntEnum):
    """The first byte of the gossiped record. The ledger's revision follows, which wakes the standbys.

    Attributes:
        HOLDER: Holds the lease.
        ALONE: Notifies without a majority.
        STANDBY: Is configured to notify.
        WATCHER: Evaluates on request, because no living member is configured to notify.
    """

    HOLDER = 0
    ALONE = 1
    STANDBY = 2
    WATCHER = 3


def succession(records: Mapping[str, bytes]) -> list[str]:
    """Return the ids of the nodes that have a role. The first evaluates, and the second takes over from it."""
    return sorted((node for node, record in records.items() if record), key=lambda node: (records[node][0], node))
