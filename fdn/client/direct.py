"""Direct calls: a client with `direct=True` bypasses its own node, and calls the only member that serves a name.

The client opens an ordinary second client, with the same key, to each such member. So the member checks permissions,
and routes the call like any other. An outdated routing table costs a hop, and never gives a wrong reply.

- A name with several instances goes through the client's node, which knows weights, zones and policies.
- No call waits for a lookup or a connection. Both run in the background, and calls use the client's node meanwhile.
- Casts use the client's node. After a cast, calls use that node too until one gets its reply, so that no call overtakes
  the cast.
- A direct call is retried through the client's node only if it has certainly not run.

The coroutines serve both clients. The threads of a blocking client share the tables under a lock, which is never held
during a wait.
"""

import collections
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from fdn.client.awaitables import resolved
from fdn.client.client_operations import ClientOperations, Steps
from fdn.client.codec import Meta
from fdn.client.core import Core
from fdn.client.next_node import usable_endpoint
from fdn.client.pending import Pending
from fdn.errors import Error, NotFound, Unreachable
from fdn.values.durations import Duration

__all__ = ("ClientAccess", "DirectCalls")

_T = TypeVar("_T")
_MEMBERS_MAX: Final = 8  # members with a direct connection
_LOOKUP_S: Final = 10.0  # the interval between two lookups, and between two dials of an unreachable member
_QUIET_S: Final = 2.0  # after this long without a reply, a member must reply to a ping before it gets a call
_IDLE_S: Final = 60.0  # after this long without a reply, the next lookup closes the member's connection
_NOT_RUN: Final = object()


class _PublicClient(Protocol):
    @property
    def node_id(self) -> str: ...
    def close(self) -> object: ...


class _StepRunner(Protocol):
    def __call__(self, steps: Steps[_T], /) -> Awaitable[_T]: ...


class ClientAccess(NamedTuple):
    """What direct calls may use of a client. `fdn.Client` and `fdn.sync.Client` each provide it.

    Attributes:
        blocks: Whether the client is the blocking one, whose coroutines never suspend.
        run: Runs an operation to its end.
        begin_call: Acts as `ClientOperations.begin_call`, with the checks and the lock that the client needs.
        wait_for_success: The asyncio client's fast wait for a begun call, which returns False after a failure. None on
            the blocking client.
        awaits_replies: Returns whether a sent call still waits for its reply.
        in_background: Runs a coroutine function in a task or on a thread.
        check_process: Raises if a forked child may not use the client.
    """

    client: _PublicClient
    core: Core
    operations: ClientOperations
    clock: Callable[[], float]
    blocks: bool
    run: _StepRunner
    begin_call: Callable[..., Pending | None]
    wait_for_success: Callable[[Pending], Awaitable[bool]] | None
    awaits_replies: Callable[[], bool]
    in_background: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
    check_process: Callable[[], None]


class _DirectConnection:
    """The direct connection to one member.

    Attributes:
        casts: By target and priority, the client's cast count before the last call that its own node has replied to. A
            direct call cannot overtake those casts.
        usable_until: The time until which the member counts as reachable.
        next_ping_at: The earliest time of the next ping.
    """

    def __init__(self, access: ClientAccess) -> None:
        self.access = access
        self.casts: dict[tuple[str, int], int] = {}
        self.usable_until = self.next_ping_at = 0.0
        self.is_closed = False

    async def call(self, *arguments: Any) -> Any:
        """Make one attempt, without dialling. Return `_NOT_RUN` if the client's node should take the call."""
        access = self.access
        if access.core.moves.node_drains:
            return _NOT_RUN
        pending = access.begin_call(*arguments)
        if pending is None:
            return _NOT_RUN
        try:
            if access.wait_for_success is None or not await access.wait_for_success(pending):
                await access.run(self._wait_for_reply(pending))
        except (Unreachable, NotFound) as error:
            # Only these refusals prove that a sent call has not run.
            is_refused = error.retryable and (error.facts.get("stopping") or error.facts.get("not_begun"))
            if pending.sent and not is_refused:
                raise
            return _NOT_RUN
        self.usable_until = access.clock() + _QUIET_S
        return pending.result()

    def _wait_for_reply(self, pending: Pending) -> Steps[None]:
        try:
            yield from self.access.operations.wait_for_reply(pending)
        finally:
            self.access.core.forget(pending)

    async def ping(self) -> None:
        """Connect if necessary, and mark the member as usable if it replies to a ping."""
        with contextlib.suppress(Error):
            if not self.is_closed:
                await self.access.run(self.access.operations.ping("data", None))
                self.usable_until = self.next_ping_at = self.access.clock() + _QUIET_S
        # another thread may have closed this connection just before the dial
        if self.is_closed and self.access.blocks:
            await self.close()

    async def close(self) -> None:
        self.is_closed = True
        await resolved(self.access.client.close())


