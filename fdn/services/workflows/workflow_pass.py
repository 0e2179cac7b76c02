"""`WorkflowPass`, the base class of replays and rehearsals: it runs a workflow's code deterministically.

It starts the workflow's function on a private `Scheduler`, and delivers outcomes in their stored order. The subclasses
`Replay` and `Rehearsal` decide what happens to a call that the history lacks. A rehearsal is a dry run without effects.

*Unloading* ends a pass by cancelling its asyncio tasks. A *parked* workflow waits for other code or for an operator. An
*undo* is a step's compensation.
"""

import asyncio
import contextvars
import dataclasses
import functools
import heapq
import math
import sys
import weakref
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn

from fdn.coordination.locks.claim_ticket import ClaimSpec
from fdn.coordination.locks.claims import Acquire, Hold, stand_in_var
from fdn.scopes.background import done_within
from fdn.scopes.process_exits import contain_exits
from fdn.services.tasks.decisions.workflow_retries import cancelled_after
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.records import FORMER, StepRow
from fdn.services.tasks.requests import NewTask, WorkflowReply
from fdn.services.tasks.worker.run_state import RunInterrupted
from fdn.services.workflows.abandoned_tasks import RefusedCalls, abandon
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.deterministic_scheduler import Scheduler, owner_var
from fdn.services.workflows.endings import Ending
from fdn.services.workflows.external_awaits import ExternalAwaitTracker
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.past_holds import PastHolds, Request
from fdn.services.workflows.steps import interrupt_step
from fdn.services.workflows.visibility import VisibleState
from fdn.values.exception_reports import message_of

if TYPE_CHECKING:
    from fdn.services.workflows.flow import Flow

__all__ = ("LAG_S_MAX", "Body", "Undo", "Work", "WorkflowPass", "is_broken_code", "is_cause", "undo_key")

# How often a pass checks again whether a branch still lags.
_LAG_POLL_S: Final = 1.0
LAG_S_MAX: Final = 300.0
_DOUBT_S: Final = 30.0  # outlasts the lock of a crashed node
# These order the turn of a cancelled step, and then that of the workflow's cancellation, between two sequence numbers.
_BETWEEN: Final = 0.5
_AFTER_STEPS: Final = 0.75
# calls the workflow's function, with freshly decoded arguments
Body = Callable[["WorkflowPass"], Coroutine[Any, Any, Any]]
Work = Callable[[], Coroutine[Any, Any, str]]  # calls a step's function, and returns a reason to park, or ""


@dataclasses.dataclass(frozen=True, slots=True)
class Undo:
    """A compensation, and the decoder of its step's result. If `read` is None, the undo's own annotation is used."""

    step: TaskDefinition
    read: Callable[[bytes], Any] | None


