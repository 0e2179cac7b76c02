"""Measures pauses of the whole process: garbage collections, and C code that holds the interpreter lock (GIL).

Neither watch has its own thread or timer. The control plane's thread notices that it has woken late, and reads the
stack of the GIL's holder before that thread can move on.

Holds are detected from about 0.3 s of processor time, or less with a lower `data.beat_interval_s`. If an operator or
an allocation holds the lock, the line is that of the next call or loop. Outside Linux, it is always the main thread's.
"""

import collections
import contextlib
import functools
import gc
import logging
import math
import operator
import os
import resource
import selectors
import sys
import threading
import time
from collections.abc import Iterable
from types import FrameType
from typing import Any, Final

from fdn.metrics.histogram import HistogramMetric
from fdn.metrics.thread_frames import current_frames
from fdn.values.monotonic_clock import monotonic
from fdn.values.process_hooks import ProcessHooks

__all__ = ("GC", "GIL", "GcWatch", "GilWatch", "WatchingSelector", "thread_times")

_log = logging.getLogger(__name__)
_PAUSES_MAX: Final = 8192  # between two calls of `drain`
_LOCATIONS_MAX: Final = 64
_LATE_S: Final = 0.05  # ten switch intervals: Python code yields the lock sooner
_CALLBACKS_S: Final = 0.25  # allowed for one pass of the loop, which competes for the lock after each system call
# The shortest interval between two checks of `WatchingSelector`.
_BASELINE_S: Final = 0.02
# The process's processor seconds after which `WatchingSelector` renews its baselines. They allow far fewer wake-ups
# than the sign of a freeze needs.
_BASELINE_CPU_S: Final = 0.003
# The process's processor seconds between two readings of each thread's time.
_THREAD_BASELINE_S: Final = 0.1
_FEW_THREADS: Final = 16  # with more threads than this, their times are read less often
_WARN_S: Final = 1.0
_FREEZE_S: Final = 2.0  # a hold this long is a freeze: the members may declare the node dead
_WAKES_PER_S_MIN: Final = 50  # a thread that waits for the lock wakes once in each switch interval
_FDN: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY: Final = (os.path.dirname(os.__file__) + os.sep, "<frozen ")


class GcWatch:
    """Times garbage collections.

    The callback consists of C functions only. Signal handlers would run inside a Python callback, where the
    interpreter discards their exceptions: Ctrl-C during a collection would be lost.
    """

    def __init__(self) -> None:
        self.pauses = HistogramMetric("fdn_gc_pause_seconds")
        self._new: collections.deque[float] = collections.deque(maxlen=_PAUSES_MAX)
        self._starts: collections.deque[float] = collections.deque(maxlen=1)
        # Each `next` on a step runs it once: "start" stores the time, and "stop" appends the time since then to `_new`.
        clock = iter(time.perf_counter, None)
        steps = {
            "start": map(self._starts.append, clock),
            "stop": map(self._new.append, map(operator.sub, clock, iter(self._starts.pop, None))),
        }
        # The callback is `getattr(phases, phase, info)`, so each step is a property that is named after its phase.
        phases = type("Phases", (), {phase: property(functools.partial(next, step)) for phase, step in steps.items()})
        self._callback: Any = functools.partial(getattr, phases())  # called with (phase, info)

    def start(self, hooks: ProcessHooks) -> None:
        """Watch until `hooks` is released."""
        if self._callback not in gc.callbacks:
            self._starts.append(time.perf_counter())  # another thread may be inside a collection
        hooks.add_collector_callback(self._callback)

    def drain(self) -> None:
        """Move the newest pauses into `pauses`."""
        try:
            while self._new:
                self.pauses.observe(self._new.popleft())
        except IndexError:  # another thread took the last one
            return


