"""A sampling profiler of one node, for the rules of `fdn advise`.

It runs on the control plane's loop, and only during a request.
"""

import asyncio
import collections
import contextlib
import heapq
import inspect
import os
import threading
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from fdn.metrics.query import MetricSeries
from fdn.metrics.thread_frames import current_frames
from fdn.runtime.diagnostics.folded_stacks import is_user_file
from fdn.runtime.loops.loop_call import run_on
from fdn.scopes.background import start_task
from fdn.services.foresight.advice_rules import PERIOD_S, InlineHandler, KeyLoad, NodeProfile, WorkerLoad
from fdn.services.foresight.signals import is_handled

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("PROFILE_METRICS", "NodeProfiler")

PROFILE_METRICS: Final = ("fdn_message_duration_seconds", "fdn_process_cpu_seconds_total")

_SAMPLE_S: Final = 0.02  # time between two samples; a sample that is delayed this long has found the loop blocked
_LAST_SAMPLE_TIMEOUT_S: Final = 0.5
_KEYS_MAX: Final = 5
_OWN_LIBRARY: Final = f"{os.sep}zmq{os.sep}"
_LOOP_FILES: Final = tuple(os.path.join("asyncio", name) for name in ("events.py", "base_events.py", "runners.py"))


class NodeProfiler:
    """One profiling run.

    It samples the queues on the user's loop, and reads that loop's stack when a sample is late.
    """

    def __init__(self, kernel: "Kernel", watch_s: float) -> None:
        self._kernel = kernel
        self._profile = NodeProfile(node=kernel.identity.name, watch_s=watch_s)
        # the thread of the user's loop; None until the first sample has run
        self._thread: int | None = None
        self._workers: dict[str, WorkerLoad] = {}
        # each actor's total calls and calls in flight at the first sample
        self._actors: dict[tuple[str, str], tuple[int, int]] = {}

    async def run(self, history: Iterable[MetricSeries]) -> NodeProfile:
        """Profile the node, and return the measurements.

        Args:
            history: The steps of `PROFILE_METRICS` by service and direction, from which the workers' past load is
                added.
        """
        kernel, profile, loop = self._kernel, self._profile, asyncio.get_running_loop()
        end, began_cpu_s, blocked_s = loop.time() + profile.watch_s, time.process_time(), profile.blocked_s
        while (seen_at := loop.time()) < end:
            sample = start_task(self._run_on_user_loop(self._sample, end - seen_at))
            try:
                # while the sample is overdue, the loop is blocked; charge the time to the line that it is running
                while not (await asyncio.wait([sample], timeout=_SAMPLE_S))[0]:
                    if place := self._blocking_line():
                        blocked_s[place] = blocked_s.get(place, 0.0) + loop.time() - seen_at
                    seen_at = loop.time()
            finally:
                sample.cancel()
            await asyncio.sleep(_SAMPLE_S)
        profile.cores = (time.process_time() - began_cpu_s) / profile.watch_s
        await self._run_on_user_loop(self._last_sample, _LAST_SAMPLE_TIMEOUT_S)
        profile.stalls = [it for it in kernel.control.stalls if loop.time() - it.at < PERIOD_S]
        self._add_history(list(history))
        profile.workers = list(self._workers.values())
        return profile

    async def _run_on_user_loop(self, sample: Any, timeout_s: float) -> None:
        """Run a coroutine function on the user's loop. Give up silently after `timeout_s`."""
        with contextlib.suppress(TimeoutError, RuntimeError):  # the loop is blocked, or has ended
            await run_on(self._kernel.loop, sample, timeout_s)

    async def _sample(self) -> None:
        """Sample each service's demand for workers. The first sample also records the actors and inline handlers."""
        dispatcher = self._kernel.dispatcher
        if self._thread is None:
            self._thread = threading.get_ident()
            self._actors = {name: (it.calls, it.open_calls) for name, it in self._activations().items()}
            self._profile.inline = self._inline_handlers()
        for name, load in dispatcher.loads().items():
            service = dispatcher.service(name)
            # skip a service that only relays its calls
            if service is None or any(it.relay for it in service.methods.values()):
                continue
            if name not in self._workers:
                threads = service.threads or service.concurrency
                if threads < service.concurrency and not any(it.is_coroutine for it in service.methods.values()):
                    self._workers[name] = WorkerLoad(name, "threads", threads)
                else:
                    self._workers[name] = WorkerLoad(name, "concurrency", service.concurrency)
            # `load` is the running and waiting messages as a share of `concurrency`
            self._workers[name].demands.append(round(load * service.concurrency))

    async def _last_sample(self) -> None:
        """Record the busiest actors, by comparison with the first sample."""
        keys, totals = [], collections.Counter[str]()
        for (name, key), it in self._activations().items():
            calls, unanswered = self._actors.get((name, key), (0, 0))
            if self._thread is not None and it.calls > calls:
                totals[name] += it.calls - calls
                # the 0 is `all_calls`, which is filled in below
                keys.append(KeyLoad(name, key, min(unanswered, it.open_calls), it.calls - calls, 0, it.load))
        self._profile.keys = heapq.nlargest(_KEYS_MAX, keys, key=lambda it: (it.unanswered, it.busy))
        for each in self._profile.keys:
            each.all_calls = totals[each.name]

    def _activations(self) -> dict[tuple[str, str], Any]:
        hosts = {} if (actors := self._kernel.started("actors")) is None else actors.hosts
        return {(name, key): it for name, host in hosts.items() for key, it in host.active.items()}

    def _inline_handlers(self) -> list[InlineHandler]:
        kernel, found = self._kernel, {}
        services = filter(None, map(kernel.dispatcher.service, kernel.dispatcher.loads()))
        methods = {it.target: it for service in services for it in service.methods.values() if it.inline}
        for meter in kernel.recorder.meters():
            if meter.activity in {"call.in", "cast.in"} and (method := methods.get(meter.target)):
                code, durations = getattr(inspect.unwrap(method.function), "__code__", None), meter.read()
                place = _place_of(code, code.co_firstlineno) if code else meter.target
                median_s = durations.quantile(0.5) or 0.0
                found[durations.count, meter.target] = InlineHandler(
                    meter.target, method.service.name, place, durations.count, median_s
                )
        # for each target, its calls or its casts, whichever are more
        return list({it.target: it for _, it in sorted(found.items())}.values())

    def _blocking_line(self) -> str:
        """Return the innermost line of user code that the user's loop is running; failing that, a library's line."""
        is_other_thread = self._thread not in {None, threading.get_ident()}
        frame, of_library = current_frames().get(self._thread or 0) if is_other_thread else None, ""
        while frame is not None and not (file := frame.f_code.co_filename).endswith(_LOOP_FILES):
            if is_user_file(file) and _OWN_LIBRARY not in file:
                # a file in site-packages or dist-packages belongs to a library
                if "-packages" not in file:
                    return _place_of(frame.f_code, frame.f_lineno)
                of_library = _place_of(frame.f_code, frame.f_lineno)
            frame = frame.f_back
        return of_library

    def _add_history(self, history: list[MetricSeries]) -> None:
        cores = {point.at: point.rate or 0.0 for it in history if it.kind == "counter" for point in it.points}
        for series in filter(is_handled, history):
            if load := self._workers.get(series.labels["service"]):
                load.steps = [
                    # handler time per second is the mean number of busy workers
                    (it.seconds, it.distribution.sum / it.seconds, cores.get(it.at, 0.0))
                    for it in series.points
                    if it.distribution and it.seconds
                ]


def _place_of(code: Any, line: int) -> str:
    return f"{code.co_name} ({os.path.basename(code.co_filename)}:{line})"
