"""A node's built-in message metrics: counts, errors and durations by activity and target.

An activity is a kind of message and its direction, such as `call.in`. The `Recorder` is an observer. The busiest paths
skip `begin` and `end`, and call a `Meter` once with a clock reading that they already have. Writers run on the user's
loop; any thread may read.

A message without a duration is counted by adding to `Meter.untimed`, which other modules do directly. That counter only
grows, and each fold books its increase into the histogram.

In a *flood* of fast messages, only one in 64 is timed. A flood begins when `Meter.sample` sees `_FLOOD_MESSAGES` runs
within one window. Each sample then moves `untimed_max` ahead, and the dispatching code skips the clock until `untimed`
reaches it. One slow sample, or a window with too few messages, ends the flood.

A target counts under the first of these meters that applies:

1. The existing meter of its own name.
2. For an event, the meter of its *shape*: the subject with `*` for its ids. See `fdn.messages.subject_shapes`.
3. A new meter, while the table has fewer than `targets_max`.
4. In a full table, the meter of a declared pattern that covers it, or else `OTHER`.
"""

import asyncio
import logging
import operator
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, TypeVar, get_args

import msgspec

from fdn.errors import Cancelled, Error
from fdn.messages.drop_log import DropLog
from fdn.messages.observers import Activity, Observer, combined
from fdn.messages.spans import CANCEL_SLACK_S, SpanRing, group_key
from fdn.messages.subject_shapes import SubjectShapes, has_digit
from fdn.metrics.error_share import is_callers_fault, is_handler_fault
from fdn.metrics.histogram import HistogramMetric
from fdn.scopes.context import Scope, scope_var
from fdn.transports.wire.envelope import Envelope
from fdn.values.wildcards import includes

__all__ = ("OTHER", "FoldedSubject", "Meter", "MeterTable", "Recorder", "RunTimer", "WorkMeters")

T = TypeVar("T")
# The name under which targets and error kinds beyond their limits are counted.
OTHER: Final = "(other)"

_log = logging.getLogger(__name__)
_MAY_BE_SLOW: Final = ("call.out", "call.in", "cast.in", "event.in")
_P99_SAMPLES_MIN: Final = 1000
_ERROR_KINDS_MAX: Final = 16
_TARGET_CHARACTERS_MAX: Final = 255
_FLOOD_WINDOW_S: Final = 0.05
_FLOOD_MESSAGES: Final = 1000  # within one window
_FLOOD_GAP_S: Final = _FLOOD_WINDOW_S / _FLOOD_MESSAGES
_FLOOD_UNTIMED: Final = 63  # messages between two timed ones


