"""An event loop that several simulated processes share: each action takes time, and delays the others.

It models many nodes in one process, or one node on an overloaded machine.
"""

import collections
from collections.abc import Callable
from typing import Any

from tools.sim.world import World

__all__ = ("BusyLoop",)


class BusyLoop:
    """Runs queued actions one at a time.

    Args:
        world: The source of virtual time.
        cost_s: How long each action occupies the loop.
    """

    def __init__(self, world: World, cost_s: float) -> None:
        self._world = world
        self._cost_s = cost_s
        self._waiting: collections.deque[tuple[Callable[..., bool], tuple[Any, ...]]] = collections.deque()
        self._is_busy = False

    def do(self, act: Callable[..., bool], *arguments: Any) -> None:
        """Queue an action; `act` returns whether it took time."""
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
