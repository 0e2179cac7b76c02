"""A timeout for a peer's reply that excludes the time in which this process was stalled.

A process that was stopped or starved resumes with all its timeouts expired and the replies still unread. It would drop
every peer that had replied in time, and dial them all again. So the timeout counts checks, not seconds. The loop runs
between two checks, and each check counts once however late it is.
"""

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ("StallAwareTimeout",)

_CHECKS: Final = 4


class StallAwareTimeout:
    """One timeout, which starts at construction.

    Args:
        seconds: The duration, on a loop that is not stalled.
    """

    __slots__ = ("_checks_left", "_interval_s", "_loop", "_on_timeout", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop, seconds: float, on_timeout: Callable[[], object]) -> None:
        self._loop = loop
        self._interval_s = seconds / _CHECKS
        self._on_timeout = on_timeout
        self._checks_left = _CHECKS
        self._timer = loop.call_later(self._interval_s, self._check)

    def cancel(self) -> None:
        """Stop the timeout. Idempotent."""
        self._timer.cancel()
        self._on_timeout = _nothing  # breaks a reference cycle: the callback's owner usually refers to this object

    def _check(self) -> None:
        self._checks_left -= 1
        if self._checks_left:
            self._timer = self._loop.call_later(self._interval_s, self._check)
        else:
            on_timeout, self._on_timeout = self._on_timeout, _nothing
            on_timeout()


def _nothing() -> None:
    """Replace the callback of a timeout that has ended."""
