"""The scheduler of a node's timers: functions that run at an interval or by a cron expression.

A timer never overlaps with itself: runs that fall due during a run are skipped and counted. A run that raises is logged
and counted, and the next run starts as scheduled.

Interval timers follow the event loop's monotonic clock. Cron timers follow the wall clock. If that is set back by less
than an hour, a job at a fixed time keeps its due time, and so repeats no run. After any other step back of at least
`_STEP_S`, the timer plans from the new time.

A *singleton* timer runs only on its *holder*: the node that has won its election, and holds its lease. It may store its
progress, so that a successor catches up on a missed run. Every node schedules such a timer, and decides when a run is
due:

- If `may_run` is true, the run starts.
- If only `may_wait` is true, the node holds the lease, but cannot rely on it now. The run waits.
- Otherwise this node drops the run, and plans the next one.
"""

import asyncio
import collections
import contextvars
import datetime
import inspect
import itertools
import logging
import random
from collections.abc import Callable, Container, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.handlers.injection import injectable_parameters
from fdn.messages.message_metrics import WorkMeters
from fdn.runtime.clocks.schedule import Schedule
from fdn.runtime.parts.trends import counted, rough_duration
from fdn.runtime.stats import TimersStats
from fdn.scopes.background import cancel, start_task
from fdn.scopes.context import Context, Scope, new_span, new_trace, scope_var
from fdn.scopes.process_exits import ends_task
from fdn.values.exception_reports import log_failure
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.coordination.key_value.kv import Guarding
    from fdn.services.timers.singleton_progress import TimerProgress

__all__ = ("Timers",)

_log = logging.getLogger(__name__)
# The wall clock may be set while a cron timer waits, so it is read again at least this often.
_RECHECK_S: Final = 60.0
_STEP_S: Final = 1.0  # if the wall clock goes back by less than this, the timer just waits longer
_SET_BACK_S: Final = 3600.0  # if the wall clock goes back by less than this, a job at a fixed time is not repeated
# How often a due run that waits for the lease checks `may_run` again.
_LEASE_RECHECK_S: Final = 0.5
_CATCH_UP_TRIES_MAX: Final = 2  # so that a run that crashes its node does not crash node after node
# Failures are frequent at `_FAILURES_MIN` among this many runs, if one of the last `_FAILURES_MIN` runs has failed.
_RECENT_RUNS: Final = 10
_FAILURES_MIN: Final = 3
_HANGING_S: Final = 300.0  # a run counts as hanging after this time, if the timer has had to skip a run for it
_FAILING_HOLD_S: Final = 30.0  # a problem is reported after this time, in which a frequent timer may recover


