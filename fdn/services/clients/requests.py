"""The request `fdn.client.ls`, and its reply."""

from typing import Annotated, Any

import msgspec

from fdn.parts import ADMIN
from fdn.runtime.control.cluster_query import ClusterQuery
from fdn.system_requests.typed import Request, request

__all__ = ("ListClients", "ListedClient", "ListedReceiver")


class ListedReceiver(msgspec.Struct):
    """One service of a client, or one subscription with its queue group."""

    name: str
    queue: str = ""
    backlog: int = 0
    dropped: int = 0
    running: int = 0


class ListedClient(msgspec.Struct, kw_only=True):
    """One client. Its counts and sums include the services and subscriptions that the lists leave out.

    Attributes:
        state: `connected`; `silent` if its figures are those of an earlier report; `unknown` if it has no figures,
            because the event loop of its node is blocked.
        epoch: The epoch of its connection on `coordination`, or -1 without one. Only members exchange it.
    """

    name: str
    id: str
    language: str
    node: str
    state: str = "connected"
    services: list[ListedReceiver] = []
    subscriptions: list[ListedReceiver] = []
    service_count: int | None = None
    subscription_count: int | None = None
    backlog: int | None = None
    dropped: int | None = None
    epoch: int | msgspec.UnsetType = msgspec.UNSET


@request("fdn.client.ls", ADMIN, "read")
class ListClients(ClusterQuery, Request[dict[str, Any]]):
    """Requests the clients of the cluster. Those with a backlog or with drops come first.

    Attributes:
        client: Selects the clients with this name or id, and lists their services and subscriptions in full.
        text: Selects the clients whose name, id, node, services or subscriptions contain this text.
        omit: The id of a client to leave out: the requester's own.
    """

    client: str = ""
    text: str = ""
    omit: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 1000
