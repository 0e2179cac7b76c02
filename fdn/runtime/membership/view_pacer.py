"""Limits how often the control plane publishes a view: once a loop pass, and less often in a large cluster."""

import asyncio
from collections.abc import Callable

from fdn.background import settle
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.loops.pump import CorePump

__all__ = ("ViewPacer",)

_MANY = 16  # members, from which on not each change is worth a view of its own
_VIEW_PAUSE_S = 0.0001  # for each member: a view costs about a tenth of that
_STARVED_FACTOR = 100  # on a machine that lacks processors: one view a second among 100 members
_STARVED_S_MAX = 10.0
_VIEW_LAG_FACTOR = 3.0  # by how much longer than the loop is late
_VIEW_LAG_S_MAX = 0.5
_HELD_MAX = 8192  # facts; a newcomer to a huge cluster may go without a view for long


class ViewPacer:
    """Decides when `publish` is called. A fact follows the view that shows it.

    In a large cluster, the facts of a pause share one wake-up.

    Attributes:
        is_stale: Set it inside a step of the pump to request a view. Call `request` elsewhere.
    """

    def __init__(
        self, pump: CorePump, publish: Callable[[], None], tell: Callable[[Fact], None], is_starved: Callable[[], bool]
    ) -> None:
        self._tell = tell
        self._held: list[Fact] = []
        self._is_gathering = self._is_closed = False
        self._is_starved = is_starved
        self._pump = pump
        self._loop = pump.loop
        self._publish = publish
        self.is_stale = False
        self._is_pausing = False  # made in this pass of the loop
        self._long_pause: asyncio.TimerHandle | None = None  # ends early once the machine has processors again
        self._lag_s = 0.0  # a loop that is late makes fewer: it has more urgent things to do
        self._waiters: set[asyncio.Future[None]] = set()

    def next_view(self) -> asyncio.Future[None]:
        """Done when the data plane has been handed the next view."""
        waiter = self._loop.create_future()
        self._waiters.add(waiter)
        waiter.add_done_callback(self._waiters.discard)
        return waiter

    def tell(self, fact: Fact) -> None:
        """Hand a fact to the user's loop, after the requested view and at the end of a pause."""
        self._held.append(fact)
        if self._is_closed or not (self.is_stale or self._is_gathering) or len(self._held) >= _HELD_MAX:
            self._release_facts()

    def close(self) -> None:
        """Hand over the facts that wait, and hold no further ones."""
        self._is_closed = True
        self._release_facts()

    def request(self) -> None:
        """Request a view from outside the pump."""
        self.is_stale = True
        self._pump.run(lambda: None)

    def publish_if_due(self, members: int) -> None:
        """Publish a requested view, unless the pause after the previous one still lasts."""
        if self.is_stale and self._long_pause is not None and not self._is_starved():
            self._long_pause.cancel()
            self._long_pause, self._is_pausing, self._lag_s = None, False, 0.0
        if self.is_stale and not self._is_pausing:
            self.is_stale = False
            self._is_pausing = True  # what else changes in this pass is in one view, after it
            if members < _MANY:
                self._loop.call_soon(self._on_next_pass)
            else:
                starved_s = min(_STARVED_FACTOR * _VIEW_PAUSE_S * members, _STARVED_S_MAX) * self._is_starved()
                pause_s = max(_VIEW_PAUSE_S * members, starved_s) + self._lag_s
                timer = self._loop.call_later(pause_s, self._on_view_pause, self._loop.time() + pause_s)
                self._long_pause = timer if starved_s else None
            self._is_gathering = members >= _MANY
            self._publish()
            self._release_facts()
            for waiter in list(self._waiters):
                settle(waiter)

    def _release_facts(self) -> None:
        held, self._held = self._held, []
        for fact in held:
            self._tell(fact)

    def _on_view_pause(self, due: float) -> None:
        self._long_pause, self._is_gathering = None, False
        self._lag_s = min(_VIEW_LAG_S_MAX, _VIEW_LAG_FACTOR * (self._loop.time() - due))
        self._on_next_pass()

    def _on_next_pass(self) -> None:
        self._is_pausing = False
        if self.is_stale:
            self._pump.run(lambda: None)
        else:
            self._release_facts()
