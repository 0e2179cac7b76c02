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
import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.client.addresses import usable_endpoint
from fdn.client.codec import Meta
from fdn.client.pending import Pending
from fdn.client.verbs import Steps, resolved
from fdn.errors import Error, NotFound, Unreachable
from fdn.values.durations import Duration

__all__ = ("DirectCalls",)

_MEMBERS_MAX: Final = 8  # members with a direct connection
_LOOKUP_S: Final = 10.0  # the interval between two lookups, and between two dials of an unreachable member
_QUIET_S: Final = 2.0  # after this long without a reply, a member must reply to a ping before it gets a call
_IDLE_S: Final = 60.0  # after this long without a reply, the next lookup closes the member's connection
_NOT_RUN: Final = object()


class _Shortcut:
    """The direct connection to one member.

    Attributes:
        casts: By target and priority, the client's cast count before the last call that its own node has replied to. A
            direct call cannot overtake those casts.
        usable_until: The time until which the member counts as reachable.
        pings_at: The earliest time of the next ping.
    """

    def __init__(self, client: Any) -> None:
        self.client = client
        self.casts: dict[tuple[str, int], int] = {}
        self.usable_until = self.pings_at = 0.0
        self.is_closed = False

    async def call(self, *arguments: Any) -> Any:
        """Make one attempt, without dialling. Return `_NOT_RUN` if the client's node should take the call."""
        client = self.client
        if client._core.node_drains:
            return _NOT_RUN
        if client._BLOCKS:
            pending = client._now(client._verbs.begin_call, *arguments)
        else:
            if client._checked_on != threading.get_ident():
                client._bind()
            pending = client._verbs.begin_call(*arguments)
        if pending is None:
            return _NOT_RUN
        try:
            if client._BLOCKS or not await client._succeeds(pending):
                await client._finish(self._answer(pending))
        except (Unreachable, NotFound) as error:
            is_refused = error.retryable and (error.facts.get("stopping") or error.facts.get("not_begun"))
            if pending.sent and not is_refused:
                raise
            return _NOT_RUN
        self.usable_until = client._clock() + _QUIET_S
        return pending.result()

    def _answer(self, pending: Pending) -> Steps[None]:
        try:
            yield from self.client._verbs.answer(pending)
        finally:
            self.client._core.forget(pending)

    async def ping(self) -> None:
        """Connect if necessary, and mark the member as usable if it replies to a ping."""
        with contextlib.suppress(Error):
            if not self.is_closed:
                await self.client._finish(self.client._verbs.ping("data", None))
                self.usable_until = self.pings_at = self.client._clock() + _QUIET_S
        # another thread may have closed this connection just before the dial
        if self.is_closed and self.client._BLOCKS:
            await self.close()

    async def close(self) -> None:
        self.is_closed = True
        await resolved(self.client.close())


class DirectCalls:
    """The direct connections of the client `home`. `make` creates the client for each connection."""

    def __init__(self, home: Any, make: Callable[..., Any]) -> None:
        self._home = home
        self._make = functools.partial(
            make, cluster=home.cluster, reconnect=False, key_file=home.key_file, strict=False
        )
        self._lock = threading.Lock()
        # by target, the id and address of the only member that serves it
        self._servers: dict[str, tuple[str, str]] = {}
        self._shortcuts: dict[tuple[str, str], _Shortcut] = {}
        self._looks_up_at = 0.0

    async def call(
        self, target: Any, payload: Any, timeout: Duration | None, headers: Any, wishes: Mapping[int, Any]
    ) -> Any:
        """Make a call without retries: directly if possible, and otherwise through the client's node."""
        home = self._home
        home._check_process()
        now, casts = home._clock(), home._core.casts
        timeout_s = home._verbs._timeout(timeout)
        shortcut = self._shortcut_to(target, now) if isinstance(target, str) else None
        # a reply confirms only the earlier casts with the same target and priority
        order = target, wishes.get(Meta.PRIORITY, 0)
        if shortcut is not None and shortcut.casts.get(order, 0) == casts and now < shortcut.usable_until:
            result = await shortcut.call(target, payload, timeout_s, headers, "data", wishes)
            if result is not _NOT_RUN:
                return result
            timeout_s = max(timeout_s - (home._clock() - now), min(timeout_s, 0.001))
        result = await home._finish(
            home._verbs.call(
                target, payload, timeout=timeout_s, headers=headers, retry=None, channel="data", wishes=wishes
            )
        )
        if shortcut is not None:
            shortcut.casts[order] = casts
        return result

    async def close(self) -> None:
        """Close all direct connections. A later call starts a new lookup."""
        self._servers = {}
        self._looks_up_at = 0.0
        await self._close_where(lambda _: True)

    def _shortcut_to(self, target: str, now: float) -> _Shortcut | None:
        """Return the connection for a target, and start the background work that is due."""
        home = self._home
        with self._lock:
            if now >= self._looks_up_at:
                self._looks_up_at = now + _LOOKUP_S
                home._in_background(self._look_up)
            server = self._servers.get(target)
            if server is None or server[0] == home.node_id:
                return None
            if server not in self._shortcuts and len(self._shortcuts) < _MEMBERS_MAX:
                self._shortcuts[server] = _Shortcut(self._make(server[1], warnings_off=home._warnings_off))
            shortcut = self._shortcuts.get(server)
            if shortcut is not None and now >= shortcut.usable_until and now >= shortcut.pings_at:
                shortcut.pings_at = now + _LOOKUP_S
                home._in_background(shortcut.ping)
            return shortcut

    async def _look_up(self) -> None:
        """Refresh the routing table, and close the idle connections."""
        home = self._home
        with contextlib.suppress(Error):  # the calls report a lost node, and the core logs a denial
            services = await home._finish(home._verbs.ask_if_open("fdn.node.services", None, None))
            members = await home._finish(home._verbs.ask_if_open("fdn.node.members", None, None))
            self._servers = _only_servers(services, members)
        idle_at = home._clock() - _IDLE_S
        await self._close_where(
            lambda it: (
                max(it.usable_until, it.pings_at) < idle_at and not it.client._now(it.client._core.awaits_answers)
            )
        )

    async def _close_where(self, is_due: Callable[[_Shortcut], bool]) -> None:
        with self._lock:
            due = [self._shortcuts.pop(server) for server, it in list(self._shortcuts.items()) if is_due(it)]
        async with contextlib.AsyncExitStack() as stack:  # closes the remaining connections after a cancellation too
            for shortcut in due:
                stack.push_async_callback(shortcut.close)


def _only_servers(services: list[Any], members: list[Any]) -> dict[str, tuple[str, str]]:
    """Return the id and address of the member for each target that has only one, such as `service.method@node`."""
    addresses = {it["node"]: address for it in members if (address := usable_endpoint(it))}
    instances = collections.Counter(it["service"] for it in services)
    servers = {}
    for row in services:
        name, node = row["service"], row["id"]
        if node not in addresses:
            continue
        for target in [f"{name}.{method}" for method in row["methods"]] or [name]:
            servers[f"{target}@{node}"] = servers[f"{target}@{row['node']}"] = node, addresses[node]
            if instances[name] == 1:
                servers[target] = node, addresses[node]
    return servers
