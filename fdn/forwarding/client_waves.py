"""Sends a draining node's clients away in waves. Wire format: spec 0001, section 6.4.

Each subscription and service costs both nodes some work when it moves. If thousands moved at once, none would finish
before all do, and the members would be too busy to answer each other. So only some move at a time.

A client's *turn* ends when it has left. A client that is blocked or has a backlog must not hold the others up, so all
turns also end when nothing has moved for a while. A mere slowdown ends none, because more clients would add to it.
So turns are timed in polls, which a busy or starved node makes rarely.
"""

import asyncio
import collections
import itertools
from collections.abc import Callable, Collection, Mapping
from typing import Final

__all__ = ("ClientWaves",)

_WAVE_MAX: Final = 1000  # the subscriptions and services that move at once, unless one client has more
_POLL_S: Final = 0.05
_STALL_POLLS: Final = 100
_TURN_POLLS_MAX: Final = 600


class ClientWaves:
    """The waves of one node.

    Args:
        receivers: Returns the number of subscriptions and services at this node, by client id. A client that has moved
            them all has 0, until its last messages have arrived.
        notify: Sends the drain notice to some clients, or with None to all.
    """

    def __init__(
        self,
        receivers: Callable[[], Mapping[str, int]],
        notify: Callable[[Collection[str] | None], object],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._receivers = receivers
        self._notify = notify
        self._loop = loop
        self._began_at: float | None = None  # of the waves that run now
        self._spent_s = 0.0

    def spent_s(self) -> float:
        """Return the time for which clients have taken turns, in all drains so far."""
        return self._spent_s + (0.0 if self._began_at is None else self._loop.time() - self._began_at)

    def fits_one_wave(self) -> bool:
        """Return whether all clients may move at once."""
        return sum(self._receivers().values()) <= _WAVE_MAX

    async def run(self) -> None:
        """Return when every client has had its turn."""
        self._began_at = self._loop.time()
        weights = dict(self._receivers())
        waiting, left, moved_at = collections.deque(weights), 0, 0
        moving: dict[str, int] = {}  # the last poll of each turn
        try:
            for poll in itertools.count():
                counts = self._receivers()
                if _steps_left(moving, counts) < left:
                    moved_at = poll
                elif poll >= moved_at + _STALL_POLLS:
                    moving, moved_at = {}, poll
                moving = {it: last for it, last in moving.items() if it in counts and poll < last}
                if not waiting and not moving:
                    return
                size, wave = sum(weights[it] for it in moving), []
                while waiting and (not size or size + weights[waiting[0]] <= _WAVE_MAX):
                    size += weights[waiting[0]]
                    wave.append(waiting.popleft())
                if wave:
                    moving |= dict.fromkeys(wave, poll + _TURN_POLLS_MAX)
                    self._notify(wave if waiting else None)
                left = _steps_left(moving, counts)
                await asyncio.sleep(_POLL_S)
        finally:
            self._spent_s, self._began_at = self.spent_s(), None


def _steps_left(clients: Collection[str], counts: Mapping[str, int]) -> int:
    """Count the subscriptions and services that some clients have yet to move, and their goodbyes."""
    return sum(counts[it] + 1 for it in clients if it in counts)
