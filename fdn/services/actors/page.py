"""The dashboard's feed of actors. It shows no state, which needs a permission of its own."""

from typing import Any, Final

import msgspec

from fdn.services.actors.requests import ListActors
from fdn.services.dashboard.details.queries import Parameters, SystemAsk, ask_typed

__all__ = ("ACTIONS", "FEEDS")


async def actors(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The load of each node, and the first actors whose `CLASS/KEY` begins with `prefix`."""
    name, _, prefix = parameters.get("prefix", "").strip().partition("/")
    found = await ask_typed(ask, ListActors(name, prefix, active=parameters.get("only") == "active", limit=200))
    return {
        "actors": {
            f"{it.name}/{it.key}": _row(it, "name") | {"alarms": len(it.alarms), "load": round(it.load, 4)}
            for it in found.actors
        },
        "nodes": {node: {"active": it.active, "busy": round(it.busy, 4)} for node, it in found.nodes.items()},
        "truncated": found.truncated,
        "missing": found.missing,
    }


def _row(info: msgspec.Struct, without: str) -> dict[str, Any]:
    return {field: value for field, value in msgspec.structs.asdict(info).items() if field != without}


FEEDS: Final = {"actors": actors}
ACTIONS: Final[dict[str, Any]] = {}