class WorkflowPass:
    """One execution of a workflow's function from its start. `Flow` calls this object from the workflow's tasks.

    A *turn* is the delivery of one outcome. Invariant: every outcome, stored or new, reaches the code in a turn of its
    own, in sequence order, and while the code is idle. No other wake-up of an operation runs the workflow's own code.
    So a replay takes the same path as the first run.

    External work, such as a thread, runs again in a replay. A branch that awaits it *lags*, and later outcomes wait for
    that branch.

    Attributes:
        flow: The `Flow` that the code uses, once the function has been called.
        dead_ends: The keys of the new calls whose branch was cancelled before the call could start.
        undos: The compensation of each call that has one.
        highest_turn: The highest sequence number among the outcomes that have been delivered.
        raised: The errors that stored outcomes have raised into the workflow, by key.
        pending_replies: For each update whose handler has begun, by id: the reply to send if the handler gets no
            further.
        handled_updates: The ids in `pending_replies` whose handler has ended.
        interrupted_replies: The replies from `pending_replies` that have become final, until they are sent to the
            leader.
    """

    _lag_s_max: ClassVar[float] = LAG_S_MAX

    # CPython's attribute access slows down once an instance's dict has 30 entries.
    __slots__ = (
        "_became_idle",
        "_body",
        "_cancelled_turns",
        "_changed",
        "_doubts_until",
        "_external",
        "_futures",
        "_is_lagging",
        "_is_mismatch",
        "_is_undoing",
        "_is_unloaded",
        "_last_turn",
        "_park_hint",
        "_park_reason",
        "_refusals",
        "_restart_arguments",
        "_scheduler",
        "_stored_until",
        "_turn_count",
        "_turns",
        "_waits_for_lag",
        "build",
        "dead_ends",
        "ending",
        "flow",
        "handled_updates",
        "highest_turn",
        "history",
        "holds",
        "id",
        "interrupted_replies",
        "name",
        "pending_replies",
        "raised",
        "undos",
        "visible",
    )

    def __init__(self, name: str, id: str, build: str, history: FlowCursor) -> None:
        self.name = name
        self.id = id
        self.build = build
        self.history = history
        self.flow: Flow | None = None
        self.ending = Ending()
        self.holds: PastHolds | None = None  # set at the code's first request for a lock
        self.dead_ends: set[str] = set()
        self.undos: dict[Call, Undo] = {}
        self.raised: dict[str, BaseException] = {}
        self.pending_replies: dict[str, WorkflowReply] = {}
        self.handled_updates: set[str] = set()
        self.interrupted_replies: dict[str, WorkflowReply] = {}
        self.visible = VisibleState()
        # a heap: order, sequence, tie-breaker, future
        self._turns: list[tuple[float, int, int, asyncio.Future[None]]] = []
        self._turn_count = 0
        # The task that runs the workflow's function.
        self._body: asyncio.Task[Any] | None = None
        self._scheduler: Scheduler  # set by `_begin`
        self._futures: dict[asyncio.Future[None], None] = {}  # the futures that operations are awaiting
        self._cancelled_turns: set[asyncio.Future[None]] = set()  # the turns of the steps in `await_canceller`
        # `_changed` wakes the driver. `_became_idle` is what `_run_until_idle` waits for.
        self._changed = asyncio.Event()
        self._became_idle: asyncio.Event | None = None
        self._is_undoing = False
        self._stored_until = 0  # the last sequence number of the history as it was loaded
        # The sequence number of the outcome that was delivered last, and the highest one so far.
        self._last_turn = 0
        self.highest_turn = 0
        self._restart_arguments: bytes | None = None
        self._park_reason = ""
        self._park_hint = ""
        self._is_mismatch = False
        self._is_unloaded = False
        self._external: ExternalAwaitTracker | None = None
        self._is_lagging = False  # whether the next outcome is held back for a lagging branch
        self._doubts_until = math.inf  # until when an outcome waits for a branch that may not lag at all
        self._waits_for_lag = True  # false once a branch has lagged for `_lag_s_max`
        # Tracks the operations that are called after the unloading, to find a task that loops.
        self._refusals: RefusedCalls | None = None

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier pass has run the code that runs now."""
        is_stored = bool(self._stored_until) and self._last_turn <= self._stored_until
        return self._is_unloaded or is_stored or bool(self.history.ahead())

    def check_loaded(self) -> None:
        """Raise `CancelledError` if the pass is unloaded, so that a `finally` block has no effect.

        Else wake the driver.
        """
        if self._is_unloaded:
            raise asyncio.CancelledError
        self.wake_driver()

    async def enter(self, *, is_work: bool = False) -> None:
        """Begin an operation. Raise `CancelledError` if the pass is unloaded, or the code has swallowed that error.

        `is_work` means a step or a child. A task that keeps calling operations after the unloading is abandoned.
        """
        if not self._is_unloaded:
            if self.ending.has_begun and self._scheduler.handled_error() is None:
                self.wake_driver()
                await self.ending.hold_back(is_work=is_work)
            return
        loop = asyncio._get_running_loop()
        task = asyncio.current_task() if loop and owner_var.get() is self._scheduler else None
        if loop is None or task is None:  # the coroutine is being closed, and only a suspension breaks its loop
            await asyncio.sleep(0)
            raise asyncio.CancelledError
        self._refusals = self._refusals or RefusedCalls(
            loop.time(), [*filter(None, [self._body]), *self._scheduler.tasks]
        )
        if runaway := self._refusals.add(task, loop.time()):
            loop.call_soon(abandon, runaway)
            await loop.create_future()
        raise asyncio.CancelledError

    def note_cancelled(self, call: Call) -> None:
        """Record that a step was cancelled before the code received its outcome."""

    def begin_step(self, step: StepRow) -> None:
        """Record that a step's function is being called, or raise `StepWithheld`."""

    def note_blocked(self, step: StepRow) -> None:
        """Record that a thread outlives the attempt of a step with an undo."""

    def write_unawaited(self, step: StepRow) -> None:
        """Store an entry again before any new call starts, without holding up the code."""

    def abandon(self, call: Call) -> None:
        """Arrange the undo of a step whose result the code will never receive."""

    def is_cancelled(self, call: Call) -> bool:
        """Return whether a step must `await_canceller`, because an earlier run has cancelled it."""
        return self._scheduler.timers.is_cancelled(call.row.key)

    async def await_canceller(self, call: Call) -> None:
        """Wait until a step that an earlier run cancelled is cancelled again.

        If nothing cancels it, unchanged code still gets `CancelledError`. For changed code this returns, and the step
        runs.
        """
        last = self._scheduler.timers.cancelled[call.row.key]
        self._cancelled_turns.add(future := self._new_future())
        self._queue_turn(last + _BETWEEN, last, future)
        try:
            await self._await_future(future)
        finally:
            self._cancelled_turns.remove(future)
        # No timer and no external work is left that could cancel the step.
        if self.history.is_same_build(last):
            raise asyncio.CancelledError
        self._scheduler.timers.note_cancelled(call.row.key)

    def wake_driver(self, *_: object) -> None:
        """Wake the driver, the task that runs this pass, so that it checks the state again."""
        self._changed.set()

    def find(self, call: Call) -> StepRow | None:
        """Return the history's entry for a call."""
        raise NotImplementedError

    async def admit(self, call: Call) -> StepRow | None:
        """Wait until a new call may start. Return None then, or an entry that the call must use in place of running."""
        raise NotImplementedError

    async def wait(self, call: Call) -> StepRow | None:
        """Wait until an open entry has ended or its backoff is over, and return it.

        Return None if a race has removed it.
        """
        raise NotImplementedError

    async def write(self, step: StepRow, child: NewTask | None = None) -> StepRow | None:
        """Commit the entry of an admitted call, and return it as stored. Return None if a race has removed it."""
        raise NotImplementedError

    async def perform(self, step: StepRow, work: Work) -> StepRow | None:
        """Run a step's function outside the workflow's scheduler, and then commit its entry as `write` does."""
        raise NotImplementedError

    async def is_past(self, request: Request, body: Body) -> bool:
        """Return whether a request for a lock gets a stand-in, because the history has left its block.

        A rehearsal takes no real hold, and stops a branch that has nothing left to match.
        """
        return bool(self.history.unmatched) or await self.block_until_unload()

    async def result_of(self, step: StepRow) -> bytes:
        """Return the encoded result for an entry's undo. Fetch a child's result that was too large for the entry."""
        raise NotImplementedError

    async def await_turn(self, step: StepRow) -> None:
        """Wait for a stored outcome's turn, which comes when it is the earliest outcome that any branch waits for.

        Equal calls in two branches differ only by occurrence, so branches must resume in the order of their first run.
        """
        # A failed child without `is_read` comes last: the branches that its failure cancelled may have stored later
        # steps.
        order = math.inf if (step.kind, step.state, step.is_read) == ("child", "failed", None) else step.sequence
        await self._take_turn(order, step.sequence)

    async def before_race_decision(self, race: str) -> None:
        """Wait until the losers of an undecided race may be cancelled. Only a rehearsal needs to wait."""

    async def block_until_unload(self) -> NoReturn:
        """Block the calling branch until the pass is unloaded."""
        await self._await_future(self._new_future())
        raise AssertionError

    async def restart(self, packed: bytes) -> NoReturn:
        """End the pass once the running steps are recorded, and restart the workflow with the arguments in `packed`."""
        if self._restart_arguments is None:
            self._restart_arguments = packed
            self._interrupt_handlers()
        await self.block_until_unload()

    async def park(self, reason: str, hint: str, *, is_mismatch: bool = False) -> NoReturn:
        """Park the workflow, and block the calling branch.

        With `is_mismatch`, the workflow resumes by itself on a node with other code. Otherwise an operator must resume
        it.
        """
        self.request_park(reason, hint, is_mismatch=is_mismatch)
        await self.block_until_unload()

    def request_park(self, reason: str, hint: str, *, is_mismatch: bool) -> None:
        """Record the first reason to park the workflow. The driver acts on it."""
        if not self._park_reason:
            self._park_reason, self._park_hint, self._is_mismatch = reason, hint, is_mismatch

    def _interrupt_handlers(self) -> None:
        """Make the replies of all updates in progress final, because their handlers will get no further."""
        self.interrupted_replies |= self.pending_replies
        self.pending_replies.clear()

    def _defect_reason(self, error: BaseException | None) -> str:
        """Return why an error is a defect of the code and no business failure, or an empty string.

        It is a defect if the code raises it before catching up with the history, or if `is_broken_code` holds.
        """
        if error is None:
            return ""
        what = f"{type(error).__name__}: {message_of(error):.200}"
        if ahead := self.history.ahead():
            return f"the code raises before it reaches the {ahead[0].kind} {ahead[0].name} of its history: {what}"
        return f"the workflow's code raises {what}" if is_broken_code(error) else ""

    def _begin(self, body: Body) -> "asyncio.Task[Any]":
        """Create the pass's scheduler, and start the workflow's function on it."""

        async def play() -> Any:
            self.history.begin()
            stand_in_var.set(functools.partial(_stand_in, weakref.ref(self), body))
            try:
                result = await contain_exits(body(self))
            except (Exception, asyncio.CancelledError) as error:
                if not (self._is_unloaded or isinstance(error, RunInterrupted) or is_broken_code(error)):
                    await self._end_branches(error)
                raise
            self.history.note_return()
            await self._end_branches(None)
            self._interrupt_handlers()
            return result

        self._stored_until = max((it.sequence for it in self.history.steps.values()), default=0)
        self._scheduler = Scheduler(self.id, self.history, self._on_idle, self._on_own_timer)
        self._body = self._scheduler.spawn(play())
        self._body.add_done_callback(self.wake_driver)
        if (position := cancelled_after(self.history.head)) < math.inf:
            self.cancel_after(int(position))
        return self._body

    def bind(self, flow: "Flow") -> None:
        """Set the `Flow` that the code uses."""
        self.flow, module = flow, flow._workflow.function.__module__ or ""
        # A workflow inside fdn counts only its own module as application code.
        self._scheduler.package = module if module.startswith("fdn.") else module.partition(".")[0]

    def cancel_after(self, position: int) -> None:
        """Cancel the workflow's function, once it has received the outcomes up to the sequence number `position`."""

        def cancel(_: object) -> None:
            self.ending.is_cancelled = True
            calls = (it.row for it in self.history.calls.values() if it.handled is None)
            self.ending.children = [it.key for it in calls if it.kind == "child"]
            self._park_reason = ""
            self.wake_driver()
            if self._body is not None and not (self.ending.has_returned or self._is_unloaded):
                self._restart_arguments = None
                self.ending.cancel([], self._scheduler.tasks)
                self._body.cancel()

        context = contextvars.Context()
        context.run(owner_var.set, self._scheduler)
        (turn := asyncio.get_running_loop().create_future()).add_done_callback(cancel, context=context)
        self._queue_turn(position + _AFTER_STEPS, position, turn)
        self._scheduler.wake()

    async def _end_branches(self, error: BaseException | None) -> None:
        """After the function's end, await its unawaited steps, and then cancel and await its other branches.

        After a failure, no such step starts, and the running ones finish beside the cancellation.
        """
        ending, steps = self.ending, self.history.steps
        ending.has_returned, ending.error, ending.calls_before = True, error, len(self.history.calls)
        if self._is_unloaded or all(it.done() for it in self._scheduler.tasks):
            return

        def has_caught_up() -> bool:
            has_turn = any(not it[-1].done() for it in self._turns)
            # Unchanged code has stored its further entries after this end.
            later = (it for it in self.history.unmatched.values() if not self.history.is_same_build(it.sequence))
            return not has_turn or all(it.is_in_handler for it in later)

        def has_drained() -> bool:
            unfinished = (key for key in ending.open_steps if key in ending.lasting)
            # A cancelled workflow waits for no further attempt.
            return all(ending.is_cancelled and key in steps and steps[key].is_open for key in unfinished)

        await ending.until(has_caught_up)
        ending.lasting = frozenset(ending.open_steps)
        ending.limits = [(it.task, it.due_at) for it in self._scheduler.timers.pending() if not it.is_sleep]
        if error is None or ending.is_cancelled:
            ending.cancel([], self._scheduler.tasks)
            ending.is_draining = True
            await ending.until(has_drained)
        branches = sorted((it for it in self._branches() if not it.done()), key=hash)
        others = [it for it in branches if not isinstance(getattr(it, "handled", None), asyncio.CancelledError)]
        ending.cancel(others, self._scheduler.tasks)
        await ending.until(lambda: all(it.done() for it in reversed(branches)) or self._is_stalled())

    def _is_stalled(self) -> bool:
        """Whether the cancelled code is idle, and its clean-up waits for nothing that will come."""
        if self.ending.is_stuck:
            return not self.ending.open_steps
        if self._futures or any(it.is_in_handler for it in self._scheduler.timers.pending()):
            return False
        return not self._awaits_external()

    def _on_own_timer(self, stored: "tuple[StepRow, asyncio.Future[None]] | None") -> None:
        """Handle a timer that the application's code has set, and queue its turn if its entry has ended."""
        self.wake_driver()
        if stored is not None and not (entry := stored[0]).is_open:
            self._queue_turn(entry.sequence, entry.sequence, stored[1])

    def _cancel(self, *tasks: "asyncio.Task[Any]") -> None:
        """Mark the pass as unloaded, close its scheduler, and cancel `tasks`, the operations and the branches."""
        if not self._is_unloaded:
            self._is_unloaded = True
            branches = self._branches()
            self._scheduler.close()
            for task in tasks:
                interrupt_step(task)
            for each in (*self._futures, *branches):
                each.cancel()

    def _branches(self) -> "list[asyncio.Task[Any]]":
        """Return the tasks that belong to this pass. Any other task may be a library's, or serve several workflows.

        Such a task runs a function that has called an operation, has the `Flow` or a stored timer, or has started one
        of those.
        """
        if not (tasks := self._scheduler.tasks):
            return []
        functions = {_code_of(it) for it in self.history.races.tasks(even_ended=True)} - {None}
        timed = {it.task for it in self._scheduler.timers.pending() if it.turn is not None}
        found: dict[Any, None] = {}
        for task in [it for it in tasks if _code_of(it) in functions or it in timed or _has_local(it, self.flow)]:
            while task in tasks and task not in found:
                found[task] = None
                task = getattr(task, "parent", task)
        return [*found]

    async def _unload(self, *tasks: "asyncio.Task[Any]") -> None:
        """Cancel the workflow's code, and wait for `tasks` to end."""
        has_code = self._futures or self._scheduler.tasks or not self._scheduler.is_drained
        self._cancel(*tasks)
        if has_code or not all(it.done() and not it.cancelled() and it.exception() is None for it in tasks):
            await asyncio.gather(*tasks, return_exceptions=True)
        # Break the reference cycles, so that the pass is freed without the garbage collector.
        self.flow = self._body = self._external = None
        self.ending = Ending()
        self.history.races.forget_tasks()

    def _new_future(self) -> "asyncio.Future[None]":
        self.check_loaded()
        return asyncio.get_running_loop().create_future()

    async def _await_future(self, future: "asyncio.Future[None]") -> None:
        self._futures[future] = None
        try:
            await future
        finally:
            del self._futures[future]

    async def _await_start(self, call: Call, future: "asyncio.Future[None]") -> None:
        """Wait until a call may start. If its branch ends by cancellation first, add the call to `dead_ends`."""
        try:
            await self._await_future(future)
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and not self._is_unloaded:
                task.add_done_callback(functools.partial(self._note_dead_end, call.row.key))
            raise

    def _note_dead_end(self, key: str, task: "asyncio.Task[Any]") -> None:
        if task.cancelled() and not self._is_unloaded:  # a branch survives the cancellation by its own timeout
            self.dead_ends.add(key)

    async def _take_turn(self, order: float, sequence: int) -> None:
        self._queue_turn(order, sequence, future := self._new_future())
        self._scheduler.wake()
        await self._await_future(future)

    def _queue_turn(self, order: float, sequence: int, future: "asyncio.Future[None]") -> None:
        """Queue an outcome's turn. The caller must wake the scheduler or call `_run_until_idle` before it waits."""
        self._turn_count += 1
        heapq.heappush(self._turns, (order, sequence, self._turn_count, future))
        self._scheduler.is_busy = True

    def _has_ended(self) -> bool:
        return self._restart_arguments is not None or self._body is None or self._body.done()

    def _on_idle(self) -> bool:
        """Fire the next timer or deliver the next outcome, and return whether there was one.

        The scheduler calls this whenever the workflow's code is idle.
        """
        if (ending := self.ending).on_idle():
            return True
        is_swallowed = ending.is_cancelled and not (ending.has_returned or ending.is_stuck or self._is_undoing)
        if is_swallowed and self._body is not None and self._is_stalled() and ending.cancel_again(self._body):
            return True
        turns = self._turns
        while turns and turns[0][-1].done():
            heapq.heappop(turns)
        # Once the function has ended, a step that finishes late must not change the result.
        has_turn = bool(turns and (not self._has_ended() or self._is_undoing or self.history.unmatched))
        may_lag = self._waits_for_lag and bool(self.history.unmatched or self._scheduler.timers.cancelled)
        self._is_lagging = self._lacks_hold() or (may_lag and self._lags(turns[0][0] if has_turn else math.inf))
        has_turn &= not self._is_lagging
        # Infinity means that no turn is next, so a turn with an infinite order is passed as `sys.maxsize`.
        if self._fire_timer(min(turns[0][0], sys.maxsize) if has_turn else math.inf):
            return True
        if has_turn:
            _, self._last_turn, _, turn = heapq.heappop(turns)
            self.highest_turn = max(self.highest_turn, self._last_turn)
            self._scheduler.is_in_turn = True
            turn.set_result(None)
        elif self._became_idle is not None:
            self._became_idle.set()
        return has_turn

    def _lags(self, upcoming: float) -> bool:
        """Return whether the next outcome, whose order is `upcoming`, must wait for a branch's timer or external work.

        There are two cases. The next turn belongs to a cancelled step, which that branch may cancel again. Or the
        branch has not yet reached an entry that precedes the next outcome.
        """
        if (
            self._cancelled_turns
            and self._turns
            and self._turns[0][-1] in self._cancelled_turns
            and not self._has_ended()
        ):
            return self._scheduler.timers.has_work or self._has_timer_in_memory() or self._awaits_external()
        if not self.history.unmatched or self._is_undoing or self._has_ended():
            return False
        if not self._scheduler.tasks and (self._futures or not self._turns):  # the only branch awaits nothing external
            return False
        if not self._awaits_external():
            return False
        later = [it for it in self.history.unmatched.values() if it.sequence > self.highest_turn]
        if not later or later[0].sequence < upcoming:
            return bool(later)
        # The outcome may cancel the branch, whose clean-up, or whose running step, has been stored after it. But the
        # branch may also wait for this outcome, so this pause is short.
        now = asyncio.get_running_loop().time()
        if now >= self._doubts_until:
            return False
        ended_at = next((it.finished_at for it in self.history.steps.values() if it.sequence == upcoming), math.inf)
        if is_due := any(it.is_in_handler or (it.kind == "step" and it.started_at <= ended_at) for it in later):
            self._doubts_until = min(self._doubts_until, now + _DOUBT_S)
        return is_due

    def _lacks_hold(self) -> bool:
        """Whether outcomes and the code's own timers must wait until a branch is back inside the block of a lock."""
        if self.holds is None or self._is_undoing:
            return False
        return self._waits_for_lag and self.holds.is_behind(self.highest_turn)

    def _on_hold_overdue(self) -> None:
        """Handle a branch that has not got its former hold again within the time that outcomes wait for it."""

    def _has_timer_in_memory(self) -> bool:
        return bool(self._scheduler.timers.in_memory({*self.history.races.tasks()}))

    def _tracker(self) -> ExternalAwaitTracker | None:
        if self._is_undoing or self.flow is None or self._body is None:
            return None
        function = self.flow._workflow.function
        self._external = self._external or ExternalAwaitTracker(function, self._body, self._scheduler, self._futures)
        return self._external

    def _awaits_external(self) -> bool:
        """Whether a branch awaits a thread, a call or other work outside the history."""
        return (tracker := self._tracker()) is not None and tracker.is_awaiting()

    def _fire_timer(self, upcoming: float = math.inf) -> bool:
        timers = self._scheduler.timers
        return timers.has_work and timers.fire_next(
            self.highest_turn, upcoming, is_in_operation=bool(self._futures), holds_own=self._lacks_hold()
        )

    async def _run_until_idle(self) -> None:
        """Run the code until it has received all queued outcomes and is idle."""
        self._scheduler.run_now()
        lagged_s = 0.0
        while self._scheduler.is_busy or self._is_lagging:
            self._became_idle = asyncio.Event()
            if self._scheduler.is_busy:
                await self._became_idle.wait()
                continue
            began = (loop := asyncio.get_running_loop()).time()
            await done_within(_LAG_POLL_S, self._became_idle.wait())
            lagged_s += loop.time() - began
            # Give up eventually: a code change may have removed the expected entry, and the await may never end.
            if lagged_s >= self._lag_s_max and self._lacks_hold():
                self._on_hold_overdue()
            self._waits_for_lag = lagged_s < self._lag_s_max
            self._scheduler.wake()
        self._changed.clear()


