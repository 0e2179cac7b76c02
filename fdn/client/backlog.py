"""A client's reports to its node on the queue of one subscription or service. Wire format: section 6.3."""

import collections
from collections.abc import Callable
from typing import Any

from fdn.messages.holdups import LASTING_S, Holdup, HoldupClock, describe

__all__ = ("BacklogReports", "locator")


class BacklogReports(collections.deque[tuple[int, int]]):
    """The node's marks that wait behind queued messages, each as its position and its value. False without marks.

    Attributes:
        return_mark: Sends a mark back to the node.
        on_returned: Lets the driver send at once, because the next handler may keep the event loop.
        find_holdup: Returns the run that blocks the receiver, given the number of messages that wait at the node.
    """

    def __init__(self) -> None:
        super().__init__()
        self.return_mark: Callable[[int], object] = lambda mark: None
        self.on_returned: Callable[[], object] = lambda: None
        self.find_holdup: Callable[[int], Holdup | None] = lambda waiting_at_node: None
        self._taken = 0  # counts only while marks wait, because positions are relative to it
        self._clock = HoldupClock()

    def add_mark(self, mark: int, queued: int) -> None:
        """Return a mark as soon as the `queued` messages before it have left the queue."""
        if queued:
            self.append((self._taken + queued, mark))
        else:
            self.return_mark(mark)

    def on_taken(self) -> None:
        """Note that the oldest message has left the queue."""
        self._taken += 1
        mark = None
        while self and self[0][0] <= self._taken:
            mark = self.popleft()[1]
        if mark is not None:
            self.return_mark(mark)
            self.on_returned()

    def answer(self, receiver: str, at_node: int, now: float, warn: Callable[[str], object]) -> tuple[int, float, str]:
        """Answer the node's question for a holdup. Log a holdup that lasts."""
        holdup = self.find_holdup(at_node)
        held_s = self._clock.measure(holdup, now)
        if holdup is None:
            return 0, 0.0, ""
        line = holdup.locate() if held_s >= LASTING_S else ""
        if self._clock.is_news(held_s):
            warn(describe(receiver, holdup.waiting, held_s, line))
        return holdup.waiting, held_s, line


def locator(runner: Any) -> Callable[[], str]:
    """Return a function that finds the line at which a task or a thread waits."""

    def locate() -> str:
        from fdn.runner.waiting_line import waiting_line  # here, because it imports asyncio

        return waiting_line(runner)

    return locate
