"""Keeps a client from taking an empty cluster for the one that has stored its data.

A node tells its clients the *store id*: the id of its cluster, once a lasting disk holds that cluster's state. A client
names the first such id in each later HELLO. A node of another cluster refuses that client's requests for stored state,
unless an operator has restored or recovered the cluster. Calls, events and locks go on.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.errors import ConfigError, NoQuorum
from fdn.runtime.control.control_requests import ControlRequests, SystemRequestHandler
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.membership.view import Standing, View
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("StoreGuard",)

_CHECK: Final = "fdn.node.store"  # a client sends it before it calls an actor, which the data plane serves
_STORED: Final = (
    _CHECK,
    "fdn.actors.",
    "fdn.config.",
    "fdn.eventual.",
    "fdn.kv.",
    "fdn.line.push",
    "fdn.lock.put",
    "fdn.quorum.",
    "fdn.stream.read",
    "fdn.task.",
)
_RECOVERED: Final = "00"  # the beginning of a recovered cluster's id


class StoreGuard:
    """One node's guard, on the control plane's loop.

    Args:
        notify: Sends an envelope to all clients.
    """

    def __init__(self, greeter: Greeter, requests: ControlRequests, notify: Callable[[Envelope], None]) -> None:
        self._greeter = greeter
        self._requests = requests
        self._notify = notify

    def on_view(self, view: View) -> None:
        """Announce the cluster's id as the store id, if a lasting disk holds its state."""
        greeter = self._greeter
        if any(map(self._stores, view.raft_statuses())):
            greeter.store = greeter.cluster_id
            self._notify(Envelope(Kind.CORE, "fdn.store", body=msgspec.Raw(msgspec.msgpack.encode(greeter.store))))

    def _stores(self, status: Standing) -> bool:
        is_lasting = status.storage == "disk" and status.folder != "temporary"
        return is_lasting and status.cluster_id == self._greeter.cluster_id and not (status.stateless or status.witness)

    def guard(self, store: str, request: str, handler: SystemRequestHandler) -> SystemRequestHandler:
        """Return the handler for a client that has named `store`."""
        if self._continues(store) or not request.startswith(_STORED):
            return handler
        return functools.partial(self._handle_if_continued, store, handler)

    def _continues(self, store: str) -> bool:
        greeter = self._greeter
        return greeter.cluster_id == store or greeter.cluster_id.startswith(_RECOVERED) or bool(greeter.restored_at)

    async def _handle_if_continued(self, store: str, handler: SystemRequestHandler, payload: Any) -> Any:
        # A node learns its cluster's id, or founds a cluster, at the first use of consensus.
        if not self._greeter.cluster_id:
            await self._requests.handlers["fdn.kv.get"]({"key": _CHECK})
        if self._continues(store):
            result = handler(payload)
            return await result if inspect.isawaitable(result) else result
        if not self._greeter.cluster_id:
            raise NoQuorum("this node does not know its cluster yet", hint="try again")
        raise ConfigError(
            f"cluster {self._greeter.cluster_id} has replaced cluster {store}, and lacks the data of this client",
            hint="start the nodes with their former data_dir, or run `fdn restore`; "
            "to go on without that data, restart this program or open a new client",
            reason="replaced",
        )