class Timers:
    """All timers of one node.

    Args:
        node_name: The node's name, for each run's `fdn.Context`.
        node: The node's id, for each run's `fdn.Context`.
        loop: Runs the timers, and is the clock of interval timers.
        wall: The clock of cron timers: returns the seconds since 1970.
        rng: The source of jitter.
        injected: The values that handlers can request by annotation, by type. `fdn.Context` is always available.
        meters: Records the outcome and the span of each run.
    """

    def __init__(
        self,
        node_name: str,
        node: str,
        loop: asyncio.AbstractEventLoop,
        wall: Callable[[], float],
        rng: random.Random,
        injected: Mapping[type, object],
        meters: WorkMeters | None = None,
    ) -> None:
        self._meters = meters or WorkMeters()
        self._node_name = node_name
        self._node = node
        self._loop = loop
        self._wall = wall
        self._rng = rng
        self._injected = injected
        self._timers: list[_Timer] = []

    def add(
        self,
        name: str,
        handler: Callable[..., Any],
        schedule: Schedule,
        jitter_s: float = 0.0,
        at_once: bool = False,
        may_run: Callable[[], bool] = lambda: True,
        may_wait: Callable[[], bool] = lambda: False,
        progress: "TimerProgress | None" = None,
    ) -> "_Timer":
        """Add a timer that runs `handler` by `schedule`, once `start` is called.

        Args:
            jitter_s: The longest random delay of a run.
            at_once: Whether the first run is due at the start.
            may_run: Returns whether this node may run the timer now. If not, a due run is dropped.
            may_wait: Returns whether a run that `may_run` refuses should wait instead of being dropped.
                With `progress`, that means that this node holds the lease, and so it also guards the write after a run.
            progress: Stores each finished run of a singleton timer, so that a successor catches up on a missed one.

        Raises:
            ConfigError: The handler has a parameter that the node cannot supply.
        """
        wanted = injectable_parameters(f"timer {name}", handler, {*self._injected, Context})
        given = {parameter: self._injected[kind] for parameter, kind in wanted.items() if kind is not Context}
        contexts = [parameter for parameter, kind in wanted.items() if kind is Context]

        def call() -> Any:
            trace, span = new_trace(), new_span()
            scope_var.set(Scope(trace, span))  # the calls of one run share a trace
            context = Context(
                node=self._node_name,
                node_id=self._node,
                caller=self._node,
                target=name,
                trace_id=trace.hex(),
                span_id=span.hex(),
                deadline_at=float("inf"),
            )
            return handler(**given, **dict.fromkeys(contexts, context))

        timer = _Timer(self, name, call, schedule, jitter_s, at_once, may_run, may_wait, progress)
        self._timers.append(timer)
        return timer

    def start(self) -> None:
        """Schedule the first run of each timer: at its first due time, or now if it has `at_once`."""
        for timer in self._timers:
            timer.start()

    async def drain(self, exempt: Container[object] = ()) -> None:
        """Start no further run, and wait for the running ones, except `exempt` tasks. The caller must set a timeout."""
        if tasks := [task for timer in self._timers if (task := timer.stop()) and task not in exempt]:
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Start no further run, and cancel the running ones."""
        if tasks := [task for timer in self._timers if (task := timer.stop())]:
            cancel(*tasks)
            await asyncio.wait(tasks)

    def problems(self) -> Iterator[Problem]:
        """Report each timer whose last run failed, or whose runs fail often."""
        for timer in self._timers:
            if (problem := timer.problem(self._node_name)) is not None:
                yield problem

    def idle_s(self) -> float:
        """Return the seconds until the next run; 0 while a run is in progress."""
        return min((timer.idle_s() for timer in self._timers), default=float("inf"))

    def skip(self, seconds: float) -> None:
        """Adjust the timers after a test has advanced the wall clock by `seconds`, but not the loop's clock."""
        for timer in self._timers:
            timer.skip(seconds)

    def stats(self) -> TimersStats:
        return TimersStats(
            timers=len(self._timers),
            running=sum(timer.task is not None for timer in self._timers),
            runs=sum(timer.n_runs for timer in self._timers),
            failed=sum(timer.n_failed for timer in self._timers),
            skipped=sum(timer.n_skipped + timer.missed() for timer in self._timers),
        )


