"""The dashboard's feeds and actions of actors. Only one actor's feed shows state, and needs permission to read it."""

import asyncio
import json
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import NotFound
from fdn.services.actors.requests import ActorInfo, ListActors, MoveActor, ShowActor, StopActor
from fdn.services.dashboard.details.queries import Parameters, SystemRequester, request_typed

__all__ = ("ACTIONS", "FEEDS")

_FOUND_MAX: Final = 10
_CLASSES_MAX: Final = 20  # in which a search looks for a bare key
_STATE_CHARACTERS_MAX: Final = 100_000


async def actors(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The load of each node, and the first actors whose `CLASS/KEY` begins with `prefix`."""
    name, _, prefix = parameters.get("prefix", "").strip().partition("/")
    found = await request_typed(ask, ListActors(name, prefix, active=parameters.get("only") == "active", limit=200))
    return {
        "actors": {
            f"{it.name}/{it.key}": _row(it, "name") | {"alarms": len(it.alarms), "load": round(it.load, 4)}
            for it in found.actors
        },
        "nodes": {node: {"active": it.active, "busy": round(it.busy, 4)} for node, it in found.nodes.items()},
        "truncated": found.truncated,
        "missing": found.missing,
    }


async def actor(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The actor whose `CLASS/KEY` is `name`, with its saved state as text. The request does not start the actor."""
    name, _, key = parameters["name"].partition("/")
    info = await request_typed(ask, ShowActor(name, key))
    state = "" if info.state is None else _text(info.state)
    return _row(info, "name") | {
        "state": state[:_STATE_CHARACTERS_MAX],
        "is_cut": len(state) > _STATE_CHARACTERS_MAX,
        "undeclared": _text(info.undeclared)[:_STATE_CHARACTERS_MAX] if info.undeclared else "",
    }


async def actor_search(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The first actors whose `CLASS/KEY` begins with `text`, or whose key does, in any running class."""
    text = parameters["text"]
    classes = sorted({it["service"] for it in await ask("fdn.node.services") if "actor" in it["capabilities"]})
    wanted = [(name, text) for name in classes[:_CLASSES_MAX]]
    name, slash, prefix = text.partition("/")
    if name and slash:
        wanted.insert(0, (name, prefix))

    async def listed(name: str, prefix: str) -> list[ActorInfo]:
        try:
            return (await request_typed(ask, ListActors(name, prefix, limit=_FOUND_MAX))).actors
        except NotFound:
            return []

    found = [it for each in await asyncio.gather(*(listed(*it) for it in wanted)) for it in each]
    found.sort(key=lambda it: it.key != text)
    return {"found": [f"{it.name}/{it.key}" for it in found[:_FOUND_MAX]]}


async def stop(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Remove the actor whose `CLASS/KEY` is `name` from memory."""
    name, _, key = fields["name"].partition("/")
    await request_typed(send_request, StopActor(name, key))


async def move(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Move the actor whose `CLASS/KEY` is `name` to `node`."""
    name, _, key = fields["name"].partition("/")
    await request_typed(send_request, MoveActor(name, key, fields["node"].strip()))


def _text(value: Any) -> str:
    """Format a value as JSON, or with `repr` if JSON cannot hold its keys."""
    try:
        return json.dumps(value, ensure_ascii=False, indent=2, default=str)
    except TypeError:
        return repr(value)


def _row(info: msgspec.Struct, without: str) -> dict[str, Any]:
    return {field: value for field, value in msgspec.structs.asdict(info).items() if field != without}


FEEDS: Final = {"actors": actors, "actor": actor, "actor_search": actor_search}
ACTIONS: Final = {"actor.stop": stop, "actor.move": move}
