"""The id of the cluster that a client works with, and the client's response to another id. No I/O.

A new, restored or recovered cluster has a new id. The client follows it, but names its first *store id* in each HELLO.
A node of a new cluster then refuses the requests for stored state; see `fdn.runtime.control.store_guard`.

The lost voters of a recovered cluster may return under the former id, with stale data. The client avoids them, but only
for `_AVOID_S`, because an operator may have undone the recovery.
"""

import math
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.client.handshake import features_of
from fdn.errors import Unreachable
from fdn.values.type_notes import NOTES

if TYPE_CHECKING:
    from fdn.scopes.context import Scope

__all__ = ("KnownCluster",)

_AVOID_S: Final = 60.0


class KnownCluster:
    """The last cluster id that a client has seen.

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
        self._node = ""  # the id of the present node
        self._members: set[object] = set()  # the ids in the last list of members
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
        self._node = welcome["identity"].get("node", "")
        self.takes_notes = NOTES in features_of(welcome)
        self.is_store_confirmed = self.store == welcome.get("cluster_id")
        if cluster_id := welcome.get("cluster_id"):
            self._id = str(cluster_id)
            self._avoids_until = math.inf

    def on_members(self, members: list[Any]) -> None:
        """Record the members, which identify a cluster without a consensus group."""
        self._members = {str(it.get("node")) for it in members if isinstance(it, dict)}

    def headers_in(self, scope: "Scope") -> Mapping[str, str] | None:
        """Return the headers of a scope that this cluster may get. Those of another cluster's message are omitted."""
        if scope.source is not None:
            is_own = self._is_same(scope.source)
        else:  # a node of this process has received the message
            nodes = _possible_receivers()
            is_own = bool(nodes) and all(self._node in it._view.members for it in nodes)
        return scope.headers if is_own else getattr(scope, "added", None)

    def _is_same(self, other: "KnownCluster") -> bool:
        if self._id and other._id:
            return self._id == other._id
        return self._node == other._node or self._node in other._members or other._node in self._members

    def on_store(self, store: object) -> None:
        """Record a store id from a WELCOME or from the notice `fdn.store`."""
        if store and isinstance(store, str):
            self.store = self.store or store
            self._id = store


def _possible_receivers() -> list[Any]:
    """Return the nodes whose handler may be the running code: those on this thread's loop, or else all."""
    if not (nodes := [*getattr(sys.modules.get("fdn.node"), "_running", ())]):
        return []
    loop = sys.modules["asyncio"]._get_running_loop()  # a blocking client does not import asyncio
    return [it for it in nodes if it._loop is loop] or nodes
