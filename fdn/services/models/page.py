"""The dashboard's feed of models. `static/models.js` draws it."""

from typing import Any, Final

from fdn.services.dashboard.details.queries import Parameters, SystemRequester, request_typed
from fdn.services.models.requests import ListModels
from fdn.system_requests.typed import plain

__all__ = ("ACTIONS", "FEEDS")


async def models(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return each version of each model, with its replicas."""
    reply = plain(await request_typed(send_request, ListModels()))
    return {"models": {f"{it['name']}/{it['version']}": it for it in reply["models"]}, "missing": reply["missing"]}


FEEDS: Final = {"models": models}
ACTIONS: Final[dict[str, Any]] = {}
