"""The dashboard's feed of clients."""

from typing import Any, Final

from fdn.services.clients.requests import ListClients
from fdn.services.dashboard.details.queries import Parameters, SystemRequester, request_typed

__all__ = ("ACTIONS", "FEEDS")

_CLIENTS_MAX: Final = 500
_DETAILED_MAX: Final = 20  # clients of one name
_RECEIVERS_MAX: Final = 200


async def clients(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the clients that contain `text`, or in detail those with the name or id `client`."""
    client = parameters.get("client", "")
    query = ListClients(client=client, text=parameters.get("text", ""), limit=_DETAILED_MAX if client else _CLIENTS_MAX)
    reply = await request_typed(send_request, query)
    rows = {
        row["id"]: row | {kind: row[kind][:_RECEIVERS_MAX] for kind in ("services", "subscriptions")}
        for row in reply["clients"]
    }
    missing = {name: why for name, why in reply["missing"].items() if why["reason"] != "left"}
    return {"clients": rows, "total": reply["total"], "missing": missing}


FEEDS: Final = {"clients": clients}
ACTIONS: Final[dict[str, Any]] = {}
