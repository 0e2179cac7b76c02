"""Confirms that members have this node's offers record: both sides of `fdn.node.knows`, on the control plane's loop.

What a node says of itself travels as its record, pushed to all. A node that needs confirmation asks each living member,
which answers once it holds that version of the record *and* its user's loop has taken it over: an event that is
published there from then on finds its way. A member whose loop is stuck does not answer, and so is not aware.

Where links are few and members many, asking all would mean to dial them all: the neighbours are asked. The record has
then left us on every way that there is, and the others hold it some hops later.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.background import start_task
from fdn.errors import BadRequest, DeadlineExceeded, Error, Overloaded, Unreachable
from fdn.parts import PARTS
from fdn.runtime.membership.view import View
from fdn.topologies.records import RecordsSettings

if TYPE_CHECKING:
    from fdn.runtime.control.control_plane import ControlPlane

__all__ = ("KNOWS", "OFFERS_BYTES_MAX", "RecordAcks")

KNOWS: Final = "fdn.node.knows"
# Beside the offers, the record holds the node's state, and each part's bytes with their name and framing.
_PARTS_BYTES_MAX: Final = sum(each.record_bytes_max + len(each.name) + 4 for each in PARTS if each.record_bytes_max)
OFFERS_BYTES_MAX: Final = RecordsSettings().record_bytes_max - 256 - _PARTS_BYTES_MAX
_PATIENCE_S: Final = 0.5  # for one question
_WAITING_MAX: Final = 128  # requesters that wait here at once
_PATIENCE_MS_MAX: Final = 10_000


class RecordAcks:
    """Asks members to confirm this node's record, and answers their requests.

    Args:
        control: Whose loop this runs on.
        caught_up: Returns when the user's loop has taken over all views that it was handed before.
    """

    def __init__(
        self,
        control: "ControlPlane",
        loop: asyncio.AbstractEventLoop,
        caught_up: Callable[[], Awaitable[None]],
    ) -> None:
        self._control = control
        self._loop = loop
        self._caught_up = caught_up
        self._waiting = 0

    async def wait_told(self, timeout_s: float, *, is_start: bool = False) -> tuple[str, ...]:
        """Return when all asked members have applied our record as it is now, or the time is up.

        Args:
            is_start: In a crowd, only the neighbours are asked then. Otherwise every joiner would dial every other.

        Returns:
            The names of those that have not.
        """
        ends_at = self._loop.time() + timeout_s
        told = {node: start_task(self._told(node, ends_at), self._loop) for node in sorted(self._asked(is_start))}
        try:
            async with asyncio.timeout_at(ends_at):
                await self._until_all(told)
        except TimeoutError:
            pass  # those that are left are named
        finally:
            for task in told.values():
                task.cancel()
        members = self._control.view().members
        return tuple(sorted(members[node].name for node, task in told.items() if node in members and not _yes(task)))

    async def answer(self, payload: Any) -> bool:
        """`fdn.node.knows`: whether we hold this version of a node's record; waits for it a little, if it must."""
        match payload:
            case [str(node), [int(generation), int(counter)], int(patience_ms)]:
                wanted = (generation, counter)
            case _:
                raise BadRequest(f"{KNOWS} takes a list", hint="[node id, [generation, counter], milliseconds]")
        if self._waiting >= _WAITING_MAX:
            raise Overloaded(f"{_WAITING_MAX} other requests wait for an answer to {KNOWS}", hint="try again")
        self._waiting += 1
        try:
            async with asyncio.timeout(min(max(patience_ms, 0), _PATIENCE_MS_MAX) / 1000):
                while (self._control.record_version(node) or (-1, -1)) < wanted:
                    await self._control.next_view()
                await self._caught_up()
        except TimeoutError:
            return False
        finally:
            self._waiting -= 1
        return True

    def _asked(self, is_start: bool) -> set[str]:
        view = self._control.view()
        living = _living(view)
        if len(living) <= view.direct_max and not (is_start and self._control.is_crowded()):
            return living
        return {node for node in living if view.members[node].neighbour}

    async def _until_all(self, told: "dict[str, asyncio.Task[bool]]") -> None:
        """Return when all have answered, but for those that have died or left meanwhile, which are taken out."""
        while waiting := [task for task in told.values() if not task.done()]:
            change = self._control.next_view()
            either: list[asyncio.Future[Any]] = [*waiting, change]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            change.cancel()
            for node in sorted(told.keys() - _living(self._control.view())):
                told.pop(node).cancel()

    async def _told(self, node: str, ends_at: float) -> bool:
        """Ask again and again: a question or its answer may be lost with the link that it travels on."""
        me = self._control.node
        while (left_s := ends_at - self._loop.time()) > 0:
            patience_s = min(left_s, _PATIENCE_S)
            question = [me, self._control.record_version(me), int(patience_s * 1000)]
            try:
                if await self._control.ask(node, KNOWS, question, patience_s) is True:
                    return True
            except DeadlineExceeded:
                pass
            except Unreachable:
                await asyncio.wait([self._control.next_view()], timeout=patience_s)  # there may be a link by then
            except Error:
                return False  # it is older than this request, or overloaded
        return False


def _living(view: View) -> set[str]:
    return {node for node, member in view.members.items() if not member.me and member.status in ("alive", "suspect")}


def _yes(task: "asyncio.Task[bool]") -> bool:
    return task.done() and not task.cancelled() and task.exception() is None and task.result()
