"""Passes runs of events to a handler, by the mechanisms of casts: one decoding for the run, and no job for an event.

A plain `def` handles the run where it arrives. For an `async def`, the run waits as one entry in the workers' queue,
and counts towards the limits of the subscription's queue. Each event begins in a clean context.
"""

import contextvars
import functools
import itertools
from collections.abc import Callable, Coroutine, Iterable, Iterator
from types import CoroutineType
from typing import Any

import msgspec

from fdn.events.event_runs import RUN_EVENTS_MIN, SharedRun
from fdn.events.queue import COPIED_BYTES_MAX, EventQueue
from fdn.handlers.inline_runs import run_inline
from fdn.handlers.worker_tasks import CastRun, WorkerTasks, WorkItem
from fdn.messages.binding import Signature
from fdn.messages.message_metrics import MeterTable, RunTimer
from fdn.runtime.data.data_plane import Ticket
from fdn.scopes.process_exits import from_signal
from fdn.values.unset_marks import has_json_mark, may_have_json_marks

__all__ = ("HandlerRuns",)

_unpack = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def _is_plain(run: SharedRun) -> bool:
    """Return whether a handler takes a run as a whole. It does if the events differ only in their payloads."""
    return run.heads is None and run.count >= RUN_EVENTS_MIN


class _SubjectTimer(RunTimer):
    """A timer that looks its meter up each time, because the table may merge the meters of similar subjects."""

    __slots__ = ("_meters", "_subject")

    def __init__(self, meters: MeterTable, subject: str, messages: Iterator[Any]) -> None:
        super().__init__(meters[subject], messages, meters.now)
        self._meters = meters
        self._subject = subject

    def stop(self, unfinished: int = 0) -> float:
        self._meter = self._meters[self._subject]
        return super().stop(unfinished)


class HandlerRuns:
    """The runs of one subscription, whose handler takes only the payload.

    Attributes:
        fresh_context: Makes the context of a plain `def`.
        make_job: Makes the job of an event whose handler has suspended or failed, from its subject, its origin and the
            time at which it began.
        on_failed: Called with the subject and the error of a plain `def`.
        on_coroutine: Called with the subject, the origin and the coroutine that a plain `def` has returned.
        on_exhausted: Called when the last event of a queued run has begun.
    """

    fresh_context: Callable[[], contextvars.Context]
    make_job: Callable[[str, str, float], WorkItem]
    on_failed: Callable[[str, BaseException], None]
    on_coroutine: Callable[[str, str, Coroutine[Any, Any, Any]], None]
    on_exhausted: Callable[[], None]

    def __init__(
        self,
        function: Callable[[Any], Any],
        signature: Signature,
        meters: MeterTable,
        queue: EventQueue,
        workers: WorkerTasks,
    ) -> None:
        self._function = function
        self._signature = signature
        self._meters = meters
        self._queue = queue
        self._workers = workers
        self._served: set[str] = set()  # the subject of the run that a plain `def` handles

    def run_inline(self, run: SharedRun, ticket: Ticket) -> int:
        """Run a plain `def` for each event. Return the number of events that have begun."""
        payloads = self._decode(run.packed) if _is_plain(run) else None
        if payloads is None:
            return 0
        meters, began, uncounted = self._meters, self._meters.now(), 0

        def on_failed(subject: str, error: BaseException) -> None:
            nonlocal uncounted
            uncounted += 1
            meters[subject].failed(meters.now(), None, run.origin, error, 0, subject)
            self.on_failed(subject, error)

        def on_result(result: Any) -> None:
            nonlocal uncounted
            if type(result) is CoroutineType:
                uncounted += 1
                self.stop_inline()
                self.on_coroutine(run.subject, run.origin, result)

        self._served = {run.subject}
        begun = run_inline(
            self._function, payloads, run.subject, self._served, on_failed, self.fresh_context, on_result=on_result
        )
        meters[run.subject].ran(meters.now() - began, begun - uncounted)
        return begun

    def stop_inline(self) -> None:
        """Begin no further event of the run that a plain `def` handles."""
        self._served.clear()

    def put(self, run: SharedRun, ticket: Ticket) -> int:
        """Queue a run for an `async def`. Return the number of queued events, which is all or none."""
        if not _is_plain(run):
            return 0
        subject, origin, packed = run.subject, run.origin, run.packed
        bytes_each = len(packed) // run.count
        if not self._queue.add_run(run.count, bytes_each, ticket):
            return 0
        if self._queue.on_more is not None:
            self._queue.on_more()  # queues the jobs of the earlier events
        # The places are filled when the first event begins, because the queue's limit counts encoded bytes.
        places: list[Any] = [None] * run.count
        messages = iter(places)
        taken = self._queue.take_each(messages, bytes_each)
        begin = self._begin(packed.copy() if len(packed) <= COPIED_BYTES_MAX else packed, places, taken)
        timer = _SubjectTimer(self._meters, subject, messages)

        def make_job() -> WorkItem:
            return self.make_job(subject, origin, timer.stop(1))

        self._workers.put_run(
            CastRun(messages, itertools.chain.from_iterable(begin), make_job, self.on_exhausted, timer)
        )
        return run.count

    def _begin(
        self, packed: msgspec.Raw, places: list[Any], taken: Iterator[Any]
    ) -> Iterator[Iterable[Coroutine[Any, Any, Any]]]:
        """Decode a run into `places`, and yield the iterator of its handler's coroutines."""
        payloads = self._decode(packed)
        places[:] = payloads or _unpack(packed)
        yield map(self._function if payloads else self._decode_and_handle, taken)

    async def _decode_and_handle(self, body: msgspec.Raw) -> None:
        await self._function(*self._signature.arguments(body))

    def _decode(self, packed: msgspec.Raw) -> list[Any] | None:
        """Return the payloads of a run, or None if one of them is invalid, or needs a conversion from JSON."""
        try:
            # Only a model accepts an unconverted value.
            if self._has_models and may_have_json_marks(packed) and any(map(has_json_mark, _unpack(packed))):
                return None
            return self._decode_all(packed)
        except BaseException as error:  # a payload's `__post_init__` may raise anything
            if from_signal(error):
                raise
            return None

    @functools.cached_property
    def _has_models(self) -> bool:
        return getattr(self._signature.single, "models", None) is not None

    @functools.cached_property
    def _decode_all(self) -> Callable[[msgspec.Raw], list[Any]]:
        single = self._signature.single
        assert single is not None
        return self._signature.decoder_of(list[single.type]).decode  # type: ignore[name-defined]  # known at run time only
