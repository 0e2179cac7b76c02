"""The id of the cluster that a client works with, and the client's response to another id. No I/O.

A new, restored or recovered cluster has a new id. The client follows it, and warns that acknowledged data may be gone.
A cluster without disks loses its data in every restart, so its replacement gets no warning.

The lost voters of a recovered cluster may return under the former id, with stale data. The client avoids them, but only
for `_AVOID_S`, because an operator may have undone the recovery.
"""

import math
from collections.abc import Callable
from typing import Any, Final

from fdn.errors import Unreachable

__all__ = ("KnownCluster",)

_AVOID_S: Final = 60.0


class KnownCluster:
    """The last cluster id that a client has seen.

    Args:
        warn: Logs a warning.

    Attributes:
        is_in_doubt: Whether the client knows an id, and its present node has reported none yet.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self.is_in_doubt = False
        self._warn = warn
        self._id = ""
        self._is_in_memory = False  # whether the cluster `_id` is known to have no disk
        self._avoids_until = math.inf  # infinite while the client avoids no node

    def refusal(self, endpoint: str, cluster_id: object, now: float) -> Unreachable | None:
        """Return the error for a node that the client avoids, or None."""
        if not (self._id and cluster_id) or cluster_id == self._id or now >= self._avoids_until:
            return None
        # imported late, because most clients meet only one cluster
        from fdn.coordination.founding.split_brain import is_recovered_after

        if not is_recovered_after(self._id, str(cluster_id)):
            return None
        error = Unreachable(
            f"{endpoint} belongs to cluster {cluster_id}, from before the recovery of this client's cluster {self._id}",
            hint=f"stop that node, and start the recovered nodes; the client avoids it for {_AVOID_S:g} s",
        )
        if self._avoids_until == math.inf:
            self._avoids_until = now + _AVOID_S
            self._warn(str(error))
        return error

    def on_id(self, cluster_id: object) -> None:
        """Record the id that the client's node reports. It is empty before that node knows of a consensus group."""
        self.is_in_doubt = bool(self._id) and not cluster_id
        if not cluster_id:
            return
        if self._id not in ("", cluster_id) and not self._is_in_memory:
            self._warn(
                f"another cluster has replaced this client's cluster: its id is {cluster_id}, not {self._id}; "
                "acknowledged keys, events and tasks may be missing; if that is unplanned, stop this program, "
                "and check each node's data_dir"
            )
        self._is_in_memory &= self._id == cluster_id
        self._id = str(cluster_id)
        self._avoids_until = math.inf

    def on_members(self, members: Any) -> None:
        """Record the id of the client's node from a reply to `fdn.node.members`."""
        for member in members if isinstance(members, list) else ():
            match member:
                case {"me": True, "standing": {"cluster_id": str(cluster_id)}} if cluster_id:
                    self.on_id(cluster_id)
                    self._is_in_memory = all(map(_has_no_disk, members))


def _has_no_disk(member: object) -> bool:
    match member:
        case {"standing": {"storage": "memory"}}:
            return True
    return False
