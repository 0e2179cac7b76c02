"""A timeout for a peer's reply that excludes the time in which this process was stalled.

A process that was stopped or starved resumes with all its timeouts expired and the replies still unread. It would drop
every peer that had replied in time, and dial them all again. So the timeout counts checks, not seconds. The loop runs
between two checks, and each check counts once however late it is.
"""

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ("Patience",)

_LOOKS: Final = 4


class Patience:
    """One timeout, which starts at construction.

    Args:
        loop: The event loop that runs the checks.
        seconds: The duration, on a loop that is not stalled.
        give_up: Called once when the timeout expires.
    """

    __slots__ = ("_give_up", "_left", "_loop", "_pause_s", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop, seconds: float, give_up: Callable[[], object]) -> None:
        self._loop = loop
        self._pause_s = seconds / _LOOKS
        self._give_up = give_up
        self._left = _LOOKS
        self._timer = loop.call_later(self._pause_s, self._look)

    def cancel(self) -> None:
        """Stop the timeout. Idempotent."""
        self._timer.cancel()
        self._give_up = _nothing  # breaks a reference cycle: the callback's owner usually refers to this object

    def _look(self) -> None:
        self._left -= 1
        if self._left:
            self._timer = self._loop.call_later(self._pause_s, self._look)
        else:
            give_up, self._give_up = self._give_up, _nothing
            give_up()


def _nothing() -> None:
    """Replace the callback of a timeout that has ended."""