class GilWatch:
    """Records long holds of the GIL, and attributes each to a function.

    Attributes:
        holds: The histogram of the holds' seconds, by `function (file:line)`.
        freezes: The latest holds of at least `_FREEZE_S`. Each has its end in monotonic time, its seconds, the
            application's function, and whether the holding thread used the processor.
    """

    def __init__(self) -> None:
        self.holds: dict[str, HistogramMetric] = {}
        self.freezes = collections.deque[tuple[float, float, str, bool]]((), _LOCATIONS_MAX)
        # The end in monotonic time, the seconds and the name of each call that `on_run` has recorded.
        self._long_runs = collections.deque[tuple[float, float, str]]((), _LOCATIONS_MAX)
        # Each thread's processor seconds at the last `mark`, by thread id.
        self._threads: dict[int, float] = {}
        self._threads_at = self._reported_at = 0.0  # both in processor time

    def on_run(self, name: str, began: float) -> None:
        """Record the end of a long call on a thread. The GIL's holder may return before the watch can inspect it."""
        if (now := monotonic()) - began >= _FREEZE_S:
            self._long_runs.append((now, now - began, name))

    def frozen_by(self, since: float) -> dict[str, float]:
        """Return the seconds of each function's latest long hold after a monotonic time."""
        found = {}
        for at, seconds, function, has_computed in [*self.freezes]:
            # Without processor time as evidence, blame a call that has lasted through the hold and ended with it.
            returned = (it for end, took_s, it in [*self._long_runs] if abs(end - at) < 0.5 and took_s > seconds - 1)
            if at > since:
                found[function if has_computed else next(returned, function)] = seconds
        return found

    def mark(self, process_s: float) -> None:
        """Refresh the baseline of each thread's processor time, unless it is recent."""
        if abs(process_s - self._threads_at) > _THREAD_BASELINE_S * max(1, len(self._threads) / _FEW_THREADS):
            self._threads_at, self._threads = process_s, _thread_times()

    def report(self, frames: dict[int, FrameType], seconds: float, process_s: float) -> None:
        """Attribute a hold to the thread that used the most processor time since `mark`."""
        is_reported = monotonic() - self.freezes[-1][0] < _WARN_S if self.freezes else False
        # A freeze is a duplicate if one has just been recorded; a shorter hold, if the process has hardly run since.
        if is_reported if seconds >= _FREEZE_S else abs(process_s - self._reported_at) < _LATE_S:
            return  # another node of this process has reported it
        self._reported_at = process_s
        locations = {thread: _location(frame) for thread, frame in frames.items() if thread != threading.get_ident()}
        used = {thread: now - self._threads.get(thread, 0.0) for thread, now in _thread_times().items()}
        main = threading.main_thread().ident

        def suspicion(thread: int) -> tuple[bool, int, float, bool]:
            """Rank a thread as the suspected holder, first by its use of the processor.

            A holder that has used no processor time is blocked in a call from application code, most likely in a
            handler.
            """
            is_own = not frames[thread].f_code.co_filename.startswith((*_STANDARD_LIBRARY, _FDN))
            return (
                # Whether the thread computed for over a quarter of the hold. `freezes` records this flag.
                used.get(thread, 0.0) > seconds / 4,
                # in a freeze: 2 for application code that fdn has called, 1 for other application code
                1 + _is_handler(frames[thread]) if is_own and seconds >= _FREEZE_S else 0,
                used.get(thread, 0.0),
                thread == main,
            )

        holder = max(locations, key=suspicion, default=None)
        location = "?" if holder is None else locations[holder]
        if holder is not None and seconds >= _FREEZE_S:
            self.freezes.append((monotonic(), seconds, _handler_name(frames[holder]) or location, suspicion(holder)[0]))
        key = location if location in self.holds or len(self.holds) < _LOCATIONS_MAX else "(other)"
        self.holds.setdefault(key, HistogramMetric("fdn_gil_hold_seconds")).observe(seconds)
        level = logging.WARNING if seconds >= _WARN_S else logging.DEBUG
        _log.log(level, "the interpreter lock was held for %.1f s by %s", seconds, location, extra={"held_s": seconds})


