"""Confirmation that members have this node's offers record: both sides of the request `fdn.node.knows`.

A node gossips its record to all members. A node that needs confirmation sends the request to each live member. The
member replies once it holds that version of the record *and* its user's loop has applied it. From then on, an event
that is published there reaches this node. A member whose loop is stuck does not confirm.

The request `fdn.node.flushed` goes further: the member also confirms that this node has read the messages that the
member has routed to it so far. After a receiver has left the record, no message for it arrives later.

In a large cluster with few links, a request to every member would dial them all, so only the neighbours get it. The
record has then left on every link of this node, and reaches the other members some hops later.

All code runs on the control plane's loop.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from fdn.errors import BadRequest, DeadlineExceeded, Error, Overloaded, Unreachable
from fdn.runtime.membership.view import View
from fdn.scopes.background import start_task

if TYPE_CHECKING:
    from fdn.runtime.control.control_plane import ControlPlane

__all__ = ("FLUSHED", "KNOWS", "Receivers", "RecordAcks")

KNOWS: Final = "fdn.node.knows"
FLUSHED: Final = "fdn.node.flushed"
# The names of services, or the patterns of subscriptions. None stands for all of them.
Receivers: TypeAlias = Collection[str] | None
_REQUEST_TIMEOUT_S: Final = 0.5  # the timeout of one request
_WAITING_MAX: Final = 128  # requesters that wait here at once
_TIMEOUT_MS_MAX: Final = 10_000


class RecordAcks:
    """Requests confirmation of this node's record from members, and replies to their requests.

    Args:
        control: The control plane, on whose loop this object runs.
        caught_up: Returns when the user's loop has applied all membership views that it was handed before.
        flush_to: Returns when a node has read this node's messages for some services and patterns.
    """

    def __init__(
        self,
        control: "ControlPlane",
        loop: asyncio.AbstractEventLoop,
        caught_up: Callable[[], Awaitable[None]],
        flush_to: Callable[[str, Receivers, Receivers], Awaitable[None]],
    ) -> None:
        self._control = control
        self._loop = loop
        self._caught_up = caught_up
        self._flush_to = flush_to
        self._waiting = 0

    async def wait_confirmed(self, timeout_s: float, *, is_start: bool = False) -> tuple[str, ...]:
        """Wait until the chosen members have applied this node's current record, or the timeout passes.

        Args:
            is_start: Whether the node is starting. In a join storm, only the neighbours then get the request. Otherwise
                every joiner would dial every other.

        Returns:
            The names of the members that have not confirmed.
        """
        ends_at = self._loop.time() + timeout_s
        acks = {
            node: start_task(self._request_ack(node, ends_at), self._loop)
            for node in sorted(self._members_to_query(is_start))
            if not self._control.is_undiallable(node)
        }
        try:
            async with asyncio.timeout_at(ends_at):
                await self._wait_for_all(acks, _living)
        except TimeoutError:
            pass  # the result names the members that have not confirmed
        finally:
            for task in acks.values():
                task.cancel()
        members = self._control.view().members
        return tuple(
            sorted(members[node].name for node, task in acks.items() if node in members and not _has_confirmed(task))
        )

    async def wait_flushed(
        self, services: Receivers, patterns: Receivers, senders: Collection[str], timeout_s: float
    ) -> None:
        """Wait until the members have applied this node's record, and their earlier messages have arrived here.

        Args:
            senders: The members that are connected to this node's data plane. They get the request in any cluster.
        """
        ends_at = self._loop.time() + timeout_s
        alive = _alive(self._control.view())
        receivers = [None if names is None else sorted(names) for names in (services, patterns)]
        acks = {
            node: start_task(self._request_ack(node, ends_at, *receivers), self._loop)
            for node in sorted(alive & {*self._members_to_query(is_start=False), *senders})
        }
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(ends_at):
                    await self._wait_for_all(acks, _alive)
        finally:
            for task in acks.values():
                task.cancel()

    async def on_request(self, payload: Any) -> bool:
        """Serve `fdn.node.knows`: return whether this node applies a record's version before the timeout."""
        match payload:
            case [str(node), [int(generation), int(counter)], int(timeout_ms)]:
                return await self._confirm(node, (generation, counter), timeout_ms, self._caught_up)
        raise BadRequest(f"{KNOWS} takes a list", hint="[node id, [generation, counter], milliseconds]")

    async def on_flush_request(self, payload: Any) -> bool:
        """Serve `fdn.node.flushed`: return whether this node's messages also arrive before the timeout."""
        match payload:
            case [str(node), [int(generation), int(counter)], int(timeout_ms), services, patterns] if all(
                map(_are_receivers, (services, patterns))
            ):

                async def flush() -> None:
                    await self._caught_up()
                    await self._flush_to(node, services, patterns)

                return await self._confirm(node, (generation, counter), timeout_ms, flush)
        hint = "[node id, [generation, counter], milliseconds, services, patterns]"
        raise BadRequest(f"{FLUSHED} takes a list", hint=hint)

    async def _confirm(
        self, node: str, wanted: tuple[int, int], timeout_ms: int, finish: Callable[[], Awaitable[None]]
    ) -> bool:
        """Wait for a version of a node's record, and then for `finish`. Return whether both have ended in time."""
        if self._waiting >= _WAITING_MAX:
            raise Overloaded(f"{_WAITING_MAX} other requests wait for an answer to {KNOWS}", hint="try again")
        self._waiting += 1
        try:
            async with asyncio.timeout(min(max(timeout_ms, 0), _TIMEOUT_MS_MAX) / 1000):
                # Without a record of that node, (-1, -1) sorts before every version.
                while (self._control.record_version(node) or (-1, -1)) < wanted:
                    await self._control.next_view()
                await self._control.wait_current_view()  # a cooldown may hold back the view with that record
                await finish()
        except TimeoutError:
            return False
        finally:
            self._waiting -= 1
        return True

    def _members_to_query(self, is_start: bool) -> set[str]:
        """Return the members that must confirm: all live ones, or the neighbours in a large cluster or join storm."""
        view = self._control.view()
        living = _living(view)
        # `direct_max` is the largest number of nodes that this node contacts directly.
        if len(living) <= view.direct_max and not (is_start and self._control.is_join_storm()):
            return living
        return {node for node in living if view.members[node].neighbour}

    async def _wait_for_all(self, acks: "dict[str, asyncio.Task[bool]]", awaited: Callable[[View], set[str]]) -> None:
        """Wait until all tasks are done. Cancel and remove the task of each member that ceases to be `awaited`."""
        while waiting := [task for task in acks.values() if not task.done()]:
            change = self._control.next_view()
            either: list[asyncio.Future[Any]] = [*waiting, change]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            change.cancel()
            for node in sorted(acks.keys() - awaited(self._control.view())):
                acks.pop(node).cancel()

    async def _request_ack(self, node: str, ends_at: float, *receivers: list[str] | None) -> bool:
        """Return whether a member confirms before `ends_at`. With `receivers`, the request is `fdn.node.flushed`.

        Retry, because a request or reply may be lost with its link.
        """
        me = self._control.node
        # A flush waits for the messages of the moment of its request, so a short timeout could keep it from ending.
        name, attempt_s = (FLUSHED, _TIMEOUT_MS_MAX / 1000) if receivers else (KNOWS, _REQUEST_TIMEOUT_S)
        # A flush gives up on a member without a link, whose messages cannot arrive either.
        temporary = Overloaded if receivers else Unreachable
        while (left_s := ends_at - self._loop.time()) > 0:
            timeout_s = min(left_s, self._control.stretched(attempt_s, [node]))
            request = [me, self._control.record_version(me), int(timeout_s * 1000), *receivers]
            try:
                if await self._control.send_request(node, name, request, timeout_s) is True:
                    return True
            except DeadlineExceeded:
                pass
            except temporary:  # there may be a link, or capacity, by the next view
                await asyncio.wait([self._control.next_view()], timeout=min(timeout_s, _REQUEST_TIMEOUT_S))
            except Error:
                return False  # for example, the member is overloaded
        return False


def _are_receivers(names: object) -> bool:
    return names is None or (isinstance(names, list) and all(isinstance(name, str) for name in names))


def _alive(view: View) -> set[str]:
    return {node for node, member in view.members.items() if not member.me and member.status == "alive"}


def _living(view: View) -> set[str]:
    return {node for node, member in view.members.items() if not member.me and member.status in ("alive", "suspect")}


def _has_confirmed(task: "asyncio.Task[bool]") -> bool:
    return task.done() and not task.cancelled() and task.exception() is None and task.result()
