"""One event loop under several simulated processes: what one of them does takes time, and the others wait for it.

That is what many real nodes in one process look like, or one node on a machine that has other things to do.
"""

import collections
from collections.abc import Callable
from typing import Any

from tools.sim.world import World

__all__ = ("BusyLoop",)


class BusyLoop:
    """Does one thing after the other.

    Args:
        world: Time.
        cost_s: How long the loop is busy with each thing.
    """

    def __init__(self, world: World, cost_s: float) -> None:
        self._world = world
        self._cost_s = cost_s
        self._waiting: collections.deque[tuple[Callable[..., bool], tuple[Any, ...]]] = collections.deque()
        self._is_busy = False

    def do(self, act: Callable[..., bool], *arguments: Any) -> None:
        """Have something done in its turn; `act` returns whether it took time."""
        self._waiting.append((act, arguments))
        if not self._is_busy:
            self._go_on()

    def _go_on(self) -> None:
        self._is_busy = True
        while self._waiting:
            act, arguments = self._waiting.popleft()
            if act(*arguments):
                self._world.after(self._cost_s, self._go_on)
                return
        self._is_busy = False
