"""The alerting role that a node gossips, and the order in which nodes take over as notifier. Pure."""

import enum
from collections.abc import Mapping

__all__ = ("NotifierRole", "succession")


class NotifierRole(enum.IntEnum):
    """A node's role in alerting, which is the first byte of its gossiped record.

    The ledger's revision follows in the record, so that each write wakes the standbys.

    Attributes:
        HOLDER: Holds the notifier's lease.
        ALONE: Notifies without the lease, because consensus has no majority.
        STANDBY: Is configured to notify, and waits to take over.
        WATCHER: Evaluates on request, because no living member is configured to notify.
    """

    HOLDER = 0
    ALONE = 1
    STANDBY = 2
    WATCHER = 3


def succession(records: Mapping[str, bytes]) -> list[str]:
    """Return the ids of the nodes with a role, ordered by role and id. The first evaluates, the second is next."""
    return sorted((node for node, record in records.items() if record), key=lambda node: (records[node][0], node))