async def _stand_in(owner: "weakref.ref[WorkflowPass]", body: Body, spec: ClaimSpec, acquire: Acquire) -> Hold | None:
    """Return a hold. Outside a step, that of a lock or a semaphore may be a stand-in."""
    run = owner()
    is_own = run is not None and owner_var.get() is run._scheduler and not run._is_unloaded
    if run is None or not (is_own and spec.waits and spec.kind in ("lock", "semaphore")):
        return await acquire(0.0)
    holds = run.holds = run.holds or PastHolds(run.history.head.timers)
    if await run.is_past(request := holds.enter(spec), body):
        return await holds.stand_in(request)
    # The driver gives up first, in `_on_hold_overdue`.
    if (hold := await holds.take(request, acquire, 2 * LAG_S_MAX)) is not None:
        holds.mark(request, hold, run.highest_turn)
    return hold


def _code_of(task: "asyncio.Task[Any]") -> object:
    return getattr(task.get_coro(), "cr_code", None)


def _has_local(task: "asyncio.Task[Any]", value: object) -> bool:
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame is not None and value is not None and any(it is value for it in frame.f_locals.values())


def undo_key(step: StepRow) -> str:
    """Return the key of the call that registers an entry's undo."""
    # A step that an operator has run again is kept under `former/SEQUENCE/KEY`.
    return step.key.split("/", 2)[2] if step.key.startswith(FORMER) else step.key


def is_cause(cause: BaseException, error: BaseException | None) -> bool:
    """Return whether `error` is `cause`, contains it in a group, or was raised while the code handled it."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_cause(cause, it) for it in error.exceptions)
    return error is not None and (error is cause or is_cause(cause, error.__context__))


def is_broken_code(error: BaseException) -> bool:
    """Return whether an error shows that the code cannot run at all: `NameError` or `ImportError`."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_broken_code, error.exceptions))
    return isinstance(error, NameError | ImportError)