class _Timer:
    """One timer, with the arguments of `Timers.add`. `task` is the run in progress, and None between runs."""

    def __init__(
        self,
        owner: Timers,
        name: str,
        call: Callable[[], Any],
        schedule: Schedule,
        jitter_s: float,
        at_once: bool,
        may_run: Callable[[], bool],
        may_wait: Callable[[], bool],
        progress: "TimerProgress | None",
    ) -> None:
        self._meter = owner._meters.get("timer.in", name, owner._loop.time)
        self._name = name
        self._call = call
        self._schedule = schedule
        self._jitter_s = jitter_s
        self._at_once = at_once
        self._may_run = may_run
        self._may_wait = may_wait
        self.progress = progress
        self._loop = owner._loop
        self._wall = owner._wall
        self._clock = self._wall if schedule.by_wall_clock else self._loop.time
        self._rng = owner._rng
        self._handle: asyncio.TimerHandle | None = None
        self._stopped = False
        # `_due` is the next run's due time, and `_begins_at` adds the jitter.
        self._due = self._begins_at = 0.0
        # The time of the run that fell due last, so that a clock that is set back does not repeat that run.
        self._last_due: float | None = None
        # the scheduled catch-up run: its original due time, and its attempt number
        self._catch_up: tuple[float, int] | None = None
        # The last reading of the timer's clock, and its offset from the loop's clock at that moment.
        self._checked_at = self._offset = 0.0
        self.task: asyncio.Task[None] | None = None
        self.n_runs = self.n_failed = self.n_skipped = 0
        # the error types of the last runs; "" for a success
        self._errors: collections.deque[str] = collections.deque(maxlen=_RECENT_RUNS)

    def start(self) -> None:
        now = self._clock()
        self._plan(now if self._at_once else self._schedule.first(now))

    async def take_over(self, hold: "Guarding") -> None:
        """Continue from the stored progress, after this node has won the timer's election.

        Any number of missed runs collapse into one catch-up run, which starts now.
        """
        assert self.progress is not None
        if self.task is not None:  # a run from this node's previous term is still ending
            await asyncio.wait([self.task])
        next_run = await self.progress.read(hold, self._wall())
        if self._stopped:
            return
        if next_run is None:
            await self.progress.write(self._to_wall_time(self._due))
            return
        due = next_run.due if self._schedule.by_wall_clock else next_run.due - self._wall() + self._clock()
        when = datetime.datetime.fromtimestamp(next_run.due, datetime.UTC).isoformat(timespec="seconds")
        now, self._catch_up = self._clock(), None
        if due > now:
            due = min(due, self._schedule.first(self._schedule.first(now)))  # the former holder's clock may be wrong
        elif next_run.tries >= _CATCH_UP_TRIES_MAX:
            self.n_skipped += 1
            _log.warning("timer %s gives up the run due at %s, which was interrupted too often", self._name, when)
            # `Schedule.after` returns the next due time, and the number of runs that were missed.
            due = self._schedule.after(due, now)[0]
            await self.progress.write(self._to_wall_time(due))
        else:
            missed = self._schedule.after(due, now)[1] if next_run.schedule == str(self._schedule) else 0
            self.n_skipped += missed
            _log.warning("timer %s makes up the run due at %s, and skips %d later runs", self._name, when, missed)
            due, self._catch_up = now, (next_run.due, next_run.tries + 1)
        if not self._stopped:
            cancel(self._handle)
            self._plan(due)

    def stop(self) -> "asyncio.Task[None] | None":
        """Start no further run, and return the one in progress."""
        self._stopped = True
        cancel(self._handle)
        self._handle = None
        return self.task

    def missed(self) -> int:
        """Return the number of runs that the run in progress has displaced so far."""
        # `Schedule.after` returns the next due time, and the number of runs that were missed.
        return 0 if self.task is None else self._schedule.after(self._due, self._clock())[1]

    def problem(self, node: str) -> Problem | None:
        """Return a problem if a run hangs or the last runs have failed.

        The failures of a singleton timer are reported only by the node that holds it now.
        """
        facts: dict[str, Any] = {"subject": f"{self._name}@{node}", "look": f"fdn logs {node}", "node": node}
        if (missed := self.missed()) and (age_s := self._clock() - self._begins_at) > _HANGING_S:
            return Problem(
                kind="timer_failing",
                sentence=f"a run of timer {self._name} on {node} has not ended after {rough_duration(age_s)}",
                reason=f"the timer has skipped {counted(missed, 'run')} meanwhile",
                numbers={"skipped_runs": missed, "running_s": round(age_s, 1)},
                hold_s=_FAILING_HOLD_S,
                **facts,
            )
        errors = [each for each in self._errors if each]
        in_a_row = len(list(itertools.takewhile(bool, reversed(self._errors))))
        is_frequent = len(errors) >= _FAILURES_MIN and any(list(self._errors)[-_FAILURES_MIN:])
        if not (in_a_row or is_frequent) or self._stopped or not self._may_run():
            return None
        failed, runs = (in_a_row, in_a_row) if in_a_row == len(errors) else (len(errors), len(self._errors))
        which = "its last run" if runs == 1 else f"{failed} of its last {runs} runs"
        return Problem(
            kind="timer_failing",
            sentence=f"timer {self._name} on {node} failed in {which}",
            reason=f"it raised {errors[-1]}",
            numbers={"failed_runs": failed, "total_runs": runs},
            hold_s=_FAILING_HOLD_S,
            **facts,
        )

    def idle_s(self) -> float:
        if self.task is not None:
            return 0.0
        return float("inf") if self._handle is None else self._begins_at - self._clock()

    def skip(self, seconds: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
            if not self._schedule.by_wall_clock:
                self._due -= seconds
                self._begins_at -= seconds
            if not self._handle_clock_step(was_waiting=True):
                self._wait()

    def _to_wall_time(self, at: float) -> float:
        """Convert a time on the timer's clock to wall time."""
        return at if self._schedule.by_wall_clock else at - self._clock() + self._wall()

    def _plan(self, due: float) -> None:
        self._due = due
        self._begins_at = due + self._rng.uniform(0.0, self._jitter_s)
        self._wait()

    def _wait(self) -> None:
        self._checked_at = self._clock()
        self._offset = self._checked_at - self._loop.time()
        delay_s = max(0.0, self._begins_at - self._checked_at)
        if self._schedule.by_wall_clock:
            delay_s = min(delay_s, _RECHECK_S)
        self._handle = self._loop.call_later(delay_s, self._on_wake)

    def _handle_clock_step(self, was_waiting: bool) -> bool:
        """Reschedule a cron timer if the wall clock was set back since the last reading. Return whether it did."""
        if not self._schedule.by_wall_clock:
            return False
        # The expected reading of the wall clock, minus the actual one.
        back_s = self._offset + self._loop.time() - self._clock()
        if back_s < _STEP_S:
            return False
        keeps = self._schedule.fixed_time and back_s < _SET_BACK_S
        effect = "repeats no run" if keeps else "goes by the new time"
        _log.warning("the clock was set back by %.0f s; timer %s %s", back_s, self._name, effect)
        if keeps:
            return False
        # A waiting timer counts from its last reading, shifted to the new time, so that it loses no run that fell due
        # since.
        due = self._schedule.first(self._checked_at - back_s if was_waiting else self._clock())
        self._plan(self._schedule.first(due) if due == self._last_due else due)
        return True

    def _on_wake(self) -> None:
        """Start the run if it is due and allowed. Otherwise wait longer, or drop the run."""
        if self._handle_clock_step(was_waiting=True):
            return
        now = self._clock()
        if now < self._begins_at:
            self._wait()
            return
        self._last_due = self._due
        if not self._may_run():
            if self._may_wait():
                self._handle = self._loop.call_later(_LEASE_RECHECK_S, self._on_wake)
            else:
                self._catch_up = None
                self._plan(self._schedule.after(self._due, now)[0])
        else:
            self._handle = None
            self.n_runs += 1
            self.task = start_task(
                self._run(), self._loop, name=f"fdn-timer-{self._name}", context=contextvars.copy_context()
            )
            self.task.add_done_callback(self._on_run_ended)

    async def _run(self) -> None:
        catch_up, self._catch_up = self._catch_up, None
        if self.progress is not None and catch_up is not None:
            # Store the attempt before the run, so that it counts even if the run crashes this node.
            await self.progress.write(*catch_up)
            if not self._may_run():  # the lease has become unsafe during the write
                self._catch_up = catch_up
                return
        began = self._loop.time()
        self._meter.running[id(self)] = began
        try:
            result = self._call()
            if inspect.isawaitable(result):
                await result
            self._meter.done(began, scope_var.get(), "")
            self._errors.append("")
        except BaseException as error:
            # Propagate a cancellation only if the timer has stopped, and any other error only if it must end the task.
            if self._stopped if isinstance(error, asyncio.CancelledError) else ends_task(error):
                raise
            # A cancellation that the timer did not request is the handler's failure: it has awaited something that was
            # cancelled.
            self.n_failed += 1
            self._errors.append(type(error).__name__)
            self._meter.failed(began, scope_var.get(), "", error)
            log_failure(_log, error, "timer %s failed", self._name, timer=self._name)
        finally:
            self._meter.running.pop(id(self), None)
        if self.progress is not None and self._may_wait():  # without the lease, a successor repeats the run
            await self.progress.write(self._to_wall_time(self._schedule.after(self._due, self._clock())[0]))

    def _on_run_ended(self, task: "asyncio.Task[None]") -> None:
        """Schedule the next run after one has ended, and count the runs that were skipped meanwhile."""
        self.task = None
        if self._stopped or self._handle_clock_step(was_waiting=False):
            return
        if self._catch_up is not None:
            self._wait()
            return
        due, missed = self._schedule.after(self._due, self._clock())
        if missed:
            self.n_skipped += missed
            _log.warning(
                "timer %s: %d skipped, because the run before was not done, or the machine asleep",
                self._name,
                missed,
                extra={"timer": self._name, "skipped": missed},
            )
        self._plan(due)
