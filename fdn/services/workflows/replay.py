"""The driver of a workflow: it replays the history, records new steps, runs the undos, and suspends on a wait.

The workflow's tasks queue their new calls, writes and waits here. `Replay._drive` serves those queues whenever the code
is idle, and takes the first case that applies:

- Writes are queued: store a batch.
- An abandoned step has succeeded: start its undo; see `fdn.services.workflows.unsettled_steps`.
- The node drains, or the workflow is revoked: start no step, wait for the running steps, and stop the run.
- The code has ended, restarts, must be undone or is to be parked: wait for the running steps, and then finish.
- The workflow's timeout has expired: wait for the running steps with an undo, and stop the run.
- New calls are queued: check and start them, once the cancelled steps have cleaned up.
- Only waits are left: poll the leader. Suspend if no wait is over, and nothing needs the loaded code.

A failure or a cancellation runs the undos; see `fdn.services.workflows.compensations`. `run` therefore drives twice:
first the workflow's function, and then, with `_is_undoing`, the undos. With `_must_undo`, the first phase only replays
the history, so that the code registers its undos. A cancellation then reaches the code, whose clean-up runs; see
`fdn.services.workflows.endings`.

Invariants:

- An outcome is stored before the code receives it, so that each replay sees what the first run saw.
- A new call that may be a changed form of an unmatched entry starts only after a rehearsal, so that a code change does
  not repeat an effect; see `ChangeReview`.
- Every record carries the grant's fencing token, so a run whose grant is revoked stops at its next record.
- The fast paths `_can_start_now` and `_on_idle` bypass `_start_all`. So `_can_fast_start` must be false whenever
  `_start_all` has something to check or to send.
"""

import asyncio
import bisect
import contextlib
import contextvars
import functools
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from fdn.coordination.locks.claims import on_hold_var
from fdn.errors import DeadlineExceeded, Error
from fdn.scopes.background import cancel, done_within, start_task
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.workflow_retries import CANCELLATION, LOCK_HOLDER, TIMER, WAIT_FOR_TASKS
from fdn.services.tasks.messages import RunReport, TaskGrant
from fdn.services.tasks.records import UNDO, StepRow, WorkflowRow
from fdn.services.tasks.requests import NewTask, TaskEnd
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.value_encoding import join_file_chunks
from fdn.services.tasks.worker.task_runner import RunInterrupted
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.change_review import RESTORE_HINT, ChangeReview
from fdn.services.workflows.compensations import open_children, plan_undos, run_undos
from fdn.services.workflows.deterministic_scheduler import owner_var
from fdn.services.workflows.failed_path import failed_path
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.recording_pass import AFTER_ALL_KEYS, BATCH_MAX, RecordingPass, drop_released, note_hold
from fdn.services.workflows.rehearsal import Rehearsal, has_wait_for_tasks, position_before_finally, reaches_cleanup
from fdn.services.workflows.step_errors import unpack_error
from fdn.services.workflows.steps import GRACE_S, StepWithheld, interrupt_step
from fdn.services.workflows.timer_replay import Timer
from fdn.services.workflows.waits import OpenWaits
from fdn.services.workflows.workflow_pass import LAG_S_MAX, Body, Undo, Work, is_cause
from fdn.values.redaction import redacted
from fdn.values.units import format_duration

__all__ = ("Replay",)

_log = logging.getLogger(__name__)
# The interval of polls for the awaited entries, while steps or external work keep the workflow running.
_POLL_S: Final = 0.25
_REPLAY_PAUSE_S: Final = 5.0
_TIMED_STEPS_SHARE: Final = 10  # timers around steps are stored in the first tenth of a history's limit