class Meter(HistogramMetric):
    """The durations and errors of one activity and target.

    Attributes:
        untimed: Messages that were only counted. Each gets the duration of the last `sample`, or 0.
        untimed_max: A plain handler need not be timed while `untimed` is below this number.
        handler_faults: The part of `errors` that counts against the handler despite its class.
        retries: Further tries of outgoing calls.
        running: When each unfinished run began, by the `id` of an object of that run. Only `WorkMeters` has any.
    """

    __slots__ = (
        "_booked",
        "_is_call",
        "_is_flood",
        "_now",
        "_ring",
        "_sample_s",
        "_slow_s",
        "_spans",
        "_streak",
        "_streak_at",
        "_was_slow",
        "activity",
        "errors",
        "handler_faults",
        "retries",
        "running",
        "target",
        "untimed",
        "untimed_max",
    )

    def __init__(self, activity: str, target: str, now: Callable[[], float], spans: SpanRing) -> None:
        super().__init__(target)
        self._spans, self._ring = spans, spans.entries
        self._slow_s = spans.slow_min_s if activity in _MAY_BE_SLOW else float("inf")
        # `_was_slow`: a span has exceeded `_slow_s`, so that this threshold follows the p99.
        self._was_slow = self._is_flood = False
        self._is_call = activity.startswith("call")
        self.activity = activity
        self.target = target
        self.errors: dict[str, int] = {}
        self.handler_faults: dict[str, int] = {}
        self.running: dict[int, float] = {}
        # `_booked` is the part of `untimed` that the histogram has. `_streak` counts the messages since `_streak_at`,
        # to detect a flood.
        self.untimed = self.untimed_max = self.retries = self._booked = self._streak = 0
        self._sample_s = self._streak_at = 0.0
        self._now = now

    @property
    def meter(self) -> "Meter":
        """This meter. A span names a meter or a `FoldedSubject`."""
        return self

    def done(self, began: float, scope: Scope | None, peer: str, call_id: int = 0, subject: str = "") -> None:
        """Record a message that has just succeeded.

        A caller's `call_id` joins its span to the handler's. The span of a received event keeps its whole `subject`.
        """
        # `_pending` is the base class's buffer of durations. At `_batch` entries, `_fold` moves them into the histogram
        # `_folded`.
        now, pending = self._now, self._pending
        seconds = now() - began
        pending.append(seconds)
        if call_id or scope is not None:
            named = self._named(subject) if subject and subject != self.target else self
            self._ring.append((named, began, seconds, scope, peer, call_id, None))  # a `fdn.messages.spans.RingEntry`
            if scope is not None:
                if scope.headers or scope.tracestate:
                    self._spans.on_headers(scope)
                if (client := scope.client) is not None and self._is_call:
                    (client.durations.get(self) or client.durations_of(self)).observe(seconds)
        if seconds > self._slow_s:
            self._was_slow = True
            self._spans.on_long((self._named(subject), began, seconds, scope, peer, call_id, None))
        if len(pending) >= self._batch:
            self._fold()

    def failed(
        self, began: float, scope: Scope | None, peer: str, error: BaseException, call_id: int = 0, subject: str = ""
    ) -> None:
        """Record a message that has just failed. A cancellation is an error only at the deadline."""
        now = self._now()
        self.observe(now - began)
        self._spans.on_failed((self._named(subject), began, now - began, scope, peer, call_id, None), error)
        is_error = True
        # A cancellation that another node reports (it has a `node`) counts as an ordinary error.
        if not isinstance(error, asyncio.CancelledError | GeneratorExit | Cancelled) or getattr(error, "node", None):
            self.count_exception(error)
        elif scope is not None and 0 < scope.deadline_at <= now + CANCEL_SLACK_S:
            self.count_error("DeadlineExceeded")
        else:
            is_error = False
        if scope is not None and scope.client is not None and self._is_call:
            scope.client.durations_of(self).observe(now - began)
            if is_error:
                scope.client.count_error(self)

    def _named(self, subject: str) -> "Meter | FoldedSubject":
        return FoldedSubject(self, subject[:_TARGET_CHARACTERS_MAX]) if subject else self

    def failed_again(self, kind: str) -> None:
        """Count a message that fdn has refused like the previous one, without a span of its own."""
        self.observe(0.0)
        self.count_error(kind)
        if (group := self._spans.groups.get(group_key(kind, self.target))) is not None:
            group.count += 1

    def count_error(self, kind: str, times: int = 1) -> None:
        """Record the failure of a message that is counted elsewhere."""
        if kind not in self.errors and len(self.errors) >= _ERROR_KINDS_MAX:
            kind = OTHER
        self.errors[kind] = self.errors.get(kind, 0) + times

    def count_exception(self, error: BaseException) -> None:
        """Record a failure under the name of its class, and note whether the handler has caused it."""
        kind = type(error).__name__
        self.count_error(kind)
        if self.activity in ("call.in", "cast.in"):
            is_fault = is_handler_fault(error)
        else:  # a caller uses the verdict that arrived with the reply
            is_fault = self.activity == "call.out" and isinstance(error, Error) and bool(error._is_handlers_fault)
        if is_fault and kind in self.errors:  # errors under `OTHER` count in any case
            self.handler_faults[kind] = self.handler_faults.get(kind, 0) + 1

    def errors_in_share(self) -> dict[str, int]:
        """Return the errors that count against a service, by name."""
        counted = {kind: count for kind, count in self.errors.copy().items() if not is_callers_fault(kind)}
        return self.handler_faults | counted

    def sample(self, began: float) -> None:
        """Record a plain handler's run outside any trace. In a flood, let the next messages go untimed."""
        clock = self._now
        now = clock()
        seconds = now - began
        self._pending.append(seconds)
        # In a flood, one sample stands for the untimed messages too.
        self._streak += 1 + _FLOOD_UNTIMED if self._is_flood else 1
        is_calm = now - self._streak_at > _FLOOD_WINDOW_S or seconds > _FLOOD_GAP_S
        if is_calm or self._streak >= _FLOOD_MESSAGES:
            self._is_flood, self._streak, self._streak_at = not is_calm, 0, now
        if len(self._pending) >= self._batch:
            self._fold()
        if self._is_flood:
            self._sample_s, self.untimed_max = seconds, self.untimed + _FLOOD_UNTIMED

    def ran(self, seconds: float, messages: int) -> None:
        """Record messages that took `seconds` together."""
        if messages:
            with self._lock:
                self._folded.add(seconds / messages, messages)

    def ended(self, began: float, error: BaseException | None = None) -> None:
        """Record a run that has just ended, without a span."""
        self.observe(self._now() - began)
        if error is not None:
            self.count_exception(error)

    def ages_s(self) -> list[float]:
        """Return how long each unfinished run has lasted. Any thread may call it."""
        return [self._now() - began for began in self.running.copy().values()]

    def absorb(self, other: "Meter") -> None:
        """Add everything that another meter has recorded."""
        samples = other.read()
        with self._lock:
            self._folded.merge(samples)
        for kind, times in other.errors.items():
            self.count_error(kind, times)

    def _take_pending(self) -> None:
        """Fold pending samples and untimed messages into the histogram, and update the slow-span threshold."""
        super()._take_pending()
        # follow the p99, so that `on_long` gets fewer spans to reject
        if self._was_slow and self._folded.count >= _P99_SAMPLES_MIN:
            # The factor 0.99 lowers the p99 by one bucket of the histogram.
            self._slow_s = max(self._spans.slow_min_s, 0.99 * (self._folded.quantile(0.99) or 0.0))
            self._was_slow = self._slow_s > self._spans.slow_min_s
        if messages := self.untimed - self._booked:
            self._booked += messages
            self._folded.add(self._sample_s, messages)


