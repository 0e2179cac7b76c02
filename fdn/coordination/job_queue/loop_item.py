"""Decides who ends an item that a loop over a job queue has yielded: the worker, or the loop.

The worker takes charge with a `with` block or a release, from any task or thread. Otherwise the loop finishes the item
when it resumes, or returns the item when it ends. A worker that comes later learns the true outcome. If that worker
reports a failure of a finished item, a copy of the item is stored again.
"""

from collections.abc import Awaitable, Callable
from typing import Literal

from fdn.coordination.locks.claim_ticket import ClaimTicket

__all__ = ("LoopItem",)

_Ending = Literal["by worker", "finished", "returned"]


class LoopItem:
    """The end of one yielded item. It never refers to the item's `Hold`.

    Args:
        warn: Reports that a worker uses the item after the loop has finished it.
        restore: Stores a copy of the item, and returns whether that has succeeded.
    """

    def __init__(self, ticket: ClaimTicket, warn: Callable[[], None], restore: Callable[[], Awaitable[bool]]) -> None:
        self._ticket = ticket
        self._warn = warn
        self._restore = restore
        self._endings: list[_Ending] = []  # the first entry counts, so that threads need no lock
        self._late_result: bool | None = None

    @property
    def is_finished(self) -> bool:
        """Whether the loop has finished the item."""
        return self._endings[:1] == ["finished"]

    def decide(self, ending: _Ending) -> _Ending:
        """Propose an ending, and return the first that was proposed."""
        if not self._endings:
            self._endings.append("by worker" if self._ticket.is_released else ending)
        return self._endings[0]

    def on_lost(self) -> None:
        """Note that the item was back in its queue before the loop could finish it."""
        self._endings[0] = "returned"

    def enter(self) -> bool:
        """Begin a worker's block. Return whether the loop has finished the item already."""
        if is_late := self.decide("by worker") == "finished":
            self._warn()
        return is_late

    async def release(self, done: bool) -> bool:
        """Release the item for a worker. Return whether the item has the outcome that the worker has asked for."""
        match self.decide("by worker"):
            case "by worker":
                return await self._ticket.release(done)
            case "returned":
                return not done
        if self._late_result is None:
            self._warn()
            self._late_result = done or await self._restore()
        return self._late_result
