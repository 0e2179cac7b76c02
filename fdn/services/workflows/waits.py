"""An index of the open history entries that a workflow's branches wait for."""

import asyncio
import heapq
import operator

from fdn.services.tasks.records import StepRow

__all__ = ("OpenWaits",)

_Wait = tuple[float, int, str, "asyncio.Future[None]"]  # due time, sequence number, key, future


class OpenWaits:
    """The awaited entries, grouped so that a poll of the leader stays small.

    Of many sleeps or retrying steps with one name, only the earliest can end next, so a poll names only that one. Each
    signal and each child is a group of its own.
    """

    def __init__(self) -> None:
        self._futures: dict[str, asyncio.Future[None]] = {}
        self._heaps: dict[tuple[str, str], list[_Wait]] = {}

    def add(self, step: StepRow, future: "asyncio.Future[None]") -> None:
        """Register the future to resolve when an entry ends."""
        self._futures[step.key] = future
        group = (step.kind, step.key if step.kind in ("signal", "child") else step.name)
        heapq.heappush(self._heaps.setdefault(group, []), (step.due_at, step.sequence, step.key, future))

    def pop(self, key: str) -> "asyncio.Future[None] | None":
        """Forget a wait, and return its future."""
        return self._futures.pop(key, None)

    def next_keys(self) -> list[str]:
        """Return the keys of the entries that can end next, the oldest first."""
        if not self._heaps:
            return []
        for group, heap in [*self._heaps.items()]:
            while heap and (heap[0][-1].done() or heap[0][2] not in self._futures):
                heapq.heappop(heap)
            if not heap:
                del self._heaps[group]
        return [it[2] for it in sorted((heap[0] for heap in self._heaps.values()), key=operator.itemgetter(1))]