class FoldedSubject(msgspec.Struct, eq=False):  # made for each span: a plain class costs more
    """Names the span of an event that counts under the shape of its subject, such as `user.*.seen`."""

    meter: Meter
    subject: str

    @property
    def activity(self) -> str:
        return self.meter.activity

    @property
    def target(self) -> str:
        """The whole subject."""
        name = self.subject if self.subject.isprintable() else _escaped(self.subject)
        return name if name.isprintable() else self.meter.target


class MeterTable:
    """The meters of one activity. Subjects that differ only in ids share a meter.

    Attributes:
        known: A cache of `table[target]`, which hot paths try first. A meter is valid until the next look-up.
        declared: The patterns of subscriptions. They get meters of their own even in a full table.
    """

    def __init__(self, activity: Activity, targets_max: int, now: Callable[[], float], spans: SpanRing) -> None:
        self._spans = spans
        self._activity = activity
        self._targets_max = targets_max
        self._known_max = 8 * targets_max + 64
        self._is_of_events = activity.startswith("event")
        self._shapes = SubjectShapes() if self._is_of_events and targets_max else None
        self._is_full = False
        self.now = now
        self.known: dict[str, Meter] = {}
        self.meters: dict[str, Meter] = {}
        self.declared: dict[str, None] = {}

    def __getitem__(self, target: str) -> Meter:
        meter = self.known.get(target)
        if meter is None:
            name = whole = target if type(target) is str else str(target)
            if len(name) > _TARGET_CHARACTERS_MAX:
                name = name[:_TARGET_CHARACTERS_MAX]
            if not self._is_of_events:
                # All instances of a service (`service@instance`) share one meter.
                name = name.partition("@")[0]
            if not name.isprintable():
                name = _escaped(name)
            meter = self.meters.get(name) or self.meters.get(self.fold(name)) or self._add(name)
            if len(self.known) >= self._known_max:
                self.known.clear()  # an occasional reset drops the subjects that are not used again
            if len(whole) <= _TARGET_CHARACTERS_MAX:
                self.known[target] = meter
        return meter

    def count_untimed(self, counts: Mapping[str, int]) -> None:
        """Count messages that take no time, by target."""
        known = self.known.get
        for target, count in counts.items():
            (known(target) or self[target]).untimed += count

    def declare(self, pattern: str) -> None:
        """Reserve a meter for a subscription's pattern, unless the pattern may hold an id."""
        if len(self.declared) < self._targets_max and self.fold(pattern) == pattern and pattern.isprintable():
            self.declared[pattern] = None

    def fold(self, name: str) -> str:
        """Return the target under which a name without a meter of its own counts. Any thread may call it."""
        if self._shapes is None or (name in self.declared and self._is_named(name)):
            return name
        return self._shapes.fold(name)

    def _is_named(self, name: str) -> bool:
        """Return whether a subscription has declared this name, and it has no digit. It is then never folded."""
        return name in self.declared and not has_digit(name)

    def _add(self, name: str) -> Meter:
        """Return the meter for a new name, after learning subject shapes and applying the limit on targets."""
        if name == OTHER or not name.isprintable():
            name = "(invalid)"
        elif self._shapes is not None and not self._is_full and not self._is_named(name):
            # `family` holds the existing targets that a newly learned shape may cover.
            family = self._shapes.learn_numbers(self.fold(name), self.meters)
            if not family and len(self.meters) >= self._targets_max:
                family = self._shapes.learn_words({it: meter.read().count for it, meter in self.meters.items()})
            self._merge([it for it in family if self.fold(it) != it])
            name = self.fold(name)
        if name not in self.meters and len(self.meters) >= self._targets_max:
            name = self._overflow(name)
        return self.meters.get(name) or self.meters.setdefault(name, self._meter(name))

    def _merge(self, names: list[str]) -> None:
        """Replace the meters of subjects by the meter of their shape, in one step for readers on other threads."""
        if names:
            meters, merged = self.meters.copy(), dict[str, Meter]()
            for name in names:
                shape = self.fold(name)
                if shape not in merged:
                    merged[shape] = self._meter(shape)
                    if shape in meters:
                        merged[shape].absorb(meters[shape])
                merged[shape].absorb(meters.pop(name))
            self.meters = meters | merged
            self.known.clear()

    def _overflow(self, name: str) -> str:
        """Return the target for a new name in a full table: a declared pattern that covers the name, or `OTHER`."""
        if not self._is_full and self._targets_max:
            _log.warning("metrics.targets_max is reached: further targets of %s count as %s", self._activity, OTHER)
        self._is_full = True
        if name in self.declared:
            return name
        return next((it for it in self.declared if ("*" in it or ">" in it) and includes(it, name)), OTHER)

    def _meter(self, name: str) -> Meter:
        return Meter(self._activity, name, self.now, self._spans)


