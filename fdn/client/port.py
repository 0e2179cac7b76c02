"""The client's `Port`, through which handles such as `client.kv` send system requests to the connected node.

The client imports this module when it creates its first handle.
"""

import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from fdn.client.awaitables import resolved
from fdn.client.client_operations import Steps, node_timeout_s
from fdn.client.connection import Phase
from fdn.client.known_cluster import KnownCluster
from fdn.errors import Error, NotFound, Unreachable, is_outage
from fdn.system_requests.port import Port
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.client.client_methods import CoordinationDriver

__all__ = ("ClientPort",)

_T = TypeVar("_T")


class ClientPort(Port):
    """The port of both clients. On the blocking client, its coroutines never suspend."""

    def __init__(self, client: "CoordinationDriver[Any]") -> None:
        super().__init__()
        self.client = client
        self.blocks = client._BLOCKS
        self.reconnects = client._core.reconnects

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        reply = self.client.call(name, payload, timeout=timeout_s, channel="coordination")
        return reply if self.blocks else await reply

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        client: Any = self.client  # both clients take `returns`
        await self._confirm_store(timeout_s)
        reply = await resolved(client.call(target, payload, returns=returns, timeout=timeout_s))
        await self._confirm_store(timeout_s)  # the call may have waited for another node
        return reply

    async def may_note(self, timeout: Duration | None = None) -> bool:
        return (await self._known_cluster(timeout)).takes_notes

    async def own_headers(self, headers: dict[str, str]) -> dict[str, str]:
        from fdn.scopes.context import get_scope  # loaded already, because the code has headers

        if (scope := get_scope()) is None or scope.source in (None, self.client._cluster):
            return headers
        return dict((await self._known_cluster(None)).headers_in(scope) or {})

    async def _known_cluster(self, timeout: Duration | None) -> KnownCluster:
        """Connect if necessary, and return what the client then knows of its cluster."""
        core, operations = self.client._core, self.client._operations
        if core.connection.phase is not Phase.READY:
            connecting = operations.wait_sendable("coordination", operations.deadline_at(timeout))
            await resolved(self.client._run_steps(connecting))
        return core.connection.known_cluster

    async def _confirm_store(self, timeout_s: float | None) -> None:
        """Raise if a new cluster has replaced the client's. A node cannot tell a call of an actor from other calls."""
        connection = self.client._core.connection
        known = connection.known_cluster
        if known.store and not (known.is_store_confirmed and connection.phase is Phase.READY):
            with contextlib.suppress(NotFound):  # from a node of 0.6.0
                await self.send("fdn.node.store", None, timeout_s)
            known.is_store_confirmed = True

    async def sleep(self, seconds: float) -> None:
        await resolved(self.client._run_steps(self.client._operations.sleep(seconds)))

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the background: as a task, or on a thread of the blocking client."""
        self.client._in_background(work)

    def finish(self, steps: Steps[_T]) -> Awaitable[_T]:
        """Run an operation whose last step is the wait for a reply or a signal, so that nothing is left to send."""
        client: Any = self.client
        return self.client._await_steps(steps) if self.blocks else client._run_steps(steps, ends_quietly=True)

    def run_locked(self, function: Callable[[], _T]) -> _T:
        """Call a function that neither waits nor sends. A blocking client holds its lock meanwhile."""
        if not self.blocks:
            return function()

        def steps() -> Steps[_T]:
            yield from ()  # this makes the function a generator, which never waits
            return function()

        result: _T = self.client._run_steps(steps())
        return result

    def declare_retried(self, name: str) -> None:
        self.client._core.failover.retried_targets.add(name)

    def expect_request(self) -> None:
        client: Any = self.client
        # An asyncio client without a loop ignores `close`. The request itself reports a wrong loop or process.
        with contextlib.suppress(Error):
            client._bind()

    def may_recover(self, error: Error) -> bool:
        return is_outage(error) and (self.reconnects or not isinstance(error, Unreachable))

    def is_closed(self) -> bool:
        return self.client._operations.closed

    def wall(self) -> float:
        return self.client._wall()

    def steady(self) -> float:
        return self.client._clock()

    @property
    def timeout_s(self) -> float:
        return self.client.timeout

    def node_timeout_s(self, timeout_s: float | None = None) -> float:
        return node_timeout_s(super().node_timeout_s(timeout_s))
