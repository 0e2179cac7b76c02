"""The list of items that `Queue.batches` yields."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Self

from fdn.coordination.locks.claims import Hold
from fdn.scopes.submissions import begin_block
from fdn.system_requests.handle import Handle

__all__ = ("ItemBatch",)


class ItemBatch(list[Hold], Handle):
    """A list of a job queue's items. `async with batch:` finishes them all, and an exception costs each a try.

    An item that the program has released itself keeps that outcome.
    So `release(done=False)` keeps one bad item from repeating the others. The items are finished one after another,
    and a crash at the block's end can repeat a part of the batch.
    """

    def __init__(
        self, holds: list[Hold], end: Callable[[Sequence[Hold], BaseException | None], Awaitable[None]]
    ) -> None:
        super().__init__(holds)
        self._holds = holds  # the program may change the list itself
        self._end = end
        self._has_ended = False

    async def __aenter__(self) -> Self:
        try:
            for hold in self._holds:
                if self._has_ended or hold._ender != "worker":
                    hold._enter()
        except BaseException:  # the loop has given items back, perhaps just now on another thread
            await self._abandon()
            raise
        self._block = begin_block()
        for hold in self._holds:
            hold._submissions += (self._block,)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._has_ended = self._block.has_ended = True
        if holds := [hold for hold in self._holds if not hold._ticket.is_released]:
            await self._end(holds, error)

    async def _abandon(self) -> None:
        for hold in self._holds:
            await hold._abandon()