class Replay(RecordingPass):
    """The pass that has effects. Only `run` and `resume` send requests to the leader.

    A *pass* is one execution of the workflow's function, and a *rehearsal* is a dry pass. A *turn* delivers one outcome
    to the code. The *head* is the workflow's `WorkflowRow`. A *parked* workflow waits for other code or for an
    operator. *Unloading* cancels the code's asyncio tasks.

    Args:
        send_request: Sends a message to the leader, retries until the leader replies, and returns the reply as plain
            values.
        may_store_timers: Returns whether every node reads the entries of timers.
        limit_s: The timeout of the whole workflow; 0 for none.

    Attributes:
        is_loaded: Whether `run` has left a waiting workflow loaded. The caller must then call `resume` or `unload`.
    """

    def __init__(
        self,
        name: str,
        grant: TaskGrant,
        build: str,
        settings: TaskSettings,
        send_request: Callable[[messages.ToTaskLeader], Awaitable[Any]],
        may_store_timers: Callable[[], bool],
        limit_s: float = 0.0,
    ) -> None:
        super().__init__(name, grant, build, settings, send_request, may_store_timers, limit_s)
        # Whether the workflow has no history to load.
        self._is_fresh = grant.is_fresh
        # The calls that wait to start.
        self._starts: list[tuple[Call, asyncio.Future[None]]] = []
        self._step_tasks: dict[asyncio.Task[str], StepRow] = {}  # the tasks that run a step's function
        self._stopping: set[asyncio.Task[str]] = set()  # cancelled step tasks; new steps wait for their clean-up
        # If the history names no build, a crash counts as a possible change of build.
        self._review = ChangeReview(changed_after=0 if grant.crashes else None)
        self.is_loaded = False
        self._limit_timer: asyncio.TimerHandle | None = None
        self._has_timed_out = False  # whether the workflow's timeout has expired during this run
        self._watch: asyncio.Task[None] | None = None  # set while the leader knows this run as a `LOCK_HOLDER`
        self._has_shared_lock = False  # whether the code was seen inside a module's lock
        self._lock_check: asyncio.TimerHandle | None = None  # looks for such a lock while steps run
        self._has_overdue_timer = False  # whether a loaded timer has expired, so that it precedes any new call
        self._begins_steps: Callable[[], bool]  # set by `run`
        self._has_withheld = False  # whether a step has not begun, because this run must end first

    # -- called by the workflow's tasks

    def find(self, call: Call) -> StepRow | None:
        known = self.history.match(call, self._review.adopted.get(call.row.key, call.row.key))
        self._review.check_stable_key(self, call, known)
        return known

    async def admit(self, call: Call) -> StepRow | None:
        key = call.row.key
        self._has_unstored_path |= call.row.kind == "step" and not self._scheduler.is_in_turn
        if call.row.has_undo or not self._can_start_now():
            # Sort by ordinal: waits that a race has removed arrive here in another order in a replay than in the first
            # run.
            bisect.insort(self._starts, (call, future := self._new_future()), key=lambda it: it[0].number)
            await self._await_start(call, future)
        if key not in self._review.adopted:
            return None
        known = self.find(call)
        if known is not None and not known.is_open:
            await self.await_turn(known)
        return known

    async def write(self, step: StepRow, child: NewTask | None = None) -> StepRow | None:
        self._writes.append((step, child, future := self._new_future()))
        if step.kind == "race":
            self._keep_attempts(step.key)
        await self._await_future(future)
        return self.history.steps.get(step.key)

    async def perform(self, step: StepRow, work: Work) -> StepRow | None:
        task = self._start_step(step, work, future := self._new_future())
        try:
            await self._await_future(future)
        except asyncio.CancelledError:  # the branch continues at once, as it will in a replay
            if not self._is_unloaded and not task.done():
                if step.key not in self.ending.lasting:
                    self._interrupt(task, step)
                elif (due_at := self.ending.limit_at()) < math.inf:
                    context = contextvars.Context()  # so that this is no timer of the workflow
                    timer = task.get_loop().call_at(due_at, self._interrupt, task, step, context=context)
                    task.add_done_callback(lambda _: timer.cancel(), context=context)
                if not step.races:
                    self._stopping.add(task)
            raise
        return self.history.steps.get(step.key)

    async def wait(self, call: Call) -> StepRow | None:
        if self._is_undoing and call.row.kind not in ("undo", "child"):
            await self.block_until_unload()
        if (step := self.history.steps.get(call.row.key)) is not None:
            self._waits.add(step, future := self._new_future())
            await self._await_future(future)
        return self.history.steps.get(call.row.key)

    def note_cancelled(self, call: Call) -> None:
        # A cancellation within a turn needs no record, because a replay repeats each turn.
        if not (self._is_unloaded or self._scheduler.is_in_turn or self._has_ended()):
            self._scheduler.timers.note_cancelled(call.row.key, self.highest_turn)

    def begin_step(self, step: StepRow) -> None:
        must_stop = self._is_last_run or not self._begins_steps()
        # An undo that runs at once, or beside the code, has another entry than its task, and is never withheld.
        if must_stop and (task := asyncio.current_task()) and self._step_tasks.get(task) is step:
            raise StepWithheld
        if step.has_undo:
            self._unsettled.on_start(step)

    def note_blocked(self, step: StepRow) -> None:
        self._unsettled.on_blocked(step)

    def abandon(self, call: Call) -> None:
        key, unsettled = call.row.key, self._unsettled
        unsettled.announced.pop(key, None)
        if key in unsettled.begun and call in self.undos and not self._is_unloaded:
            unsettled.abandoned[key] = call
            self.wake_driver()

    def _on_own_timer(self, stored: "tuple[StepRow, asyncio.Future[None]] | None") -> None:
        super()._on_own_timer(stored)
        if stored is not None and stored[0].is_open:
            self._waits.add(*stored)
            self._has_overdue_timer |= stored[0].due_at <= self.history.now

    def _interrupt(self, task: "asyncio.Task[str]", step: StepRow) -> None:
        if step.key in self._unsettled.running:
            self._unsettled.interrupt_later(task, step)
        else:
            interrupt_step(task)

    def _start_step(self, step: StepRow, work: Work, future: "asyncio.Future[None]") -> "asyncio.Task[str]":
        context = contextvars.copy_context()
        context.run(owner_var.set, None)
        task = start_task(work(), context=context)
        task.add_done_callback(functools.partial(self._on_step_done, future), context=context)
        self._step_tasks[task] = step
        if self._lock_check is None:  # one timer serves many fast steps
            self._lock_check = contextvars.Context().run(task.get_loop().call_later, _POLL_S, self._check_shared_lock)
        return task

    def _on_step_done(self, future: "asyncio.Future[None]", task: "asyncio.Task[str]") -> None:
        """Queue the write of a step whose function has ended, or pass on its cancellation, error or reason to park."""
        step = self._step_tasks.pop(task)
        self._stopping.discard(task)
        self._unsettled.running.discard(step.key)
        self._unsettled.announced.pop(step.key, None)
        self.wake_driver()
        if task.cancelled():
            future.cancel()
        elif (error := task.exception()) is not None:
            if isinstance(error, StepWithheld):
                self._has_withheld = True
            elif not future.done():
                future.set_exception(error)
        elif park_reason := task.result():
            self.request_park(
                park_reason, "remove the cause and resume, which repeats the step with its key", is_mismatch=False
            )
        elif not step.outlasts_cancellation or (step.kind == "undo" and step.state != "succeeded"):
            self._writes.append((step, None, future))
        elif step.state == "succeeded":
            self._unstored[step.key] = step
            self._writes.append((step, None, future))
        elif not step.has_undo:
            text = "workflow %s %s: the undo %s of a cancelled step has failed: %s"
            _log.warning(text, self.name, self.id, step.name, unpack_error(step.packed, ()), extra={"task": self.name})
        else:
            is_cancelled = future.cancelled() and step.key not in self.ending.lasting
            if not task.cancelling():
                self._unsettled.on_failure(step, is_cancelled=is_cancelled or self._has_timed_out)
            if not is_cancelled:  # a cancelled step gets no further attempt
                self._writes.append((step, None, future))

    # -- called by the runner

    async def run(self, body: Body, is_node_stopping: Callable[[], bool], begins_steps: Callable[[], bool]) -> Any:
        """Return the workflow's result. After an error or a cancellation, run the compensations first.

        Raises:
            RunInterrupted: The workflow waits, is parked, restarts, or was cancelled.
        """
        self._begins_steps = begins_steps
        is_expired = has_undone = must_cancel = False
        # `_body` is the task of the workflow's function. It already exists if a cached workflow is resumed.
        if (code := self._body) is None:
            now = 0.0 if self._is_fresh and not self._limit_s else await self._load()
            if self.history.steps and await has_wait_for_tasks(self, body):
                self.history.head.timers |= (mark := {WAIT_FOR_TASKS: (0, 0.0)})
                await self._record(timers=mark)
            has_undone = any(it.kind == "undo" for it in self.history.steps.values())
            is_expired = await self._watch_limit(now)
            was_cancelled = CANCELLATION in self.history.head.timers
            must_cancel = (self.history.head.is_cancelling or is_expired) and not (has_undone or was_cancelled)
            has_undone |= bool(self.history.head.undoing_from)
            self._must_undo = has_undone or must_cancel or was_cancelled
            # Each lock that the code takes is then noted in `_tickets`.
            on_hold_var.set(functools.partial(note_hold, self._tickets, self.history.calls))
            code = self._begin(body)
        head, tasks = self.history.head, [code]
        self.is_loaded = False
        try:
            await self._drive(code, body)
            if not self._must_undo and (head.is_cancelling or (self._has_timed_out and self._holds_lock())):
                self._must_undo = must_cancel = True
                is_expired = self._has_timed_out
            if must_cancel:
                await self._cancel_code(code, body)
            error = failure = self._failure(code)
            await self._check_transient(error)
            if not self._must_undo:
                await self._check_end(code, error, body)
                if error is None:
                    return code.result()
            elif error is None and is_expired:
                text = f"workflow {self.name} has passed its timeout of {format_duration(self._limit_s)}"
                error = DeadlineExceeded(text, hint="a retry gets the whole time again")
            elif has_undone and (error is None or not self.history.calls):  # the error that began the undos is unknown
                if not head.is_cancelling:
                    # stops the run if its grant is revoked; it may have loaded a finished cancellation
                    await self._record()
                hint = "retry it, which repeats the undone steps"
                hint = hint if error is None else f"mend the code's {redacted(repr(error)):.200}, and {hint}"
                error = Error("the workflow had begun its undos before its code changed", hint=hint)
            self._unsettled.on_workflow_failure(map(self.history.steps.get, causes := self._causes(error)))
            outer_error, calls_before = self._scheduler.outer_error, self.ending.calls_before
            if causes := causes + failed_path(self.history, self.raised, failure, outer_error, calls_before):
                await self._record(causes=[*dict.fromkeys(causes)])
            self._is_undoing = True
            self._park_reason = ""
            self._turns.clear()  # the workflow's own branches get no more outcomes
            self._waits = OpenWaits()
            tasks.append(undoing := self._scheduler.spawn(run_undos(self, await self._prepare_undos(body))))
            undoing.add_done_callback(self.wake_driver)
            await self._drive(undoing, body)
            undoing.result()
            if error is None or head.is_cancelling:
                raise RunInterrupted(RunReport(self._token, "cancelled"))
            raise error
        finally:
            cancel(self._limit_timer)
            cancel(self._watch)
            cancel(self._past_holds)
            cancel(self._lock_check)
            self._lock_check = None
            await self._end_run(tasks, is_node_stopping)

    def freeze(self, on_callback: Callable[[], None]) -> None:
        """Freeze a waiting workflow until `resume`. Any other wake-up cancels its code, and calls `on_callback`."""

        def on_frozen() -> None:
            self._cancel(*filter(None, [self._body]))
            on_callback()

        self._scheduler.on_frozen = on_frozen

    async def resume(self, grant: TaskGrant) -> bool:
        """Prepare a cached workflow for another `run`. Return False if it is stale, and needs a replay."""
        page, own = await self._load_page(AFTER_ALL_KEYS), self.history.head
        head = page.head
        has_no_other_run = (head.poll, head.build) == ((self._token, self._polls), self.build)
        is_unchanged = head.steps == len(self.history.steps) and _control_state(head) == _control_state(own)
        if not (has_no_other_run and is_unchanged):
            return False
        self.history.head, self._token = head, grant.token
        self._unsettled.load(head.unsettled)
        if await self._watch_limit(page.now) or self._is_unloaded or self._has_timed_out:
            return False
        self._scheduler.on_frozen = None
        return True

    async def unload(self) -> None:
        """Cancel the code of a loaded workflow."""
        cancel(self._limit_timer)
        if self._body is not None:
            await self._unload(self._body)

    # -- completion, parking and undos

    async def _cancel_code(self, code: "asyncio.Task[Any]", body: Body) -> None:
        """Cancel the code that has replayed its history, and run its clean-up. The position is stored first."""
        self._park_before_cleanup(_error_of(code))
        if code.done():
            return
        if (self._starts or self._park_reason) and self.history.ahead() and await reaches_cleanup(self, body):
            # Changed code has stopped at an added step or a mismatch. It must catch up, or it would miss the clean-up.
            await self._drive(code, body, catches_up=True)
        keys = [call.row.key for call, start in self._starts if not start.done() and call.handled is None]
        pauses = (it.key for it in self.history.steps.values() if it.is_open and it.kind in ("step", "sleep"))
        keys += [it for it in pauses if (call := self.history.calls.get(it)) is not None and call.handled is None]
        if keys and not self._holds_lock() and (earlier := await position_before_finally(self, body, keys)) is not None:
            await self._record(timers={CANCELLATION: (earlier, 0.0)}, stops_children=True)
            raise RunInterrupted(RunReport(self._token, "stopped"))
        head = await self._reload_head()
        await self._record(timers={CANCELLATION: (head.sequence, 0.0)}, stops_children=True)
        self._stored_until = 0
        self.cancel_after(head.sequence)
        await self._drive(code, body)

    async def _check_transient(self, error: BaseException | None) -> None:
        """Stop the run if a call or a lock has timed out in a replay, although an earlier run has got past it."""
        if isinstance(error, DeadlineExceeded) and not self._causes(error) and self.history.ahead():
            text = "workflow %s %s is replayed again, because its code has timed out outside a step: %s"
            _log.warning(text, self.name, self.id, error.message, extra={"task": self.name})
            await asyncio.sleep(_REPLAY_PAUSE_S)
            raise RunInterrupted(RunReport(self._token, "stopped"))

    def _failure(self, code: "asyncio.Task[Any]") -> BaseException | None:
        """Return the error that has ended the code, unless the workflow's cancellation came first."""
        if not self.ending.is_cancelled:
            return _error_of(code) if code.done() or self.ending.error is None else self.ending.error
        if isinstance(error := self.ending.error, Exception) and not self._causes(error):
            _log.error("workflow %s %s raises after its cancellation", self.name, self.id, exc_info=error)
        return None

    async def _end_run(self, code: "list[asyncio.Task[Any]]", is_node_stopping: Callable[[], bool]) -> None:
        """Unload the code unless it stays cached, and give the leader the last news of the steps with an undo."""
        unsettled = self._unsettled
        unsettled.announced.clear()
        lasting = (it for it, row in self._step_tasks.items() if row.key in unsettled.running or row.kind == "undo")
        spared = [] if is_node_stopping() else [*lasting]
        if not (spared or unsettled.running or self._unstored or unsettled.needs_record(self.history.steps)):
            if not self.is_loaded:
                await self._unload(*code, *self._step_tasks)
            return
        if not self.is_loaded:
            self._cancel(*code, *(it for it in self._step_tasks if it not in spared))
        settling = start_task(self._settle(code, spared))
        # A run that has learnt of its cancellation from a reply is cancelled once more, by the revocation.
        while not settling.done():
            try:
                await asyncio.wait([settling])
            except asyncio.CancelledError:
                if is_node_stopping():
                    for task in (settling, *spared):
                        interrupt_step(task)
                    raise
        settling.result()

    async def _settle(self, code: "list[asyncio.Task[Any]]", spared: "list[asyncio.Task[str]]") -> None:
        """Let the steps in `spared` finish if the workflow is being cancelled, and store their results."""
        if spared:
            for task in filter(self._step_tasks.__contains__, spared):
                if self._step_tasks[task].kind != "undo":  # the next run would only repeat an interrupted undo
                    self._unsettled.interrupt_later(task, self._step_tasks[task])
            with contextlib.suppress(TimeoutError, Error):
                # After any other revocation, another node may already repeat the steps.
                if not (await asyncio.wait_for(self._load_page(AFTER_ALL_KEYS), GRACE_S)).head.is_cancelling:
                    for task in spared:
                        interrupt_step(task)
        if not self.is_loaded:
            await self._unload(*code, *self._step_tasks)
        if self._unstored or self._unsettled.needs_record(self.history.steps):
            message = messages.RecordSteps(self.name, self._token, [*self._unstored.values()], build=self.build)
            message.unsettled = self._unsettled.for_record(self.history.steps)
            await self._send_request(message)
            self._unsettled.confirm()

    def _undo_abandoned(self) -> None:
        """Start the undo of each abandoned step that has succeeded, unless the whole workflow is about to be undone."""
        assert self.flow is not None
        assert self._body is not None
        unsettled, steps = self._unsettled, self.history.steps
        if self._must_undo or self._is_undoing or self.ending.error or _error_of(self._body):
            return
        for key in [it for it in unsettled.abandoned if it not in unsettled.running]:
            undo = self.undos[unsettled.abandoned.pop(key)]
            if (done := steps.get(key)) is None or not done.has_effect or UNDO + key in steps:
                continue
            row = StepRow(UNDO + key, "step", undo.step.name)
            unsettled.on_start(msgspec.structs.replace(row, name=done.name))
            (unawaited := self._new_future()).cancel()
            task = self._start_step(row, functools.partial(self.flow._undo_abandoned, undo, done, row), unawaited)
            if not done.races:
                self._stopping.add(task)

    async def _watch_limit(self, now: float) -> bool:
        """Return whether the workflow's timeout has expired. If not, set a timer that ends this run when it does."""

        def on_limit() -> None:
            self._has_timed_out = True
            self.wake_driver()

        if not self._limit_s:
            return False
        # Even an empty record carries `limit_s`, at which the leader stores `began_at`.
        if not (began_at := self.history.head.began_at):
            await self._record()
        if (left_s := (began_at or now) + self._limit_s - now) > 0:
            self._limit_timer = asyncio.get_running_loop().call_later(left_s, on_limit)
        return left_s <= 0

    def _causes(self, error: BaseException | None) -> list[str]:
        """Return the keys of the entries whose errors have caused `error`."""
        return [key for key, it in self.raised.items() if is_cause(it, error)]

    async def _check_end(self, code: "asyncio.Task[Any]", error: BaseException | None, body: Body) -> None:
        """Check that the code has ended without leaving its history, and send the last visible changes.

        Raises:
            RunInterrupted: The workflow is parked, or restarts.
        """
        # `flow.restart` blocks its caller, so the function has not ended.
        restarts = not code.done()
        reason = self._defect_reason(error) or self.history.early_end_reason(restarts=restarts)
        # a stored failure arrived before a branch's new step could start
        if reason and self._starts and self._causes(error):
            await (rehearsal := Rehearsal(self)).run(body)
            reason = reason if rehearsal.any_mismatch() or rehearsal.uncertainty else ""
        if reason:
            if causes := self._causes(error):  # store them, so that a resume retries an inserted step
                await self._record(causes=causes)
            self.request_park(
                reason,
                f"{RESTORE_HINT}; `fdn task resume {self.id} --force` goes on without the entry",
                is_mismatch=True,
            )
        self._review.check_determinism(self)
        if self._park_reason:
            raise self._parked()
        if error is not None:  # only ended handlers reply; a retry continues the unfinished ones
            self.interrupted_replies = {
                key: it
                for key, it in (self.interrupted_replies | self.pending_replies).items()
                if key in self.handled_updates
            }
        await self._send_changes()
        if restarts:
            unread = (it for it in self.history.unmatched.values() if (it.kind, it.state) == ("signal", "succeeded"))
            if returned := [it.key for it in unread if it.sequence <= self.history.head.accepted]:
                await self._record(returned=returned)
            assert self.flow is not None
            names = self.flow._workflow.signature.parameter_list
            raise RunInterrupted(RunReport(self._token, "restarted", self._restart_arguments or b"", parameters=names))

    async def _prepare_undos(self, body: Body) -> dict[str, Undo]:
        """Return the compensations by key, and request that the leader cancel the children.

        Raises:
            RunInterrupted: The code lacks a compensation that the history needs.
        """
        if (undos := await plan_undos(self, body)) is None:
            raise self._parked()
        if undos and open_children(self.history) and not self.history.head.undoing_from:
            await self._record(stops_children=True)
            self.history.head.undoing_from = (await self._reload_head()).undoing_from
        return undos

    async def result_of(self, step: StepRow) -> bytes:
        if not step.is_too_large:
            return step.packed
        ends = await self._send_request(messages.AwaitEnds(step.name, [step.child_id], 0.0))
        if (file := msgspec.convert(ends, list[TaskEnd])[0].file) is None:
            await self.park(f"the result of the child {step.name} is not stored", "undo it by hand, and cancel")
        return join_file_chunks(
            file, [await self._send_request(messages.LoadTaskChunk(step.name, file, it)) for it in range(file.chunks)]
        )

    # -- the driver

    async def _load(self) -> float:
        """Read the history, and return the leader's time."""
        steps = (page := await self._load_page("")).steps
        while not page.is_last:
            steps += (page := await self._load_page(steps[-1].key)).steps
        self.history = FlowCursor(page.head, steps, self.build, page.now)
        if page.head.build == self.build:
            self._review.changed_after = page.head.built_from or None
        elif page.head.build:
            self._review.changed_after = page.head.sequence
        self._unsettled.load(page.head.unsettled)
        self.size = page.head.size
        self.visible.labels.update(page.head.labels)
        return page.now

    async def _drive(self, task: "asyncio.Task[Any]", body: Body, *, catches_up: bool = False) -> None:
        """Serve the queued writes, starts and waits of the workflow's code.

        Return when `task` has ended, when the code restarts, or when a workflow that must be undone has replayed its
        history or finished its clean-up. With `catches_up`, such a workflow starts the calls that precede its entries.

        Raises:
            RunInterrupted: The workflow is suspended, parked or stopped.
        """
        while True:
            await self._run_until_idle()
            if (self._tickets or self._watch or self._has_shared_lock) and not (self._must_undo or self._is_undoing):
                if await self._is_cancelled_under_lock(task):
                    return
                await self._run_until_idle()
                if (self._holds_lock() and not task.done()) != bool(self._watch):
                    continue
            if is_replayed := self._must_undo and not self._is_undoing:
                if self.ending.is_cancelled:
                    is_replayed = self._is_stalled() and not self._park_reason
                elif catches_up:
                    is_replayed = not (self.history.ahead() and (self._futures or self._park_reason))
                elif self._is_behind() and self._waits_for_lag and self._awaits_external():
                    self._waits_for_lag = await done_within(LAG_S_MAX, self._changed.wait())
                    continue
            restarts = self._restart_arguments is not None and not self._is_undoing
            if self._unsettled.abandoned and not self._writes:
                self._undo_abandoned()
            if self._writes or self._scheduler.timers.is_backlogged:
                await self._flush()
            elif self._has_withheld or (self._is_last_run and not task.done()):
                if not self._step_tasks:
                    raise RunInterrupted(RunReport(self._token, "stopped"))
                await self._changed.wait()
            elif task.done() or is_replayed or restarts or self._park_reason:
                if self._step_tasks:
                    await self._changed.wait()
                elif self._park_reason and not is_replayed:
                    raise self._parked()
                else:
                    return
            elif self._has_timed_out and not (
                self._is_undoing or self._must_undo
            ):  # timed out; the next run does the undos
                if not any(it.outlasts_cancellation for it in self._step_tasks.values()):
                    raise RunInterrupted(RunReport(self._token, "stopped"))
                await self._changed.wait()
            elif self._has_overdue_timer:
                self._scheduler.timers.pending()
                self._has_overdue_timer = bool(awaited := self._waits.next_keys()) and await self._poll(awaited)
            elif self._starts and (children := self._stopping_children()):
                await self._await_waits(children)
            elif self._starts and not self._stopping:
                await self._start_all(body)
            elif self._starts:
                await self._changed.wait()
            else:
                await self._await_waits()

    def _stopping_children(self) -> list[str]:
        """Return the keys of the children that the workflow's cancellation has stopped, and that have yet to end."""
        steps = self.history.steps
        return [it for it in self.ending.children if it in steps and steps[it].is_open and not self._is_undoing]

    async def _await_waits(self, children: Sequence[str] = ()) -> None:
        """Poll the awaited entries and `children`. If none is over, store the timers, suspend the workflow, or pause.

        Raises:
            RunInterrupted: The workflow is suspended.
        """
        timers = self._scheduler.timers
        pending, now = timers.pending(), asyncio.get_running_loop().time
        awaited = [*dict.fromkeys((*self._waits.next_keys(), *children))] if children else self._waits.next_keys()
        has_wait = not all(it.startswith(TIMER) for it in awaited)
        due_at = 0.0 if has_wait else min((it.due_at for it in pending if it.turn is not None), default=math.inf)
        # A poll ends one timer. As in a replay, the other expired ones precede any new call too.
        self._has_overdue_timer = sum(it.turn is not None and it.due_at <= now() for it in pending) > 1
        is_polled = awaited and (due_at <= now() or not self._step_tasks)
        if is_polled and (await self._poll(awaited) or self._changed.is_set() or self._scheduler.is_busy):
            return
        if self._step_tasks:
            # A timer around slow steps is stored too, so that a crash does not extend it.
            if (
                pending
                and len(self.history.steps) * _TIMED_STEPS_SHARE < self._settings.steps_max
                and self._new_timers()
            ):
                if not await done_within(_POLL_S, self._changed.wait()) and not self._awaits_external():
                    await self._store_timers()
                return
        elif (awaited or pending) and not self._awaits_external():
            if pending and await self._store_timers():
                return
            # Code that only has timers may await a future that any other code resolves, unless it just sleeps.
            only_waits = has_wait or (awaited and not self._scheduler.tasks and any(it.is_sleep for it in pending))
            if only_waits and not self._needs_loading():
                if timers.unsent:
                    await self._flush()
                    return
                self.is_loaded = not (self._is_undoing or self._must_undo or self._scheduler.is_spinning)
                raise RunInterrupted(RunReport(self._token, "suspended"))
        if awaited:
            await done_within(max(due_at - now(), _POLL_S if is_polled else 0.0), self._changed.wait())
        else:
            await self._changed.wait()

    def _holds_lock(self) -> bool:
        self._has_shared_lock = (
            self._has_shared_lock and (tracker := self._tracker()) is not None and tracker.holds_lock()
        )
        return self._has_shared_lock or any(not it.is_released for it in self._tickets)

    def _check_shared_lock(self) -> None:
        cancel(self._lock_check)
        self._lock_check = None
        if not self._has_shared_lock and (tracker := self._tracker()) is not None and tracker.holds_lock():
            self._has_shared_lock = True
            self.wake_driver()

    async def _is_cancelled_under_lock(self, task: "asyncio.Task[Any]") -> bool:
        """Return whether this run must cancel its code itself, because the end of the run would free a lock."""
        holds_lock = self._holds_lock() and not task.done()
        if not (holds_lock or self._watch):
            drop_released(self._tickets)
            return False
        if (marks := self._take_marks()) or holds_lock != bool(self._watch):
            await self._record(timers=marks | {LOCK_HOLDER: (self._token * holds_lock, 0.0)})
            cancel(self._watch)
            self._watch = start_task(self._keep_waking()) if holds_lock else None
        self.history.head.is_cancelling = (await self._reload_head()).is_cancelling
        return self.history.head.is_cancelling or (holds_lock and self._has_timed_out)

    async def _keep_waking(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            self.wake_driver()

    def _needs_loading(self) -> bool:
        """Whether the code has a lock or a timer that its unloading would lose."""
        if self._tracker() is None:
            return False
        self._check_shared_lock()
        has_timer = bool(self._scheduler.timers.pending()) and self._has_timer_in_memory()
        return has_timer or self._holds_lock() or self._awaits_external()

    def _new_timers(self) -> list[tuple[StepRow, Timer]]:
        may_store = self._may_store_timers() and not (self._is_undoing or self._scheduler.is_busy)
        return self._scheduler.timers.new_entries()[:BATCH_MAX] if may_store else []

    async def _store_timers(self) -> bool:
        """Give the pending timers their entries, so that the leader ends them. Return whether there were any."""
        timers = self._scheduler.timers
        if not (new := self._new_timers()):
            return False
        if not self._park_if_full("a timer of asyncio", len(new)):
            for (_, timer), entry in zip(new, await self._store([it for it, _ in new]), strict=True):
                timers.attach(entry, timer)
        return True

    def _on_idle(self) -> bool:
        """Extend the base method with a fast path: start the new calls that need no decision of the driver."""
        if not self._starts or self._turns or self.ending.has_work or not self._can_fast_start(len(self._starts)):
            return super()._on_idle()
        if any(call.row.has_undo for call, _ in self._starts):
            return super()._on_idle()
        self._is_lagging = False
        if self._fire_timer():
            return True
        starts, self._starts = self._starts, []
        for _, future in starts:
            if not future.done():
                future.set_result(None)
        return True

    def _can_start_now(self) -> bool:
        """Whether the main task's new call may start at once: `_on_idle` would start it before other code runs."""
        if self._starts or self._turns or not self._scheduler.is_drained:
            return False
        body = self._body
        return body is not None and body is asyncio.current_task() and not body.cancelling() and self._can_fast_start(1)

    def _can_fast_start(self, added: int) -> bool:
        """Whether `added` new calls may start without the driver.

        The code must have matched its whole history and still be running. Nothing may be waiting to be stored, and the
        history must have space.
        """
        must_check = self._tickets or self._has_overdue_timer or self._has_unstored_path
        must_stop = self._park_reason or self._has_timed_out or self._is_last_run or must_check
        continues = not (self._has_ended() or must_stop or self._must_undo or self._is_undoing)
        is_due = self._writes or self._stopping or self._may_have_changes() or self._scheduler.timers.unsent
        return continues and not (is_due or self._unsettled.abandoned or self.history.unmatched or self._is_full(added))

    async def _start_all(self, body: Body) -> None:
        """Start the queued calls. First check them against the history and its limits, and store pending changes."""
        starts = [it for it in self._starts if not it[1].done() and (it[0].row.kind == "undo") == self._is_undoing]
        self._starts = []
        steps = self.history.steps
        new = [call for call, _ in starts if call.row.key not in steps and call.row.kind != "undo"]
        if new and self.history.unmatched:
            await self._review.classify_new_calls(self, new, body)
            # calls that adopt an entry go first, so that the code catches up before any new effect
            if adopting := [it for it in starts if it[0].row.key in self._review.adopted]:
                self._starts += [it for it in starts if it not in adopting]
                starts, new = adopting, []
        if new:
            self._park_if_full(f"the step {new[0].row.name}", len(new))
        if self._tickets and any(it.row.kind in ("step", "child") and it.handled is None for it, _ in starts):
            self._park_if_hold_was_lost()
        if not self._park_reason and any(call.function for call, _ in starts):
            rows = (call.row for call, future in starts if call.is_attempting and not future.done())
            self._unsettled.announced |= {
                it.key: it.name for it in rows if it.has_undo and it.key not in self._review.adopted
            }
            await self._send_changes()
        if self._scheduler.timers.unsent or self._has_unstored_path or self._unsettled.needs_record(steps):
            await self._store([])
        for _, future in () if self._park_reason else starts:
            if not future.done():
                future.set_result(None)


def _control_state(head: WorkflowRow) -> tuple[object, ...]:
    """Return the fields of the head that a restart, a retry or a cancellation changes."""
    return head.round, head.rounds, head.accepted, head.kept, head.rewound, head.is_cancelling, head.undoing_from


def _error_of(code: "asyncio.Task[Any]") -> BaseException | None:
    if code.cancelled():
        return Error("the workflow's code has raised CancelledError", hint="do not await a task that is cancelled")
    return code.exception() if code.done() else None
