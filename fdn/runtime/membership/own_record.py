"""The record that this node gossips about itself, and the watchdog that supplies its health.

The record holds the node's services and subscriptions (its *offers*), its Raft status, the bytes of its parts, and the
state of the user's loop. Each change publishes the whole record, which anti-entropy then replicates to all members.

This module also drives `StallWatch`: it sends heartbeats (*beats*) to the user's loop, and republishes the record when
that loop stalls or recovers. In a large or loaded cluster, the beats to an idle loop share wake-ups with other timers.
"""

import asyncio
import logging
import os
import zlib
from collections.abc import Callable
from typing import Final

import msgspec

from fdn import __version__
from fdn.parts import PARTS
from fdn.runtime.control.control_interface import DataPlaneSide
from fdn.runtime.diagnostics import facts
from fdn.runtime.diagnostics.stall_watch import StallAction, StallWatch
from fdn.runtime.membership.view import NodeRecord, NodeState, Standing
from fdn.scopes.background import cancel
from fdn.settings import DataSettings
from fdn.topologies.records import PLAIN_BYTES_MAX, RecordsSettings
from fdn.topologies.swim import Tick

__all__ = ("DISPENSABLE", "LARGE_OFFERS_BYTES_MAX", "OFFERS_BYTES_MAX", "OwnRecord")

# Beside the offers, the record holds the node's state, and each part's bytes with their name and framing.
_PARTS_BYTES_MAX: Final = sum(each.record_bytes_max + len(each.name) + 4 for each in PARTS if each.record_bytes_max)
# 240 bytes are reserved for the node's state. The result must not shrink, or a node with many services would not start.
OFFERS_BYTES_MAX: Final = PLAIN_BYTES_MAX - 240 - _PARTS_BYTES_MAX
# The limit if all members read compressed offers. The reserve also holds what compression may add.
LARGE_OFFERS_BYTES_MAX: Final = RecordsSettings().record_bytes_max - 2 * PLAIN_BYTES_MAX

DISPENSABLE: Final = "?"  # begins the name of a part's bytes that give way when the offers fill the record
_STATE_BYTES_MAX: Final = 1024  # generous room for the node's state, and the names and framing of the parts' bytes
_log = logging.getLogger(__name__)
_TIMER_DELAY_S_MIN = 0.001
_IDLE_AFTER = 8  # consecutive beats that found the user's loop asleep, after which the loop counts as idle
_IDLE_INTERVALS = 4  # the next beat to an idle loop may wait this many beat intervals for another timer
# A factor on the stall limits, in a join storm on a starved machine. There, each report of a stall costs every member a
# new view.
_STORM_STALL_FACTOR = 10.0
_TICK = Tick()


