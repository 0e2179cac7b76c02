"""The clock of one simulated machine: it may run too fast or too slow, and jump ahead.

It never goes back, because protocol cores require monotonic time.
"""

import math

from tools.sim.world import World

__all__ = ("Clock",)


class Clock:
    """One machine's local time, derived from the simulation's true time.

    Args:
        world: Holds the true time.
        offset_s: How far ahead the clock starts. Clocks of two machines have no common zero.
    """

    def __init__(self, world: World, offset_s: float = 0.0) -> None:
        self._world = world
        self._rate = 1.0
        self._true = world.now  # the true time of the last jump or change of rate
        self._shown = world.now + offset_s  # the clock's reading at that time

    @property
    def now(self) -> float:
        return self._shown + (self._world.now - self._true) * self._rate

    def run_at(self, rate: float) -> None:
        """Set the clock's rate from now on, in seconds per true second.

        Raises:
            ValueError: The clock would stand still or go back.
        """
        if not 0.0 < rate < math.inf:
            raise ValueError(f"a clock cannot run at {rate} seconds a second; 1.0 is true, and above 0 is possible")
        self._shown, self._true = self.now, self._world.now
        self._rate = rate

    def jump(self, seconds: float) -> None:
        """Jump ahead.

        Raises:
            ValueError: `seconds` is negative.
        """
        if seconds < 0.0:
            raise ValueError(f"a jump of {seconds} s; a monotonic clock only jumps ahead")
        self._shown, self._true = self.now + seconds, self._world.now

    def when(self, shown: float) -> float:
        """Return the earliest true time, not before now, at which the clock shows at least `shown`."""
        if shown <= self.now:
            return self._world.now
        true = self._true + (shown - self._shown) / self._rate
        while self._at(true) < shown:  # rounding: a timer that fires a hair early would fire for ever
            true = math.nextafter(true, math.inf)
        return max(true, self._world.now)

    def _at(self, true: float) -> float:
        return self._shown + (true - self._true) * self._rate
