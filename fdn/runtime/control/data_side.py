"""The bridge from the control plane's thread to the user's loop: views, facts and heartbeats, without waiting.

A heartbeat (*beat*) measures the lag of the user's loop; see `fdn.runtime.diagnostics.stall_watch`. A loop that is
provably asleep in `select` is not woken for a beat, which saves an idle node processor time.
"""

import asyncio
import collections
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from fdn.metrics.histogram import HistogramMetric
from fdn.metrics.interpreter_pauses import GC
from fdn.metrics.thread_frames import current_frames
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.membership.view import View
from fdn.values.monotonic_clock import monotonic

__all__ = ("LoopSide",)

_FRAMES_SHOWN_MAX = 3
# The longest name that `blocking_work` returns, in characters.
_WORK_MAX = 200
_WORK_KINDS = ("task", "timer", "durable", "actor")  # of the asyncio tasks that are named `fdn-KIND-NAME`
# The directory of the `fdn` package. A frame from any other file, except asyncio's, counts as user code.
_FDN = __file__.removesuffix(os.path.join("runtime", "control", "data_side.py"))
_ASYNCIO = os.path.dirname(asyncio.__file__) + os.sep
_PERIODIC_WORK_S = 1.5  # between two calls of `on_beat` on a sleeping loop
_QUIET_NS = 2_000_000  # a loop that used more processor time between two beats counts as busy, and its lag is measured
# The same limit as a share of the time between two beats. Without it, nodes that share a loop would keep each other
# awake.
_QUIET_SHARE = 0.04


