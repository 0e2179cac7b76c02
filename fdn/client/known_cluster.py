"""The id of the cluster that a client works with, and the client's response to another id. No I/O.

A new, restored or recovered cluster has a new id. The client follows it, but names its first *store id* in each HELLO.
A node of a new cluster then refuses the requests for stored state; see `fdn.runtime.control.store_guard`.

The lost voters of a recovered cluster may return under the former id, with stale data. The client avoids them, but only
for `_AVOID_S`, because an operator may have undone the recovery.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.client.handshake import features_of
from fdn.errors import Unreachable
from fdn.values.type_notes import NOTES

__all__ = ("KnownCluster",)

_AVOID_S: Final = 60.0


class KnownCluster:
    """The last cluster id that a client has seen.

    Args:
        warn: Logs a warning.

    Attributes:
        store: The first store id that a node has announced; empty if none.
        is_store_confirmed: Whether the present node is known to serve that store.
        takes_notes: Whether the present node accepts type notes, because its cluster's confirmed version reads them.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self.store = ""
        self.is_store_confirmed = False
        self.takes_notes = False
        self._warn = warn
        self._id = ""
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

    def on_welcome(self, welcome: Mapping[str, Any]) -> None:
        """Record the ids that the client's node reports. They are empty before it knows of a consensus group."""
        self.on_store(welcome.get("store"))
        self.takes_notes = NOTES in features_of(welcome)
        self.is_store_confirmed = self.store == welcome.get("cluster_id")
        if cluster_id := welcome.get("cluster_id"):
            self._id = str(cluster_id)
            self._avoids_until = math.inf

    def on_store(self, store: object) -> None:
        """Record a store id from a WELCOME or from the notice `fdn.store`."""
        if store and isinstance(store, str):
            self.store = self.store or store
            self._id = store