class WorkMeters:
    """The meters of work that is no message: tasks, steps of workflows, alarms of actors, and timers.

    Args:
        meters_max: The number of meters that `meters` lists. A further one only records its spans.
        spans: Takes the span of each run.
    """

    def __init__(self, meters_max: int = 0, spans: SpanRing | None = None) -> None:
        self._meters_max = meters_max
        self._spans = spans or SpanRing()
        self.meters: dict[tuple[str, str], Meter] = {}

    def get(self, activity: str, target: str, now: Callable[[], float]) -> Meter:
        """Return the meter of an activity and a target. `now` is the clock of a new one."""
        if (meter := self.meters.get((activity, target))) is None:
            meter = Meter(activity, target, now, self._spans)
            if len(self.meters) < self._meters_max:
                self.meters[activity, target] = meter
        return meter


class Recorder(Observer):
    """The meters of one node.

    Args:
        targets_max: Targets recorded by name for each activity. 0 turns the recorder off.
        spans: Takes the span of each message.

    Attributes:
        now: The loop's clock, without the method call around it where that is possible.
        drops: Takes the casts and events that this node drops, also while the recorder is off.
        superseded: The number of waiting casts and events that a newer one with `latest=` has replaced.
        otel: The observer that gives spans to OpenTelemetry, for work that is no message. None without the SDK.
        work: The meters of work that is no message.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        targets_max: int = 0,
        spans: SpanRing | None = None,
    ) -> None:
        self.is_on = targets_max > 0
        self.spans = spans if spans is not None and self.is_on else SpanRing()
        self.now = _clock_of(loop)
        self.drops: DropLog = DropLog(
            logging.getLogger(__name__).warning, lambda seconds: loop.call_later(seconds, self.drops.flush)
        )
        self.superseded = 0
        self.otel: Observer | None = None
        self.work = WorkMeters(targets_max, self.spans)
        self.tables = {
            activity: MeterTable(activity, targets_max, self.now, self.spans) for activity in get_args(Activity)
        }
        self.spans.is_stream = lambda target: any(target in self.tables[it].meters for it in ("item.in", "item.out"))

    def begin(self, activity: Activity, target: str, envelope: Envelope | None) -> Any:
        table = self.tables[activity]
        if activity in ("item.in", "item.out"):
            (table.known.get(target) or table[target]).untimed += 1
            return None
        return table, target, self.now(), scope_var.get()

    def end(self, token: Any, peer: str, error: BaseException | None, call_id: int = 0) -> None:
        if token is not None:
            table, target, began, scope = token
            meter = table.known.get(target) or table[target]
            subject = target if meter.activity == "event.in" else ""
            if error is None:
                meter.done(began, scope, peer, call_id, subject)
            else:
                meter.failed(began, scope, peer, error, call_id, subject)

    def combined_with(self, observer: Observer | None) -> Observer | None:
        """Return one observer for this recorder and `observer`, for paths that do not call a meter directly."""
        if not self.is_on:
            return observer
        return self if observer is None else combined((observer, self))

    def timed(self, activity: Activity, send: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
        """Wrap a coroutine function whose first argument is the target."""
        table, now = self.tables[activity], self.now

        async def send_timed(target: str, *arguments: Any) -> T:
            began = now()
            try:
                result = await send(target, *arguments)
            except BaseException as error:
                table[target].failed(began, scope_var.get(), "", error)
                raise
            (table.known.get(target) or table[target]).done(began, scope_var.get(), "")
            return result

        return send_timed if self.is_on else send

    def meters(self) -> list[Meter]:
        return [meter for table in self.tables.values() for meter in table.meters.copy().values() if self.is_on]


class RunTimer:
    """Times the casts of one run (a RUN envelope) that an `async def` handler finishes without waiting."""

    __slots__ = ("_began", "_left", "_messages", "_meter", "_now")

    def __init__(self, meter: Meter, messages: Iterator[Any], now: Callable[[], float]) -> None:
        self._meter = meter
        self._messages = messages
        self._now = now

    def start(self) -> None:
        """Note that a worker begins to take casts."""
        self._began, self._left = self._now(), operator.length_hint(self._messages)

    def stop(self, unfinished: int = 0) -> float:
        """Record the casts taken since `start`, except the last `unfinished`. Returns when the last one began."""
        began, left = self._began, self._left
        self.start()
        taken = left - self._left
        each_s = (self._began - began) / max(1, taken)
        finished = max(0, taken - unfinished)
        self._meter.ran(each_s * finished, finished)
        return self._began - each_s


def _escaped(name: str) -> str:
    """Escape control characters. A lone surrogate stays, so that `MeterTable` counts the name as "(invalid)"."""
    return "".join(it if it.isprintable() or "\ud800" <= it <= "\udfff" else ascii(it)[1:-1] for it in name)


def _clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the loop's clock, or `time.monotonic` where that gives the same time faster or more precisely."""
    is_standard = getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time
    is_rounded = type(loop).__module__ == "uvloop" and abs(loop.time() - time.monotonic()) < 1  # to milliseconds
    return time.monotonic if is_standard or is_rounded else loop.time
