"""The blocking, thread-safe forms of `fdn.Client` and `fdn.Node`, for scripts and for programs with threads.

`fdn.sync.Client` needs no event loop. `fdn.sync.Node` runs one on a background thread. Each is imported on first use.
"""

from typing import TYPE_CHECKING

from fdn import _import_in_turn

if TYPE_CHECKING:
    from fdn.services.streams.consumers.blocking import BlockingDurableSubscription
    from fdn.sync.blocking_lock import ClientClaim
    from fdn.sync.client import Client
    from fdn.sync.client_streams import ClientService, ClientStream, ClientSubscription
    from fdn.sync.node import Node
    from fdn.sync.node_streams import NodeStream, NodeSubscription

__all__ = (
    "BlockingDurableSubscription",
    "Client",
    "ClientClaim",
    "ClientService",
    "ClientStream",
    "ClientSubscription",
    "Node",
    "NodeStream",
    "NodeSubscription",
)

_HOMES = {
    "BlockingDurableSubscription": "fdn.services.streams.consumers.blocking",
    "Client": "fdn.sync.client",
    "ClientClaim": "fdn.sync.blocking_lock",
    "ClientService": "fdn.sync.client_streams",
    "ClientStream": "fdn.sync.client_streams",
    "ClientSubscription": "fdn.sync.client_streams",
    "Node": "fdn.sync.node",
    "NodeStream": "fdn.sync.node_streams",
    "NodeSubscription": "fdn.sync.node_streams",
}


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module 'fdn.sync' has no attribute {name!r}; its public names: {', '.join(__all__)}")
    globals()[name] = getattr(_import_in_turn(_HOMES[name]), name)
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
