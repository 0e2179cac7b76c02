"""A watchdog for a read of the store that blocks the user's loop.

Leaders read their tables on the user's loop. The disk's own watchdog runs on that loop too, so it cannot report this
hang.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from fdn.warnings.problems import Problem

__all__ = ("PartitionReadWatchdog", "stuck_problems")

_TICK_S: Final = 0.5


def stuck_problems(names: Iterable[str]) -> Iterator[Problem]:
    """Yield the problem that each of these nodes cannot report itself."""
    for name in names:
        yield Problem(
            kind="store_hanging",
            subject=f"partitions@{name}",
            level="critical",
            sentence=f"The disk of {name} hangs",
            reason="a read of its partition store blocks its event loop; check the disk",
            look="fdn partition ls",
            node=name,
        )


class PartitionReadWatchdog:
    """Watches for a hanging read, from the control plane's loop. It has a timer only while the user's loop is blocked.

    Args:
        loop: The user's loop.
        is_reading: Returns whether that loop is inside a read.
        on_hang: Called on the control plane's loop, when a read has lasted for `limit_s`.
        on_resumed: Called on the user's loop, when it runs again after a hang.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limit_s: float,
        is_reading: Callable[[], bool],
        on_hang: Callable[[], None],
        on_resumed: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._limit_s = limit_s
        self._is_reading = is_reading
        self._on_hang = on_hang
        self._on_resumed = on_resumed
        self._turns = 0  # rises when the user's loop runs again, which cancels the earlier ticks

    def on_stall(self) -> None:
        """Poll the user's loop until it runs again."""
        self._tick(self._turns, 0.0)
        with contextlib.suppress(RuntimeError):  # the program has closed the loop
            self._loop.call_soon_threadsafe(self._on_turn)

    def _tick(self, turns: int, read_s: float) -> None:
        """Check the read. Ticks are counted instead of time, so that a pause of the whole process is no hang."""
        if turns != self._turns:
            return
        is_reading = self._is_reading()
        if is_reading and read_s >= self._limit_s:
            self._on_hang()
            self._loop.call_soon_threadsafe(self._on_resumed)
        else:
            asyncio.get_running_loop().call_later(_TICK_S, self._tick, turns, read_s + _TICK_S if is_reading else 0.0)

    def _on_turn(self) -> None:
        self._turns += 1
