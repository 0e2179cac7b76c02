"""Rate-limits the control plane's views: at most one per loop iteration, and fewer in a large cluster.

Building a view costs time in proportion to the number of members. So a cooldown follows each view, and the changes
during the cooldown share the next view. The pacer is in one of these states:

- Ready: a requested view (`is_stale`) is published as soon as the pump's queue is empty. A cooldown follows.
- Short cooldown (`_is_cooling_down` alone), below `_MANY` members: it ends in the next loop iteration.
- Timed cooldown (also `_is_gathering`), from `_MANY` members on: it holds all facts back, even without a requested
  view.
- Long cooldown (also `_long_cooldown`): a timed one on a starved machine. A requested view ends it early if the
  starvation is over.

Invariant: a fact reaches the user's loop after the view that shows its change, so that a reader of the fact finds a
matching view. The exceptions are an overflow of `_HELD_MAX` facts, and the node's stop.
"""

import asyncio
from collections.abc import Callable

from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.loops.core_pump import CorePump
from fdn.scopes.background import settle

__all__ = ("ViewPacer",)

_MANY = 16  # from this many members on, the cooldown is timed, and not just one loop iteration
_COOLDOWN_S = 0.0001  # the cooldown per member; building a view costs about a tenth of that
_STARVED_FACTOR = 100  # on a machine that lacks processors: one view a second among 100 members
_STARVED_S_MAX = 10.0
_VIEW_LAG_FACTOR = 3.0  # a late loop extends the next cooldown by this multiple of its lag
_VIEW_LAG_S_MAX = 0.5
_HELD_MAX = 8192  # facts that wait for a view; a newcomer to a huge cluster may have no view for long


class ViewPacer:
    """Decides when `publish` is called, and holds facts back until their view is published.

    In a large cluster, the facts of one cooldown share one wake-up of the user's loop.

    Args:
        publish: Builds and publishes a view.
        publish_fact: Passes a fact to the user's loop.
        is_starved: Returns whether the machine lacks processors, which lengthens the cooldown.

    Attributes:
        is_stale: Set it inside a step of the pump to request a view. Call `request` elsewhere.
    """

    def __init__(
        self,
        pump: CorePump,
        publish: Callable[[], None],
        deliver_fact: Callable[[Fact], None],
        is_starved: Callable[[], bool],
    ) -> None:
        self._deliver_fact = deliver_fact
        self._held: list[Fact] = []
        self._is_gathering = self._is_closed = False
        self._is_starved = is_starved
        self._pump = pump
        self._loop = pump.loop
        self._publish = publish
        self.is_stale = False
        self._is_cooling_down = False
        self._long_cooldown: asyncio.TimerHandle | None = None
        self._lag_s = 0.0  # extends the cooldown, because a late loop has more urgent work
        self._waiters: set[asyncio.Future[None]] = set()

    def next_view(self) -> asyncio.Future[None]:
        """Return a future that is resolved when the next view has been passed to the data plane."""
        waiter = self._loop.create_future()
        self._waiters.add(waiter)
        waiter.add_done_callback(self._waiters.discard)
        return waiter

    async def wait_current(self) -> None:
        """Wait until a view with all changes so far has been passed to the data plane."""
        if self.is_stale:
            await self.next_view()

    def publish_fact(self, fact: Fact) -> None:
        """Pass a fact to the user's loop, after any requested view and at the end of the cooldown."""
        self._held.append(fact)
        if self._is_closed or not (self.is_stale or self._is_gathering) or len(self._held) >= _HELD_MAX:
            self._release_facts()

    def close(self) -> None:
        """Deliver the facts that are held back, and hold no further ones."""
        self._is_closed = True
        self._release_facts()

    def request(self) -> None:
        """Request a view from outside the pump."""
        self.is_stale = True
        self._pump.run(lambda: None)

    def publish_if_due(self, members: int) -> None:
        """Publish a requested view, unless the cooldown after the previous one still lasts."""
        if self.is_stale and self._long_cooldown is not None and not self._is_starved():
            self._long_cooldown.cancel()
            self._long_cooldown, self._is_cooling_down, self._lag_s = None, False, 0.0
        if self.is_stale and not self._is_cooling_down:
            self.is_stale = False
            self._is_cooling_down = True  # further changes share one view after the cooldown
            if members < _MANY:
                self._loop.call_soon(self._on_next_pass)
            else:
                # 0 unless the machine is starved
                starved_s = min(_STARVED_FACTOR * _COOLDOWN_S * members, _STARVED_S_MAX) * self._is_starved()
                cooldown_s = max(_COOLDOWN_S * members, starved_s) + self._lag_s
                timer = self._loop.call_later(cooldown_s, self._on_cooldown_end, self._loop.time() + cooldown_s)
                self._long_cooldown = timer if starved_s else None
            self._is_gathering = members >= _MANY
            self._publish()
            self._release_facts()
            for waiter in list(self._waiters):
                settle(waiter)

    def _release_facts(self) -> None:
        held, self._held = self._held, []
        for fact in held:
            self._deliver_fact(fact)

    def _on_cooldown_end(self, due: float) -> None:
        self._long_cooldown, self._is_gathering = None, False
        self._lag_s = min(_VIEW_LAG_S_MAX, _VIEW_LAG_FACTOR * (self._loop.time() - due))
        self._on_next_pass()

    def _on_next_pass(self) -> None:
        self._is_cooling_down = False
        if self.is_stale:
            self._pump.run(lambda: None)
        else:
            self._release_facts()