class DirectCalls:
    """The direct connections of one client.

    Args:
        connect_to: Creates the client of a direct connection, given a member's address.
    """

    def __init__(self, access: ClientAccess, connect_to: Callable[[str], ClientAccess]) -> None:
        self._access = access
        self._connect_to = connect_to
        self._lock = threading.RLock()  # a signal handler may close the client
        # by target, the id and address of the only member that serves it
        self._servers: dict[str, tuple[str, str]] = {}
        self._connections: dict[tuple[str, str], _DirectConnection] = {}
        self._next_lookup_at = 0.0

    async def call(
        self, target: Any, payload: Any, timeout: Duration | None, headers: Any, send_options: Mapping[int, Any]
    ) -> Any:
        """Make a call without retries, directly if possible, or else through the client's node. Return the body."""
        access = self._access
        access.check_process()
        now, casts = access.clock(), access.core.casts
        timeout_s = access.operations.timeout_of(timeout)
        connection = self._connection_for(target, now) if isinstance(target, str) else None
        # a reply confirms only the earlier casts with the same target and priority
        ordering_key = target, send_options.get(Meta.PRIORITY, 0)
        if connection is not None and connection.casts.get(ordering_key, 0) == casts and now < connection.usable_until:
            result = await connection.call(target, payload, timeout_s, headers, "data", send_options)
            if result is not _NOT_RUN:
                return result
            # The client's node gets the remaining time, but at least a millisecond.
            timeout_s = max(timeout_s - (access.clock() - now), min(timeout_s, 0.001))
        result = await access.run(
            access.operations.call_encoded(
                target,
                payload,
                timeout=timeout_s,
                headers=headers,
                retry=None,
                channel="data",
                send_options=send_options,
            )
        )
        if connection is not None:
            connection.casts[ordering_key] = casts
        return result

    async def close(self) -> None:
        """Close all direct connections. A later call starts a new lookup."""
        self._servers = {}
        self._next_lookup_at = 0.0
        await self._close_where(lambda _: True)

    def _connection_for(self, target: str, now: float) -> _DirectConnection | None:
        """Return the connection for a target, and start the background work that is due."""
        access = self._access
        with self._lock:
            if now >= self._next_lookup_at:
                self._next_lookup_at = now + _LOOKUP_S
                access.in_background(self._look_up)
            server = self._servers.get(target)
            if server is None or server[0] == access.client.node_id:
                return None
            if server not in self._connections and len(self._connections) < _MEMBERS_MAX:
                self._connections[server] = _DirectConnection(self._connect_to(server[1]))
            connection = self._connections.get(server)
            if connection is not None and now >= connection.usable_until and now >= connection.next_ping_at:
                connection.next_ping_at = now + _LOOKUP_S
                access.in_background(connection.ping)
            return connection

    async def _look_up(self) -> None:
        """Refresh the routing table, and close the idle connections."""
        access = self._access
        with contextlib.suppress(Error):  # the calls report a lost node, and the core logs a denial
            services = await access.run(access.operations.request_if_open("fdn.node.services", None, None))
            members = await access.run(access.operations.request_if_open("fdn.node.members", None, None))
            self._servers = _only_servers(services, members)
        idle_at = access.clock() - _IDLE_S
        await self._close_where(
            lambda it: max(it.usable_until, it.next_ping_at) < idle_at and not it.access.awaits_replies()
        )

    async def _close_where(self, is_due: Callable[[_DirectConnection], bool]) -> None:
        with self._lock:
            due = [self._connections.pop(server) for server, it in list(self._connections.items()) if is_due(it)]
        async with contextlib.AsyncExitStack() as stack:  # closes the remaining connections after a cancellation too
            for connection in due:
                stack.push_async_callback(connection.close)


def _only_servers(services: list[Any], members: list[Any]) -> dict[str, tuple[str, str]]:
    """Return the id and address of the member for each target that has only one, such as `service.method@node`."""
    addresses = {it["node"]: address for it in members if (address := usable_endpoint(it))}
    instances = collections.Counter(it["service"] for it in services)
    servers = {}
    for row in services:
        # In a service's row, `id` is the node's id and `node` is its name. In a member's row, `node` is the id.
        name, node = row["service"], row["id"]
        # A call to a client goes through the caller's node, which takes it along if the member between them stops.
        if node not in addresses or row.get("client"):
            continue
        for target in [f"{name}.{method}" for method in row["methods"]] or [name]:
            servers[f"{target}@{node}"] = servers[f"{target}@{row['node']}"] = node, addresses[node]
            if instances[name] == 1:
                servers[target] = node, addresses[node]
    return servers