class WatchingSelector(selectors.DefaultSelector):
    """The selector of a control plane's loop. It reports delays during which other threads used the processor."""

    def __init__(self) -> None:
        super().__init__()
        self._process_s = -math.inf  # the process's processor time at the last baseline
        self._woke_at = monotonic()
        # This thread's voluntary context switches at the last check.
        self._wakes = 0
        self._check(self._woke_at, 0.0, 0.0)

    def select(self, timeout: float | None = None) -> Any:
        began = monotonic()
        if began > self._check_at:
            self._check(began, began - self._woke_at, _CALLBACKS_S)
        ready = super().select(timeout)
        now = self._woke_at = monotonic()
        if now > self._check_at:
            self._check(now, now - began, now - began if timeout is None else timeout)
        return ready

    def _check(self, now: float, elapsed_s: float, allowed_s: float) -> None:
        """Report a hold of the GIL if a step of the loop took `elapsed_s`, clearly longer than `allowed_s`.

        Lateness alone proves nothing, because a process that was stopped or starved is late too. One of two signs must
        confirm the hold:

        - During a freeze, this thread has woken often, as a thread does that waits for the GIL. This also finds a
          holder that blocks without computing, as in a C library's network request.
        - The other threads have used more processor time (`others_s`) than the step was allowed.

        The call also renews the baselines, unless the process has hardly run since the last ones.
        """
        frames = current_frames() if elapsed_s > allowed_s + _LATE_S else None
        process_s = time.process_time()
        self._check_at: float = now + _BASELINE_S
        if frames is None and process_s - self._process_s < _BASELINE_CPU_S:
            return
        self._process_s = process_s
        others_s = process_s - time.thread_time()
        wakes = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw if sys.platform == "linux" else 0
        late_s = elapsed_s - allowed_s
        if frames is not None and late_s >= _FREEZE_S and wakes - self._wakes > _WAKES_PER_S_MIN * late_s:
            GIL.report(frames, elapsed_s, process_s)
        elif frames is not None and others_s - self._others_s > allowed_s + _LATE_S:
            GIL.report(frames, min(elapsed_s, others_s - self._others_s), process_s)
        del frames  # it holds this frame, and the cycle would keep every thread's variables alive
        GIL.mark(process_s)
        self._others_s: float = others_s
        self._wakes = wakes


def _thread_times() -> dict[int, float]:
    return thread_times(threading.enumerate())


def thread_times(threads: Iterable[threading.Thread]) -> dict[int, float]:
    """Return the processor seconds of these threads, by their id; empty except on Linux."""
    times = {}
    for thread in threads if sys.platform == "linux" else ():
        if thread.ident and thread.native_id:
            with contextlib.suppress(OSError):
                # The kernel's id of the clock: `pthread_getcpuclockid` can crash on a thread that has ended.
                times[thread.ident] = time.clock_gettime(~thread.native_id << 3 | 6)
    return times


def _is_handler(innermost: FrameType) -> bool:
    """Return whether the stack has a frame of fdn, which means that fdn has called the function."""
    frame: FrameType | None = innermost
    while frame and not frame.f_code.co_filename.startswith(_FDN):
        frame = frame.f_back
    return frame is not None


def _handler_name(innermost: FrameType) -> str:
    """Name the function that fdn has called, or else the outermost one."""
    frame: FrameType | None = innermost
    name = ""
    while frame and not ((path := frame.f_code.co_filename).startswith(_FDN) and name):
        if not path.startswith(_FDN) and (not path.startswith(_STANDARD_LIBRARY) or "-packages" in path):
            name = f"{frame.f_code.co_qualname} ({os.path.basename(path)})"
        frame = frame.f_back
    return name.encode(errors="replace").decode()


def _location(innermost: FrameType) -> str:
    """Name the innermost frame outside the standard library."""
    frame: FrameType | None = innermost
    while frame and (path := frame.f_code.co_filename).startswith(_STANDARD_LIBRARY) and "-packages" not in path:
        frame = frame.f_back
    frame = frame or innermost
    location = f"{frame.f_code.co_name} ({os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno})"
    return location.encode(errors="replace").decode()


# One watch of each kind serves all nodes of the process.
GC: Final = GcWatch()
GIL: Final = GilWatch()
