"""Opens the links of a full mesh one member at a time during a join storm.

A full mesh of n members needs 2n(n - 1) handshakes. Dialled at once, they delay every probe and time out themselves.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final

from fdn.scopes.background import cancel

__all__ = ("MeshPacer",)

_QUIET_S: Final = 3.5  # dialling begins after this long without a new member; longer than a seed delays a batch
_WAIT_S_MAX: Final = 10.0  # continued arrivals postpone the dialling by at most this long
_TURN_S_MAX: Final = 0.5  # for one member's handshakes, after which the next member is dialled anyway


class MeshPacer:
    """The queue of members whose links are wanted, and not dialled yet. They are dialled in random order.

    Args:
        dial: Opens the links to a member.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random, dial: Callable[[str], None]) -> None:
        self._loop = loop
        self._rng = rng
        self._dial = dial
        self._waiting: dict[str, None] = {}
        self._untried: set[str] = set()  # `_waiting`, and the members whose first dial has no outcome yet
        self._turn = ""
        # Dialling begins at the earlier of these times. `_turn` is the member that is being dialled, or empty.
        self._quiet_at = self._latest_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, node: str) -> bool:
        return node in self._untried

    def add(self, node: str) -> None:
        """Queue a member for dialling."""
        now = self._loop.time()
        self._waiting[node] = None
        self._untried.add(node)
        self._quiet_at = now + _QUIET_S
        if self._timer is None:
            self._latest_at = now + _WAIT_S_MAX
            self._timer = self._loop.call_at(self._quiet_at, self._next)

    def done(self, node: str) -> None:
        """Remove a member whose links have opened, have failed or are not wanted, and continue with the next."""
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