class LoopSide:
    """A `DataPlaneSide` for a data plane on an event loop of this process.

    Args:
        loop: The user's loop.
        thread_id: The thread that runs the user's loop. Its stack shows the blocking code.
        on_view: Called on the user's loop with the newest view. A busy loop skips intermediate views.
        on_fact: Called on the user's loop with each fact.
        on_beat: Called on the user's loop with each heartbeat.
        has_periodic_work: Returns whether `on_beat` has periodic work even on a sleeping loop. Called on the control
            plane's thread.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        thread_id: int,
        on_view: Callable[[View], None],
        on_fact: Callable[[Fact], None],
        on_beat: Callable[[], None],
        has_periodic_work: Callable[[], bool] = lambda: True,
    ) -> None:
        self._loop = loop
        self._thread_id = thread_id
        self._on_view = on_view
        self._on_fact = on_fact
        self._on_beat = on_beat
        self._has_periodic_work = has_periodic_work
        has_clock = sys.platform == "linux" and thread_id == threading.get_ident()
        self._cpu_clock = time.pthread_getcpuclockid(thread_id) if has_clock else None
        # The CPU time of the user's thread at the last `_is_asleep`; `_checked_ns` is the monotonic time of that call.
        self._cpu_ns = 0
        self._checked_ns = int(monotonic() * 1e9)
        self._periodic_work_at = 0.0
        # the calls that wait for the user's loop; `_is_woken` is true while `_run_posted` is scheduled for them
        self._posted: collections.deque[tuple[Callable[..., None], tuple[Any, ...]]] = collections.deque()
        self._is_woken = False
        self._was_asleep = False
        self._newest: View | None = None
        self._delivered: View | None = None
        self.lag = HistogramMetric("fdn_loop_lag_seconds")

    def view_changed(self, view: View) -> None:
        self._newest = view
        self._post(self._deliver_view)

    def fact(self, fact: Fact) -> None:
        self._post(self._on_fact, fact)

    def beat(self) -> bool:
        """Send a heartbeat. Return True if the user's loop is idle, so that no reply will come or is needed.

        `GC.drain` moves the garbage collector's latest pauses into their metric.
        """
        # both planes share one loop, so a posted beat would only measure the caller's own lag
        if threading.get_ident() == self._thread_id:
            GC.drain()
            if has_chores := self._has_periodic_work():
                self._on_beat()
            return not has_chores
        now = monotonic()
        if not self._is_asleep():
            self._periodic_work_at = now + _PERIODIC_WORK_S
            self._post(self._deliver_beat, now)
            return False
        self.lag.observe(0.0)
        GC.drain()
        if now >= self._periodic_work_at and self._has_periodic_work():
            self._periodic_work_at = now + _PERIODIC_WORK_S
            self._post(self._on_beat)
        return True

    def blocking_code(self) -> str:
        """Describe the innermost frames of the user's thread. Inside C code, that is the calling Python frame."""
        frame = current_frames().get(self._thread_id)
        if frame is None:
            return "its thread is gone"
        places: list[str] = []  # `traceback` would read the source files of all callers, which delays heartbeats
        while frame is not None and len(places) < _FRAMES_SHOWN_MAX:
            code = frame.f_code
            places.append(f"{code.co_name} ({os.path.basename(code.co_filename)}:{frame.f_lineno})")
            frame = frame.f_back
        return ", called from ".join(places)

    def blocking_work(self) -> tuple[str, bool]:
        """Return a name for the work that blocks the loop, and whether it is background work without a caller.

        The same work has the same name on every node.
        """
        frame, function = current_frames().get(self._thread_id), ""
        # The outermost user function stays the same throughout a computation, unlike the innermost one.
        while frame is not None and not (file := frame.f_code.co_filename).startswith(_ASYNCIO):
            if not file.startswith(_FDN):
                function = f"{frame.f_code.co_qualname} ({os.path.basename(file)})"
            frame = frame.f_back
        task = asyncio.current_task(self._loop)
        kind, _, name = (task.get_name() if task else "").removeprefix("fdn-").partition("-")
        if not function or kind not in _WORK_KINDS:
            return function[:_WORK_MAX], False
        # An actor's work has a waiting caller. The other kinds are background work.
        return f"{kind} {name} in {function}"[:_WORK_MAX], kind != "actor"

    def _is_asleep(self) -> bool:
        """Return whether the loop is waiting in `select`. Only the standard loop on Linux reveals that."""
        if self._cpu_clock is None or not self._loop.is_running():
            return False
        before_ns, checked_ns, self._checked_ns = self._cpu_ns, self._checked_ns, int(monotonic() * 1e9)
        quiet_ns = max(_QUIET_NS, _QUIET_SHARE * (self._checked_ns - checked_ns))
        try:
            self._cpu_ns = time.clock_gettime_ns(self._cpu_clock)
        except OSError:  # the thread has just ended
            return False
        # A thread that has used no processor time has not moved, so the previous verdict stands.
        if self._cpu_ns != before_ns:
            frame = current_frames().get(self._thread_id) if self._cpu_ns - before_ns < quiet_ns else None
            caller = frame.f_back if frame is not None and frame.f_code.co_name == "select" else None
            # `_run_once` is asyncio's own loop step. A `select` that user code has called means a blocked loop.
            self._was_asleep = caller is not None and caller.f_code.co_name == "_run_once"
        return self._was_asleep

    def _deliver_beat(self, sent_at: float) -> None:
        self.lag.observe(monotonic() - sent_at)
        GC.drain()
        self._on_beat()

    def _deliver_view(self) -> None:
        view = self._newest
        if view is not None and view is not self._delivered:  # otherwise an earlier call has delivered the newest view
            self._delivered = view
            self._on_view(view)

    def _post(self, function: Callable[..., None], *arguments: Any) -> None:
        """Queue a call for the user's loop. A batch shares one wake-up, which costs a system call and the GIL."""
        self._posted.append((function, arguments))
        if not self._is_woken:
            self._is_woken = True
            try:
                self._loop.call_soon_threadsafe(self._run_posted)
            except RuntimeError:  # a program forgot to stop its node, and its loop is closed
                self._posted.clear()
                self._is_woken = False

    def _run_posted(self) -> None:
        self._is_woken = False
        # Run only the calls queued so far. `_is_woken` is already reset, so later calls schedule their own run.
        for _ in range(len(self._posted)):
            function, arguments = self._posted.popleft()
            try:
                function(*arguments)
            except Exception as error:  # like the loop's own callbacks: the rest of the batch still runs
                self._loop.call_exception_handler({"message": f"{function!r} has failed", "exception": error})
