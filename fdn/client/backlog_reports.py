"""A client's reports to its node about the local queue of one subscription or service.

There are two kinds (`docs/spec/0001-wire.md`, section 6.3):

- A *mark* is a byte count that the node sends between messages. The client returns it when all earlier messages have
  left the queue. The node limits the bytes beyond the last returned mark, which gives back-pressure.
- A *holdup* is a handler's run for which other messages wait. The node polls for it, to detect a stuck handler.
"""

import collections
from collections.abc import Callable

from fdn.messages.holdups import LASTING_S, Holdup, HoldupClock, describe

__all__ = ("BacklogReports",)


class BacklogReports(collections.deque[tuple[int, int]]):
    """The marks that wait behind queued messages, each as (position, value). It is falsy while no mark waits.

    The callbacks do nothing at first. `Core` sets `return_mark`, and the subscription or service sets the other two.

    Attributes:
        return_mark: Queues a mark for sending back to the node.
        on_returned: Makes the driver send at once, because the next handler may block the event loop.
        find_holdup: Returns the run that blocks the receiver, given the number of messages that wait at the node.
        reader: The hash of the task or thread that last began to wait for an event. A cancelled task itself would keep
            its abandoned subscription alive.
        taken: The dequeued messages. They count only while marks wait, because the marks' positions are relative.
    """

    def __init__(self) -> None:
        super().__init__()
        self.return_mark: Callable[[int], object] = lambda mark: None
        self.on_returned: Callable[[], object] = lambda: None
        self.find_holdup: Callable[[int], Holdup | None] = lambda waiting_at_node: None
        self.taken = 0
        self._taken_at_report = 0
        self.reader = 0
        self._clock = HoldupClock()

    def add_mark(self, mark: int, queued: int) -> None:
        """Send `mark` back to the node as soon as the `queued` messages before it have left the queue."""
        if queued:
            self.append((self.taken + queued, mark))
        else:
            self.return_mark(mark)

    def on_taken(self) -> None:
        """Note that the oldest message has left the queue, and send back the newest mark that is due."""
        self.taken = taken = self.taken + 1
        if self and self[0][0] <= taken:
            while self and self[0][0] <= taken:
                mark = self.popleft()[1]
            self.return_mark(mark)
            self.on_returned()

    def report_holdup(
        self, receiver: str, at_node: int, now: float, warn: Callable[[str], object]
    ) -> tuple[int, float, str]:
        """Build the reply to the node's holdup request, and log a holdup that lasts.

        Returns:
            The number of waiting messages, the holdup's duration in seconds, and the source line at which the handler
            waits. The source line is empty until the holdup has lasted `LASTING_S`.
        """
        holdup = self.find_holdup(at_node)
        held_s = self._clock.measure(holdup, now)
        has_taken = self.taken != self._taken_at_report
        self._taken_at_report = self.taken
        if holdup is None:  # an iterator has no run, so it shows its progress as a holdup without duration
            return at_node if has_taken else 0, 0.0, ""
        line = holdup.locate() if held_s >= LASTING_S else ""
        if self._clock.should_log(held_s):
            warn(describe(receiver, holdup.waiting, held_s, line))
        return holdup.waiting, held_s, line
