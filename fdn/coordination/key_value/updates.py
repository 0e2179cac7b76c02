"""`kv.update`: optimistic read-modify-write with compare-and-set, for nodes and clients.

The callers of one handle take turns on a key, and each starts from the entry that its predecessor wrote. So only
processes compete, and a process that loses backs off for a few round trips.

A process near the leader would win every race. For fairness, a winner leaves a *gap* before its next write of the key
(`_after_gap`):

- There is no gap if the key's last write is unknown, or more than `_GAP_TRIPS_MAX` round trips old.
- There is a gap after `_TURNS_MAX` writes in a row, so that an unnoticed rival gets a chance.
- Before that, there is a gap only if `gap_trips` is above 0 and no further caller of this handle waits.

A gap is random up to `gap_trips`, and at least `_GAP_TRIPS_MIN`. A contended write more than doubles `gap_trips`, up to
`_GAP_TRIPS_MAX`. Any other write halves it.
"""

import asyncio
import collections
import inspect
import math
import random
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from fdn.coordination.key_value.kv_validation import cas_condition
from fdn.coordination.key_value.unknown_fields import with_unknown_fields
from fdn.errors import BadRequest, DeadlineExceeded
from fdn.messages.kv_codec import encode_kv_value, kv_value_decoder
from fdn.scopes.background import done_within
from fdn.values.raw_values import valid_text

if TYPE_CHECKING:
    from fdn.coordination.key_value.verbs import KvMethods

__all__ = ("KvUpdater",)

# Delays are counted in round trips of a write.
_GAP_TRIPS_MIN: Final = 6
_GAP_TRIPS_MAX: Final = 48
_TURNS_MAX: Final = 16  # writes of one process between two gaps, while its callers wait or it has no rival
# The longest random backoff after a lost race.
_BACKOFF_TRIPS: Final = 6
_TRIP_S_MIN: Final = 0.0005
_TRIP_S_MAX: Final = 0.1


class _LastWrite(NamedTuple):
    """The latest successful write of a handle. It can stand in for the stored entry, which saves a read.

    Attributes:
        trip_s: The round-trip time of the write.
        gap_trips: The upper bound of the next gap, in round trips.
    """

    key: str
    value: bytes
    modified: int
    sent_at: float
    trip_s: float
    gap_trips: float = 0.0
    turns: int = 0  # the writes since the last gap


_NOTHING: Final = _LastWrite("", b"", 0, -math.inf, 0.0)


