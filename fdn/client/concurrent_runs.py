"""Runs a subscription's handler for several events at once, in tasks or on threads.

One reader takes the events in order, and starts a *run*, a task or thread, for each. With `ordered_by`, an event whose
key is being handled is held back, and that key's run takes it next. The reader waits while all runs are busy or too
many events are held back. Further events then stay in the subscription's own bounded queue.

The lock guards the number of runs and the keys. No user code but a key's hash runs under it, and nothing waits under
it.
"""

import functools
import threading
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from fdn.client.awaitables import resolved
from fdn.client.backlog_reports import locator
from fdn.events.handler_options import OrderedBy, field_of, own_subscription_var
from fdn.events.key_order import KeyOrder
from fdn.messages.holdups import Holdup

if TYPE_CHECKING:
    from fdn.client.event_reader import EventReader
    from fdn.warnings.kinds import Warn

__all__ = ("ConcurrentRuns",)

_HELD_MAX: Final = 8192  # events held back; as many as a client's queue holds
_HELD_BYTES_MAX: Final = 64 * 1024 * 1024  # their size on the wire
_Taken: TypeAlias = tuple[Any, Callable[[], None]]  # an event, and the function that reports it as handled


class ConcurrentRuns:
    """The runs of one subscription with `concurrency` above 1.

    Attributes:
        running: The number of runs.
        order: The keys that are being handled, and the events that they hold back.
    """

    def __init__(
        self, reader: "EventReader[Any]", concurrency: int, ordered_by: OrderedBy | None, warn: "Warn"
    ) -> None:
        self.order: KeyOrder[_Taken] = KeyOrder(_HELD_MAX, _HELD_BYTES_MAX)
        self._reader = reader
        self._concurrency = concurrency
        self._ordered_by = ordered_by
        self._warn = warn
        self.running = 0
        self._runners: dict[Hashable, tuple[object, Any]] = {}  # each key's run and its task or thread, oldest first
        self._lock = threading.Lock()
        self._changed = reader._new_flag()

    async def begin(self, event: Any) -> None:
        """Start a run for the event that was read last, or hold the event back.

        Return when the reader may take another event.
        """
        report = self._reader._defer_report()
        try:
            hash(key := self._key_of(event))
        except (Exception, SystemExit) as error:  # as on a node, an event fails if its key cannot be computed
            self._reader._log_failure(error)
            report()
            return
        with self._lock:
            if may_begin := self.order.begin(key):
                self.running += 1
            # `hold` returns True if the event has replaced a held event of its conflation series.
            elif self.order.hold(key, (event, report), self._reader._size_of(event), self._reader._series_of(event)):
                self._reader._superseded += 1
        if may_begin:
            self._reader._start(functools.partial(self._run, key, (event, report)))
        await self._wait(lambda: self.running < self._concurrency and not self.order.full)

    async def finish(self) -> None:
        """Wait for the end of all runs."""
        await self._wait(lambda: not self.running)

    def drop_held(self) -> None:
        """Drop and count the events that still wait for their keys, because the subscription has ended."""
        with self._lock:
            held = self.order.clear()
        if held:
            self._reader._on_unhandled([event for event, _ in held])

    def holdup(self, waiting: int) -> Holdup | None:
        """Return the run that blocks other events, or None.

        That is the oldest run for which events of its key wait, or else the youngest run if all slots are taken.
        """
        with self._lock:
            for key, (run, runner) in self._runners.items():
                if self.order.held_by(key):
                    return Holdup(run, waiting, locator(runner))
            if not waiting or len(self._runners) < self._concurrency:
                return None
            run, runner = next(reversed(self._runners.values()))
        return Holdup(run, waiting, locator(runner))

    def _key_of(self, event: Any) -> Hashable:
        if self._ordered_by is None or not hasattr(event, "payload"):  # a `Gap` has no payload
            return object()
        if isinstance(self._ordered_by, str):
            return field_of(self._ordered_by, self._reader.pattern, self._warn, event.payload)
        return self._ordered_by(event)

    async def _run(self, key: Hashable, taken: _Taken | None) -> None:
        """Handle an event, and then each event that was held back for its key."""
        own_subscription_var.set(self._reader)
        runner = self._reader._current_runner()
        try:
            while taken is not None:
                event, report = taken
                with self._lock:
                    self._runners[key] = object(), runner
                await self._reader._handle(event)
                report()
                with self._lock:
                    del self._runners[key]
                    taken = None if self._reader._is_closed() else self.order.done(key)
                self._changed.set()
        finally:
            with self._lock:
                self.running -= 1
            self._changed.set()

    async def _wait(self, is_reached: Callable[[], bool]) -> None:
        while not is_reached():
            await resolved(self._changed.wait())
            self._changed.clear()  # before the next check, so that no change is missed
