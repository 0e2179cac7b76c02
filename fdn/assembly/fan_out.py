"""`call_all` on a node: one call to each instance of a target, for the node's own program or for a client.

A class is always served by its node. A function may be served by several clients of the node, which the registry does
not list. So the caller first requests their ids with `fdn.node.clients`, and names one in each call's header.
Wire format: spec 0001, section 4.7.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NoReturn, TypeAlias

from fdn.assembly.kernel import Kernel
from fdn.errors import BadRequest, DeadlineExceeded, Error, NotFound
from fdn.handlers.dispatch import no_longer_served
from fdn.messages.preferred_client import NAMED_CLIENT
from fdn.registry.instance import Instance
from fdn.registry.match_expressions import parse_match
from fdn.runtime.membership.view import NodeState
from fdn.scopes.background import cancel_all, start_task
from fdn.scopes.context import current_scope, headers

__all__ = ("FanOut",)

_TIMEOUT_S_MIN: Final = 1e-6  # a call with a past deadline raises its own error
Call: TypeAlias = Callable[[str, float], Awaitable[Any]]  # takes `TARGET@NODE` and the timeout, and returns the reply
Report: TypeAlias = Callable[[str, Any], Awaitable[None]]  # takes an instance's name, and its reply or error


class FanOut:
    """One `call_all`. It reports each instance once, unless that has stopped in order before its call began."""

    def __init__(
        self, kernel: Kernel, target: str, match: str | None, timeout_s: float, call: Call, report: Report
    ) -> None:
        self._kernel = kernel
        self._target = target
        self._match = match
        self._call = call
        self._report = report
        self._ends_at = kernel.loop.time() + timeout_s
        if (scope := current_scope()) is not None and scope.deadline_at:
            self._ends_at = min(self._ends_at, scope.deadline_at)
        self._tasks: list[asyncio.Task[None]] = []
        self._called: set[str] = set()  # the ids of the nodes and clients with an open or reported call
        self._refused: set[tuple[str, str]] = set()  # the node and the client of each call that a stop has refused
        self._refusal: Error | None = None

    async def run(self) -> None:
        """Call all instances, and return when each is reported.

        Raises:
            NotFound: The cluster has no matching instance.
            Unreachable: All instances stop.
            BadRequest: The target names a node, or the match is invalid.
        """
        if "@" in self._target:
            raise BadRequest(f"call_all of {self._target!r} names a node", hint="omit @NODE, or use call")
        if not self._instances():
            self._raise_not_found()
        try:
            self._call_nodes()
            for task in self._tasks:  # the list grows meanwhile
                await task
        finally:
            await cancel_all(*self._tasks)
        if not self._called and self._refusal is not None:
            raise self._refusal

    def _instances(self) -> list[Instance]:
        found = [it for it in self._kernel.directory.index.serving(self._target) if it.beyond is None]
        found = [it for it in found if not self._is_leaving(it)]
        return list(filter(parse_match(self._match).test, found)) if self._match else found

    def _is_leaving(self, instance: Instance) -> bool:
        """Return whether an instance's node drains or has left. Only a client that has yet to move still counts."""
        member = self._kernel.view().members.get(instance.node)
        if member is None or member.status == "left":
            return member is not None
        return member.state is NodeState.DRAINING and not self._kernel.directory.is_last_resort(instance)

    def _raise_not_found(self) -> NoReturn:
        directory = self._kernel.directory
        if self._match:
            directory.route_matching(self._target, self._match)
        else:
            directory.route(self._target)
        raise NotFound(f"only another cluster offers {self._target!r}", hint="call_all stays within one cluster")

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(start_task(work, self._kernel.loop, name="fdn-call-all"))

    def _call_nodes(self) -> None:
        for instance in self._instances():
            if instance.node not in self._called:
                self._start(self._call_node(instance))

    async def _call_node(self, instance: Instance) -> None:
        """Start the call of a node's own instance, or those of the node's serving clients."""
        try:
            clients = await self._clients_of(instance)
        except Error as error:
            error.retryable = True  # no handler has run
            if instance.node not in self._called:
                self._called.add(instance.node)
                await self._settle(instance, "", error)
            return
        for client in clients or [""]:
            if (client or instance.node) not in self._called and (instance.node, client) not in self._refused:
                self._called.add(client or instance.node)
                self._start(self._call_one(instance, client))

    async def _clients_of(self, instance: Instance) -> list[str]:
        kernel = self._kernel
        if instance.methods or instance.node not in kernel.view().members:
            return []
        try:
            return await kernel.client_lists.get().fetch(instance.node, self._target, self._match or "", self._left_s())
        except TimeoutError:
            raise DeadlineExceeded(
                f"node {instance.node_name} has not listed its instances of {self._target} in time",
                hint="nothing was sent to them; the node may be blocked or cut off: see `fdn members`",
                node=instance.node,
            ) from None

    async def _call_one(self, instance: Instance, client: str) -> None:
        try:
            if self._is_leaving(instance):  # its stop would no longer wait for this call
                raise no_longer_served(f"node {instance.node_name} stops, and does not serve {self._target!r} any more")
            with headers({NAMED_CLIENT: client} if client else {}):
                result = await self._call(f"{self._target}@{instance.node}", self._left_s())
        except Error as error:
            await self._settle(instance, client, error)
        else:
            await self._report(client or instance.node_name, result)

    async def _settle(self, instance: Instance, client: str, error: Error) -> None:
        """Report an error. After a refusal by a stop, look again instead, because a client may have moved."""
        if not self._has_stopped(instance, error):
            await self._report(client or instance.node_name, error)
            return
        self._called.discard(client or instance.node)
        self._refusal = error
        if (instance.node, client) not in self._refused:
            self._refused.add((instance.node, client))
            if not instance.methods:
                self._call_nodes()

    def _has_stopped(self, instance: Instance, error: Error) -> bool:
        """Return whether a call has certainly not begun, because its instance has stopped in order."""
        is_withdrawn = bool(error.facts.get("unserved") and error.facts.get("not_begun"))
        return is_withdrawn or (error.retryable and self._is_leaving(instance))

    def _left_s(self) -> float:
        return max(self._ends_at - self._kernel.loop.time(), _TIMEOUT_S_MIN)