class KvUpdater:
    """The running updates of one `kv` handle. On a blocking client, the callers are threads."""

    def __init__(self, kv: "KvMethods[Any, Any, Any, Any]") -> None:
        self._kv = kv
        self._clock = clock = kv._port.steady
        self._blocks = blocks = kv._port.blocks
        # seeded from the clock, so that runs in virtual time are reproducible
        self._random = (random.Random() if blocks else random.Random(clock())).random
        self._lock = threading.Lock()
        self._queues: dict[str, collections.deque[Any]] = {}  # an event for each caller; the first caller has its turn
        self._written: dict[str, _LastWrite] = {}  # for the keys in `_queues`
        # The latest write of any key. It outlives the key's queue of callers.
        self._last = _NOTHING

    async def run(self, key: str, kind: Any, function: Callable[[Any], Any], default: Any, **options: Any) -> Any:
        """Update one key, and return the new value. The `options` are those of `Kv.txn`.

        No attempt begins after the timeout. An attempt gets its full time, so that its outcome is known.
        """
        timeout_s = self._kv._timeout(options["timeout"])
        valid_text("the key", key)
        if not callable(function):
            raise BadRequest(f"update({key!r}): {function!r:.80} is not a function", hint="such as lambda n: n + 1")
        if timeout_s <= 0:
            raise BadRequest(f"timeout={timeout_s:g}", hint="expected seconds above 0; math.inf sets no limit")
        decode = kv_value_decoder(kind)
        initial = None if default is None else encode_kv_value(default, kind, may_omit=True)
        began_at, conflicts = self._clock(), 0
        turn = self._enter(key)
        try:
            await self._wait(turn, timeout_s)
            last = await self._after_gap(key)
            entry: Any = last if last.sent_at > began_at else None  # as fresh as a read
            # `turn` is unset if the wait for it has timed out.
            while turn.is_set() and (left_s := began_at + timeout_s - self._clock()) > 0:
                entry = entry or await self._kv.get(key, timeout=left_s if conflicts else timeout_s)
                current = initial if entry is None else entry.value
                new = await self.compute(function, None if current is None else decode(key, current))
                data = encode_kv_value(new, kind, await self._kv._may_omit(timeout_s))
                if entry is not None:
                    data = with_unknown_fields(key, entry.value, data, kind)
                sent_at = self._clock()
                former = 0 if entry is None else entry.modified
                result = await self._kv._write_if(cas_condition(key, former, None), data, **options)
                if not result.succeeded:
                    entry = next(iter(result.rows[0]), None)
                    conflicts += 1
                    # every second attempt starts at once, from the entry that the failed one read
                    if conflicts % 2 == 0:
                        trips = self._random() * _BACKOFF_TRIPS
                        # A new event is never set, so this is a sleep that works for threads and tasks.
                        await self._wait(self._event(), trips * self._trip_s(sent_at))
                        entry = None
                else:
                    # Another process writes the key too: this update has lost a race, or the key has changed since
                    # `last`.
                    is_contended = conflicts or (
                        last.modified and entry is not None and entry.modified != last.modified
                    )
                    gap = (
                        min(2 * last.gap_trips + _GAP_TRIPS_MIN, _GAP_TRIPS_MAX)
                        if is_contended
                        else last.gap_trips // 2
                    )
                    self._last = _LastWrite(
                        key, data, result.revision, sent_at, self._trip_s(sent_at), gap, last.turns + 1
                    )
                    self._written[key] = self._last
                    return kv_value_decoder(kind, checks_fields=False)(key, data)
        finally:
            self._leave(key, turn)
        raise DeadlineExceeded(
            f"{key!r} was not updated within {timeout_s:g} s: other callers kept changing it",
            hint="this call wrote nothing; allow more time, or spread the updates over more keys",
            maybe_carried_out=False,
            conflicts=conflicts,
        )

    async def _after_gap(self, key: str) -> _LastWrite:
        """Leave a gap for other processes if one is due, and return this handle's recent write of the key."""
        last = self._written.get(key, self._last)
        idle_s = self._clock() - last.sent_at - last.trip_s
        if last.key != key or idle_s > _GAP_TRIPS_MAX * last.trip_s:
            return _NOTHING
        if last.turns < _TURNS_MAX and (len(self._queues[key]) > 1 or not last.gap_trips):
            return last
        trips = max(self._random() * last.gap_trips, _GAP_TRIPS_MIN)
        await self._wait(self._event(), trips * last.trip_s - idle_s)
        # Another process may have written during the gap. `-math.inf` makes `run` read the key again.
        return last._replace(sent_at=-math.inf, turns=0)

    async def compute(self, function: Callable[[Any], Any], current: Any) -> Any:
        """Call a program's function, and await its result if necessary."""
        new = function(current)
        if not inspect.isawaitable(new):
            return new
        if self._blocks:
            # Close a coroutine, so that Python does not warn that it was never awaited.
            getattr(new, "close", bool)()
            raise BadRequest("a blocking client cannot run an `async def` here", hint="pass a plain function")
        return await new

    def _trip_s(self, sent_at: float) -> float:
        return min(max(self._clock() - sent_at, _TRIP_S_MIN), _TRIP_S_MAX)

    def _event(self) -> Any:
        return threading.Event() if self._blocks else asyncio.Event()

    async def _wait(self, event: Any, seconds: float) -> None:
        if self._blocks:
            event.wait(seconds)
        elif not event.is_set():
            await done_within(seconds, event.wait())

    def _enter(self, key: str) -> Any:
        """Join the key's queue of callers, and return an event that is set on this caller's turn."""
        turn = self._event()
        with self._lock:
            queue = self._queues.setdefault(key, collections.deque())
            queue.append(turn)
            queue[0].set()
        return turn

    def _leave(self, key: str, turn: Any) -> None:
        with self._lock:
            queue = self._queues[key]
            queue.remove(turn)
            if queue:
                queue[0].set()
            else:
                del self._queues[key]
                self._written.pop(key, None)
