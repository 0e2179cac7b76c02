"""Opens the links of a full mesh one member at a time while a crowd arrives.

A full mesh of n members needs 2n(n - 1) handshakes. Dialled at once, they delay every probe and time out themselves.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final

from fdn.background import cancel

__all__ = ("MeshPacer",)

_QUIET_S: Final = 3.5  # without a new member, after which dialling begins; longer than a seed holds a batch
_WAIT_S_MAX: Final = 10.0  # members that keep arriving do not postpone it for longer
_TURN_S_MAX: Final = 0.5  # for one member's handshakes, after which the next member is dialled anyway


class MeshPacer:
    """The members whose links are wanted, and have not been dialled yet.

    Args:
        dial: Opens the links to a member.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random, dial: Callable[[str], None]) -> None:
        self._loop = loop
        self._rng = rng
        self._dial = dial
        self._waiting: dict[str, None] = {}
        self._untried: set[str] = set()  # also the member whose first handshake is under way
        self._turn = ""
        self._quiet_at = self._latest_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, node: str) -> bool:
        return node in self._untried

    def add(self, node: str) -> None:
        """Dial this member when its turn has come."""
        now = self._loop.time()
        self._waiting[node] = None
        self._untried.add(node)
        self._quiet_at = now + _QUIET_S
        if self._timer is None:
            self._latest_at = now + _WAIT_S_MAX
            self._timer = self._loop.call_at(self._quiet_at, self._next)

    def done(self, node: str) -> None:
        """The member's links have opened or failed, or are not wanted any more."""
        self._waiting.pop(node, None)
        self._untried.discard(node)
        if node == self._turn and self._timer is not None:
            self._turn = ""
            self._timer.cancel()
            self._timer = self._loop.call_later(0, self._next)

    def close(self) -> None:
        """Dial no further member."""
        self._waiting.clear()
        cancel(self._timer)
        self._timer = None

    def _next(self) -> None:
        self._timer, self._turn = None, ""
        if not self._waiting:
            return
        begins_at = min(self._quiet_at, self._latest_at)
        if self._loop.time() + 0.001 < begins_at:
            self._timer = self._loop.call_at(begins_at, self._next)
            return
        self._turn = self._rng.choice(list(self._waiting))
        del self._waiting[self._turn]
        self._timer = self._loop.call_later(_TURN_S_MAX, self._next)
        self._dial(self._turn)
