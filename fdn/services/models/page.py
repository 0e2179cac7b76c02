"""The dashboard's feed of models. `static/models.js` draws it."""

from typing import Any, Final

from fdn.port import plain
from fdn.services.dashboard.details.queries import Parameters, SystemAsk, ask_typed
from fdn.services.models.requests import ListModels

__all__ = ("ACTIONS", "FEEDS")


async def models(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """Return each version of each model, with its replicas."""
    answer = plain(await ask_typed(ask, ListModels()))
    return {"models": {f"{it['name']}/{it['version']}": it for it in answer["models"]}, "missing": answer["missing"]}


FEEDS: Final = {"models": models}
ACTIONS: Final[dict[str, Any]] = {}
