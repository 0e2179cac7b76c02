"""The dashboard's feed of supervision trees. `static/supervision.js` draws it."""

from typing import Any, Final

from fdn.services.dashboard.details.queries import Parameters, SystemRequester, request_typed
from fdn.services.supervision.requests import ListChildren
from fdn.system_requests.typed import plain

__all__ = ("ACTIONS", "FEEDS")


async def supervision(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Each supervisor and child, by path."""
    listed = await request_typed(ask, ListChildren())
    children = {each.path: plain(each) | {"order": order} for order, each in enumerate(listed.children)}
    return {"children": children, "omitted": listed.omitted}


FEEDS: Final = {"supervision": supervision}
ACTIONS: Final[dict[str, Any]] = {}
