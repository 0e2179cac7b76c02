"""The feeds behind the dashboard's detail pages, and the operator's actions. Each is made of system requests."""

import functools
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from fdn.services.dashboard.details import alerts, config, debugging, members, store, streams
from fdn.services.dashboard.details.queries import Parameters, SystemAsk

__all__ = ("ACTIONS", "FEEDS", "SystemAsk")

FEEDS: Final[dict[str, Callable[[SystemAsk, Parameters], Awaitable[dict[str, Any]]]]] = {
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
    "config": config.config,
    "releases": config.releases,
    "drift": config.drift,
    "alerts": alerts.alerts,
    "streams": streams.streams,
    "stream": streams.stream,
    "letter": streams.letter,
}
ACTIONS: Final[dict[str, Callable[[SystemAsk, Mapping[str, Any]], Awaitable[Any]]]] = {
    "kv.put": store.put,
    "kv.delete": store.delete,
    "alerts.ack": alerts.acknowledge,
    "alerts.silence": alerts.silence,
    **{f"config.{verb}": functools.partial(config.change, verb) for verb in config.VERBS},
    **{f"dead.{verb}": functools.partial(streams.settle, verb) for verb in ("retry", "drop")},
}