class OwnRecord:
    """Composes and publishes this node's record. All methods belong to the control plane's loop.

    Args:
        settings: The beat interval, and the limits for a blocked user loop.
        data_side: Carries beats and facts to the user's loop.
        publish: Called with the record whenever it may have changed.
        adapts: Whether this node's `topology` is unset or "auto".

    Attributes:
        watch: Measures the lag of the user's loop. It has its own timer, because a beat concerns no other core.
        on_stall: Callbacks for when the user's loop has become stalled or wedged, even on a starved machine.
    """

    def __init__(
        self,
        settings: DataSettings,
        loop: asyncio.AbstractEventLoop,
        data_side: DataPlaneSide,
        publish: Callable[[NodeRecord], None],
        *,
        adapts: bool = False,
    ) -> None:
        self._adapts = adapts
        self._idle_delay_s = _IDLE_INTERVALS * settings.beat_interval_s
        self.watch = StallWatch(settings.beat_interval_s, settings.stall_warn_s, settings.stall_max_s)
        self.on_stall: list[Callable[[], None]] = []
        self._loop = loop
        self._data_side = data_side
        self._publish = publish
        # nil, as MessagePack
        self._offers: msgspec.Raw = msgspec.Raw(b"\xc0")
        self._bytes_max = PLAIN_BYTES_MAX
        self._draining = False
        self._raft_status: Standing | None = None
        self._parts: dict[str, bytes] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_watching = False
        self._asleep_count = 0
        # Placeholders until `start`: `bool`, called without an argument, returns False.
        self._is_starved: Callable[[], bool] = bool
        self._is_join_storm: Callable[[], bool] = bool

    def start(
        self,
        on_timer: Callable[[float], None],
        may_defer_beats: Callable[[], bool] = bool,
        is_starved: Callable[[], bool] = bool,
        is_join_storm: Callable[[], bool] = bool,
    ) -> None:
        """Begin to watch the user's loop.

        Args:
            on_timer: Called with the due time whenever the beat timer fires, which reveals the control plane's own lag.
            may_defer_beats: Returns whether the beats to an idle loop may wait for `on_wake`.
            is_starved: Returns whether the machine lacks processors. All its loops then stall, so the state `STALLED`
                is not gossiped.
            is_join_storm: Returns whether a join storm is in progress.
        """
        self._is_join_storm = is_join_storm
        self._is_starved = is_starved
        self._may_defer_beats = may_defer_beats
        self._report_timer = on_timer
        self._is_watching = True
        self._set_timer()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        self._is_watching = False
        self._set_timer()

    @property
    def is_responsive(self) -> bool:
        """Whether the user's loop is not wedged, which means blocked for `data.stall_max_s`."""
        return self.watch.state is not NodeState.WEDGED

    @property
    def lag_s(self) -> float:
        """The lag of the user's loop: that of the last beat, or the age of the beat in flight if that is higher."""
        return max(self.watch.last_lag_s, self.watch.lag_s(self._loop.time()))

    def offer(self, offers: bytes, draining: bool) -> None:
        """Publish this node's encoded services and subscriptions, and whether it is draining."""
        is_large = len(offers) > OFFERS_BYTES_MAX
        self._offers = msgspec.Raw(msgspec.msgpack.encode(zlib.compress(offers, 1)) if is_large else offers)
        self._bytes_max = RecordsSettings().record_bytes_max if is_large else PLAIN_BYTES_MAX
        self._draining = draining
        self.publish()

    def set_raft_status(self, raft_status: Standing) -> None:
        self._raft_status = raft_status
        self.publish()

    def set_part(self, name: str, data: bytes) -> None:
        """Replace a part's bytes. Empty bytes remove the entry."""
        if data != self._parts.get(name, b""):
            self._parts = {part: held for part, held in {**self._parts, name: data}.items() if held}
            self.publish()

    def publish(self) -> None:
        """Compose the record from the current state, and publish it."""
        state = NodeState.DRAINING if self._draining else self.watch.state
        if state is NodeState.STALLED and self._is_starved():
            state = NodeState.SERVING
        lag_ms = int(self.watch.lag_s(self._loop.time()) * 1000) if state is not NodeState.SERVING else 0
        record = NodeRecord(
            state, lag_ms, self._offers, self._raft_status, self._parts, os.getpid(), __version__, self._adapts
        )
        free_bytes = self._bytes_max - len(self._offers) - sum(map(len, self._parts.values()))
        if free_bytes < _STATE_BYTES_MAX:
            needed = {name: data for name, data in self._parts.items() if not name.startswith(DISPENSABLE)}
            record = msgspec.structs.replace(record, parts=needed)
        if self._raft_status is not None and self._raft_status.problems:
            # Offers may fill the record. To fit, drop first the texts of the problems, and then the problems
            # themselves.
            for problems in (dict.fromkeys(self._raft_status.problems, "see its log"), {}):
                if len(msgspec.msgpack.encode(record)) > self._bytes_max:
                    raft_status = msgspec.structs.replace(self._raft_status, problems=problems)
                    record = msgspec.structs.replace(record, standing=raft_status)
        self._publish(record)

    def on_wake(self) -> None:
        """Send a deferred beat to an idle loop, because another timer has woken this loop anyway."""
        if self._timer is not None and self._asleep_count >= _IDLE_AFTER:
            self._tick()

    def on_beat(self) -> None:
        """Record the reply of the user's loop to a beat, and publish a recovery from a stall."""
        now = self._loop.time()
        # `on_reply` returns True if this reply ends a stall.
        if self.watch.on_reply(now):
            self._data_side.fact(facts.DataPlaneRecovered(now, self.watch.last_lag_s))
            self.publish()
        self._set_timer()

    def carry_out(self, effect: StallAction) -> None:
        """Send a beat, or report a stall in the log, as a fact and in the record."""
        if effect is StallAction.BEAT:
            # True means that the user's loop is idle and will not reply, so the beat counts as answered.
            if self._data_side.beat():
                self.watch.on_reply(self._loop.time())
                self._asleep_count = self._asleep_count + 1 if self._may_defer_beats() else 0
            else:
                self._asleep_count = 0
            return
        now = self._loop.time()
        lag, where = self.watch.lag_s(now), self._data_side.blocking_code()
        self.watch.note_stall(where, now)
        _log.warning(
            "the event loop has been blocked for %.1f s: %s",
            lag,
            where,
            extra={"lag_s": lag, "state": self.watch.state},
        )
        self._data_side.fact(facts.DataPlaneLagging(now, lag, self.watch.state, where))
        self.publish()
        for callback in self.on_stall:
            callback()

    def _set_timer(self) -> None:
        cancel(self._timer)
        self._timer = None
        if self._is_watching and (due := self.watch.next_deadline()) is not None:
            due = max(due, self._loop.time() + _TIMER_DELAY_S_MIN)
            if self._asleep_count >= _IDLE_AFTER:
                due += self._idle_delay_s
            self._timer = self._loop.call_at(due, self._on_timer, due)

    def _on_timer(self, due: float) -> None:
        self._timer = None
        try:
            self._report_timer(due)
        finally:
            self._tick()

    def _tick(self) -> None:
        try:
            if self.watch.state is NodeState.SERVING:
                self.watch.timeout_factor = _STORM_STALL_FACTOR if self._is_join_storm() and self._is_starved() else 1.0
            for effect in self.watch.handle(_TICK, self._loop.time()):
                self.carry_out(effect)
        finally:
            self._set_timer()
