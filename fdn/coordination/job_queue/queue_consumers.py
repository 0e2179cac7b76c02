"""Tracks the tasks of one node that wait for job queue items or work on them, for the node's drain."""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any

from fdn.coordination.locks.claim_ticket import ClaimTicket
from fdn.scopes.context import current_scope

__all__ = ("QueueConsumers",)


class QueueConsumers:
    """Lets a drain wait for the held items, and keeps further items from the node's workers.

    Attributes:
        waiting: By claim number, a function that withdraws the waiting claim of a worker.
        is_used: Whether any task has requested an item.
    """

    def __init__(self) -> None:
        self.waiting: dict[int, Callable[[], object]] = {}
        self.is_used = self._is_draining = False
        # The tasks are weak too, because the result of a finished task would keep a dropped item alive.
        self._held = weakref.WeakKeyDictionary[ClaimTicket, weakref.ref[asyncio.Task[Any]] | None]()
        self._exempt: weakref.WeakSet[asyncio.Task[Any]] = weakref.WeakSet()
        self._released = asyncio.Event()

    def may_take(self) -> bool:
        """Return whether this task may get an item. In a drain, only running calls and the exempt tasks may."""
        self.is_used = True
        return not self._is_draining or not self.is_worker() or asyncio.current_task() in self._exempt

    def is_worker(self) -> bool:
        """Return whether the running code is a worker: anything but the handler of a call that awaits its reply."""
        scope = current_scope()
        return scope is None or not (scope.call_id and scope.deadline_at)

    def on_held(self, hold: ClaimTicket) -> None:
        """Note that this task works on an item."""
        task = asyncio.current_task()
        self._held[hold] = None if task is None else weakref.ref(task)

    def on_released(self, hold: ClaimTicket) -> None:
        """Note that an item is released or lost."""
        self._held.pop(hold, None)
        self._released.set()

    def is_held_by(self, thread: int) -> bool:
        """Return whether a thread of a blocking node works on an item."""
        return any(ticket.thread == thread for ticket in self._held)

    def begin_drain(self, *exempt: "asyncio.Task[Any] | None") -> None:
        """Hand out no more items. The `exempt` tasks resume only after the drain, so it must not wait for them."""
        self._is_draining = True
        self._exempt.update(filter(None, exempt))
        while self.waiting:
            self.waiting.popitem()[1]()

    def unfinished(self) -> int:
        """Return the number of items that the drain waits for."""
        return sum(task is None or task() not in self._exempt for task in self._held.values())

    async def drain(self) -> None:
        """Return when the held items are released."""
        while self.unfinished():
            self._released.clear()
            await self._released.wait()
