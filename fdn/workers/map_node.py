"""`MapNode`: what `node.map` and `node.executor` use of their node. `fdn.Node` itself is in a higher layer."""

import asyncio
from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from fdn.keys.permissions import Permissions
from fdn.runtime.membership.identity import NodeIdentity
from fdn.runtime.membership.view import Member
from fdn.settings import Settings

if TYPE_CHECKING:
    from fdn.registry.routing_table import RegistryDirectory
    from fdn.workers.pool_registry import PoolRegistry

__all__ = ("MapNode",)


class _Access(Protocol):
    permissions: Permissions


class MapNode(Protocol):
    """The node from which chunks of work go to the members that have their function."""

    settings: Settings
    _loop: asyncio.AbstractEventLoop
    _thread: int  # the id of the thread that runs `_loop`
    _state: str
    _identity: NodeIdentity | None
    _directory: "RegistryDirectory"

    @property
    def _pools(self) -> "PoolRegistry": ...

    @property
    def _access(self) -> _Access | None:
        """The node's keys and their rules; None without keys."""

    def call(
        self, target: str, payload: Any, /, *, returns: Any = ..., timeout: float = ..., retry: int = ...
    ) -> Awaitable[Any]: ...

    def reachable(self) -> Sequence[Member]: ...

    def _check_running(self) -> None: ...

    def _track_task(self, task: asyncio.Task[Any]) -> None:
        """Keep a reference to a background task, and cancel it when the node stops."""
