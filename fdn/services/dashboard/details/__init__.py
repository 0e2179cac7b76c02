"""The feeds behind the dashboard's detail pages, and the operator's actions. Each is made of system requests."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from fdn.services.dashboard.details import debugging, members, store
from fdn.services.dashboard.details.queries import Ask, Parameters

__all__ = ("ACTIONS", "FEEDS", "Ask")

FEEDS: Final[dict[str, Callable[[Ask, Parameters], Awaitable[dict[str, Any]]]]] = {
    "service": members.service,
    "node": members.node,
    "topology": members.topology,
    "channels": members.channels,
    "traces": debugging.traces,
    "trace": debugging.trace,
    "errors": debugging.errors,
    "stacks": debugging.stacks,
    "logs": debugging.logs,
    "consensus": store.consensus,
    "claims": store.claims,
    "keys": store.keys,
    "key": store.key,
}
ACTIONS: Final[dict[str, Callable[[Ask, Mapping[str, Any]], Awaitable[Any]]]] = {
    "kv.put": store.put,
    "kv.delete": store.delete,
}
