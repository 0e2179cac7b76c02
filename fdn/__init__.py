"""Nodes that find each other, call each other and survive a dead machine: one library, no server to operate.

The names below are the public API. Each is imported when first used, so that the command line and the thin client
start without the node.
"""

import importlib
import sys
from typing import TYPE_CHECKING, Final

from fdn._moved import AliasFinder

if TYPE_CHECKING:
    from fdn import sync as sync
    from fdn import testing as testing
    from fdn.app import App
    from fdn.calls.retry import Retry
    from fdn.calls.streams import Stream
    from fdn.client.client import Client
    from fdn.context import Context, deadline, headers
    from fdn.errors import (
        BadRequest,
        Cancelled,
        ConfigError,
        Conflict,
        Corrupt,
        DeadlineExceeded,
        Denied,
        Error,
        NoQuorum,
        NotFound,
        NotLeader,
        Overloaded,
        RemoteError,
        Unreachable,
        VersionMismatch,
    )
    from fdn.events.queue import Gap
    from fdn.events.subscriptions import Event, Subscription
    from fdn.handlers.services import idempotent
    from fdn.messages.blob import Blob
    from fdn.messages.interceptors import Incoming, Interceptor, Outgoing
    from fdn.messages.observers import Observer
    from fdn.node import Node
    from fdn.runtime.ask_all import ClusterAnswers, MissingAnswer
    from fdn.services.registry.check import Check
    from fdn.services.registry.instance import Health, Instance
    from fdn.settings.node import Settings
    from fdn.settings.policy import Policy
    from fdn.tracing import Span, carry, current_span, trace

__all__ = (
    "App",
    "BadRequest",
    "Blob",
    "Cancelled",
    "Check",
    "Client",
    "ClusterAnswers",
    "ConfigError",
    "Conflict",
    "Context",
    "Corrupt",
    "DeadlineExceeded",
    "Denied",
    "Error",
    "Event",
    "Gap",
    "Health",
    "Incoming",
    "Instance",
    "Interceptor",
    "MissingAnswer",
    "NoQuorum",
    "Node",
    "NotFound",
    "NotLeader",
    "Observer",
    "Outgoing",
    "Overloaded",
    "Policy",
    "RemoteError",
    "Retry",
    "Settings",
    "Span",
    "Stream",
    "Subscription",
    "Unreachable",
    "VersionMismatch",
    "carry",
    "current_span",
    "deadline",
    "headers",
    "idempotent",
    "trace",
)

# Read by the build too (setup.cfg), so it stays a plain string.
__version__ = "0.1.0"

_HOMES: Final = {
    "App": "fdn.app",
    "Blob": "fdn.messages.blob",
    "Check": "fdn.services.registry.check",
    "Client": "fdn.client.client",
    "ClusterAnswers": "fdn.runtime.ask_all",
    "Context": "fdn.context",
    "Event": "fdn.events.subscriptions",
    "Gap": "fdn.events.queue",
    "Health": "fdn.services.registry.instance",
    "Instance": "fdn.services.registry.instance",
    "Incoming": "fdn.messages.interceptors",
    "Interceptor": "fdn.messages.interceptors",
    "MissingAnswer": "fdn.runtime.ask_all",
    "Node": "fdn.node",
    "Observer": "fdn.messages.observers",
    "Outgoing": "fdn.messages.interceptors",
    "Policy": "fdn.settings.policy",
    "Retry": "fdn.calls.retry",
    "Settings": "fdn.settings.node",
    "Stream": "fdn.calls.streams",
    "Subscription": "fdn.events.subscriptions",
    "Span": "fdn.tracing",
    "carry": "fdn.tracing",
    "current_span": "fdn.tracing",
    "trace": "fdn.tracing",
    "deadline": "fdn.context",
    "headers": "fdn.context",
    "idempotent": "fdn.handlers.services",
}

_SUBPACKAGES: Final = ("sync", "testing")

sys.meta_path.append(AliasFinder())


def __getattr__(name: str) -> object:
    if name in _SUBPACKAGES:
        return importlib.import_module(f"fdn.{name}")  # which makes it a plain attribute
    if name not in __all__:
        raise AttributeError(f"module 'fdn' has no attribute {name!r}; its public names: {', '.join(__all__)}")
    value = getattr(importlib.import_module(_HOMES.get(name, "fdn.errors")), name)
    globals()[name] = value  # the next look-up is a plain one
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
