"""`call_all` on a node: one call to each instance of a target, for the node's own program or for a client."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn, TypeAlias

from fdn.assembly.kernel import Kernel
from fdn.errors import BadRequest, Error, NotFound
from fdn.handlers.dispatch import no_longer_served
from fdn.registry.instance import Instance
from fdn.registry.match_expressions import parse_match
from fdn.runtime.membership.view import NodeState
from fdn.scopes.background import cancel_all, start_task
from fdn.scopes.context import current_scope

__all__ = ("FanOut",)

_TIMEOUT_S_MIN: Final = 1e-6  # a call with a past deadline raises its own error
Call: TypeAlias = Callable[[str, float], Awaitable[Any]]  # takes `TARGET@ID` and the timeout, and returns the reply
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
        self._called: set[str] = set()  # the ids of the instances with an open or reported call
        self._refused: set[tuple[str, str]] = set()  # the node and the client of each call that a stop has refused
        self._refusal: Error | None = None

    async def run(self) -> None:
        """Call all instances, and return when each is reported.

        Raises:
            NotFound: The cluster has no matching instance.
            Unreachable: All instances stop.
            BadRequest: The target names an instance, or the match is invalid.
        """
        if "@" in self._target:
            raise BadRequest(
                f"call_all of {self._target!r} names an instance", hint="omit the part from @, or use call"
            )
        if not self._instances():
            self._raise_not_found()
        try:
            self._call_new()
            for task in self._tasks:  # the list grows meanwhile
                await task
        finally:
            await cancel_all(*self._tasks)
        if not self._called and self._refusal is not None:
            raise self._refusal

    def _instances(self) -> list[Instance]:
        found = [it for it in self._kernel.directory.index.serving(self._target) if it.beyond is None]
        found = [it for it in found if not self._is_leaving(it)]
        return parse_match(self._match).select(found) if self._match else found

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

    def _call_new(self) -> None:
        for it in self._instances():
            if it.id not in self._called and (it.node, it.client) not in self._refused:
                self._called.add(it.id)
                self._tasks.append(start_task(self._call_one(it), self._kernel.loop, name="fdn-call-all"))

    async def _call_one(self, instance: Instance) -> None:
        """Report an instance's reply or error. After a refusal by a stop, look again: a client may have moved."""
        try:
            if self._is_leaving(instance):  # its stop would no longer wait for this call
                raise no_longer_served(f"node {instance.node_name} stops, and does not serve {self._target!r} any more")
            result = await self._call(f"{self._target}@{instance.id}", self._left_s())
        except Error as error:
            if self._has_stopped(instance, error):
                self._called.discard(instance.id)
                self._refused.add((instance.node, instance.client))
                self._refusal = error
                self._call_new()
                return
            result = error
        await self._report(instance.client or instance.node_name, result)

    def _has_stopped(self, instance: Instance, error: Error) -> bool:
        """Return whether a call has certainly not begun, because its instance has stopped in order."""
        is_withdrawn = bool(error.facts.get("unserved") and error.facts.get("not_begun"))
        is_withdrawn |= (
            bool(instance.client) and isinstance(error, NotFound) and not error.node
        )  # it has left the table
        return is_withdrawn or (error.retryable and self._is_leaving(instance))

    def _left_s(self) -> float:
        return max(self._ends_at - self._kernel.loop.time(), _TIMEOUT_S_MIN)
