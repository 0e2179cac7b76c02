"""The part of a replay that keeps its history equal to the leader's: batched writes, polls and visible changes."""

import asyncio
import contextvars
import itertools
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn

import msgspec

from fdn.coordination.locks.claim_ticket import ClaimTicket
from fdn.scopes.background import done_within, start_task
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.parked_tasks import parked_error
from fdn.services.tasks.decisions.workflow_retries import CALLS_MADE, LOCK_HOLDER, is_finished_work
from fdn.services.tasks.messages import RunReport, StepPage, TaskGrant
from fdn.services.tasks.records import StepRow, WorkflowRow
from fdn.services.tasks.requests import STEP_BYTES_MAX, NewTask
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.worker.run_state import RunInterrupted
from fdn.services.workflows.call_identity import Call
from fdn.services.workflows.change_review import RESTORE_HINT
from fdn.services.workflows.deterministic_scheduler import owner_var
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.past_holds import Marks, Request
from fdn.services.workflows.rehearsal import StoredOnlyRehearsal
from fdn.services.workflows.unsettled_steps import UnsettledSteps
from fdn.services.workflows.waits import OpenWaits
from fdn.services.workflows.workflow_pass import Body, WorkflowPass

__all__ = ("AFTER_ALL_KEYS", "BATCH_MAX", "RecordingPass", "drop_released", "note_hold")

# A page after this key has no entries, and so loads only the head.
AFTER_ALL_KEYS: Final = "\U0010ffff"
BATCH_MAX: Final = 500
_ROWS: Final = list[StepRow]


class _EndedBlocks(StoredOnlyRehearsal):
    async def find_all(self, body: Body) -> set[Request]:
        """Return the requests for locks that the stored outcomes alone lead the code to release."""
        task = self._begin(body)
        try:
            await self._run_until_idle()
            while self.history.unmatched and not task.done() and self._awaits_external():
                if not await done_within(self._lag_s_max, self._changed.wait()):
                    break
                await self._run_until_idle()
            # A stand-in may have caused an early error, as a guard's refusal.
            has_failed = self.ending.error is not None and self.history.unmatched and not self.ending.is_cancelled
            return {*self.holds.ended} if self.holds and not has_failed else set()
        finally:
            await self._unload(task)


class RecordingPass(WorkflowPass):
    """The base class of `Replay`, which describes the arguments. Every record carries the grant's fencing token.

    Attributes:
        size: The bytes of the stored results.
    """

    def __init__(
        self,
        name: str,
        grant: TaskGrant,
        build: str,
        settings: TaskSettings,
        send_request: Callable[[messages.ToTaskLeader], Awaitable[Any]],
        may_store_timers: Callable[[], bool],
        limit_s: float,
    ) -> None:
        head = WorkflowRow(submitted_at=grant.submitted_at, has_bare_keys=grant.has_bare_keys)
        super().__init__(name, grant.id, build, FlowCursor(head, (), build))
        self._token = grant.token
        self._settings = settings
        self._send_request = send_request
        self._may_store_timers = may_store_timers
        self._limit_s = limit_s
        # The entries that wait to be stored, each with its child's submission, if any.
        self._writes: list[tuple[StepRow, NewTask | None, asyncio.Future[None]]] = []
        self._unstored: dict[str, StepRow] = {}  # finished steps with an undo that the leader has not stored yet
        self._unsettled = UnsettledSteps(f"{name} {grant.id}")
        self._waits = OpenWaits()
        self.size = 0
        # The number of the last poll, by which the leader recognises a duplicate.
        self._polls = 0
        # Whether this run ends with the undos: after a cancellation, a timeout, or begun undos.
        self._must_undo = False
        self._is_last_run = False  # whether the end of this run cancels the workflow
        # The locks that the code has taken outside steps, each with the number of the calls before it.
        self._tickets: dict[ClaimTicket, int] = {}
        self._past_holds: asyncio.Task[set[Request]] | None = None  # finds the requests whose block has ended
        # Whether a new step follows external work. No stored outcome leads a replay there, so `CALLS_MADE` must.
        self._has_unstored_path = False

    def write_unawaited(self, step: StepRow) -> None:
        (unawaited := self._new_future()).cancel()
        self._writes.append((step, None, unawaited))
        self.wake_driver()

    async def is_past(self, request: Request, body: Body) -> bool:
        if not self.history.unmatched:
            return False
        if self._past_holds is None or self._past_holds.cancelled():
            (context := contextvars.copy_context()).run(owner_var.set, None)
            self._past_holds = start_task(_EndedBlocks(self, {}).find_all(body), context=context)
        if not self._past_holds.done():
            assert self.holds is not None
            self.holds.undecided += 1
            try:
                await done_within(None, asyncio.shield(self._past_holds))  # counts as external work, as the lock would
            finally:
                self.holds.undecided -= 1
        return request in self._past_holds.result()

    def _take_marks(self) -> Marks:
        return {} if self.holds is None else self.holds.take_marks()

    async def _load_page(self, after: str) -> StepPage:
        return msgspec.convert(await self._send_request(messages.LoadSteps(self.name, self.id, after)), StepPage)

    async def _reload_head(self) -> WorkflowRow:
        return (await self._load_page(AFTER_ALL_KEYS)).head

    def _is_full(self, added: int, factor: int = 1) -> bool:
        limits = self._settings
        return (
            len(self.history.steps) + added > limits.steps_max * factor or self.size > limits.history_bytes_max * factor
        )

    def _park_if_full(self, what: str, added: int) -> bool:
        """Park the workflow if its history has no room, and return whether it did. A clean-up has a reserve."""
        # A cancelled workflow gets twice the limits, so that a full history leaves room for its clean-up.
        if self._is_full(added, 2 if self.ending.is_cancelled else 1):
            hint = "raise the setting and resume; flow.restart continues with an empty history"
            self.request_park(
                f"{what} would exceed tasks.steps_max or tasks.history_bytes_max", hint, is_mismatch=False
            )
        return bool(self._park_reason)

    def _parked(self) -> RunInterrupted:
        packed = parked_error(self._park_reason, self._park_hint, is_mismatch=self._is_mismatch)
        return RunInterrupted(RunReport(self._token, "parked", packed))

    def _is_behind(self) -> bool:
        """Return whether the code has yet to reach an entry, or a step that an earlier run has begun."""
        _, calls = self.history.head.timers.get(CALLS_MADE, (0, 0.0))
        return bool(self.history.unmatched) or len(self.history.calls) < calls

    def _park_before_cleanup(self, error: BaseException | None) -> None:
        """Park a workflow that must be cancelled, if its function cannot start, or raises before it has caught up."""
        reason = self._defect_reason(error) or ("" if self.history.calls else self._park_reason)
        if reason and self.history.ahead() and not self._is_cleanup_waived():
            self._park_for_cleanup(reason, RESTORE_HINT, is_mismatch=True)

    def _on_hold_overdue(self) -> None:
        if not self._must_undo:  # a time limit of the code must not skip the clean-up either
            raise RunInterrupted(RunReport(self._token, "stopped"))
        if not self._is_cleanup_waived():
            reason = "another holder has a lock that the clean-up needs"
            self._park_for_cleanup(reason, f"run `fdn task resume {self.id}` once it is free", is_mismatch=False)

    def _is_cleanup_waived(self) -> bool:
        return 0 < self.history.head.accepted >= self.history.head.sequence

    def _park_for_cleanup(self, reason: str, remedy: str, *, is_mismatch: bool) -> NoReturn:
        self._park_reason = ""
        hint = f"{remedy}; `fdn task resume {self.id} --force` runs the undos without the clean-up"
        self.request_park(reason, hint, is_mismatch=is_mismatch)
        raise self._parked()

    def _park_if_hold_was_lost(self) -> None:
        """Park the workflow if it holds a lock again, in whose block an earlier run has finished a step.

        Tokens are not consecutive, so nothing proves that no other holder has come between.
        """
        head, steps = self.history.head, self.history.steps
        held = next((it for it in self._tickets if not it.is_released), None)
        # 0.6.0 writes no `LOCK_HOLDER`, and keeps no lock over a wait.
        if held is None or LOCK_HOLDER not in head.timers or self.ending.is_cancelled or self._is_undoing:
            return
        for call in itertools.islice(self.history.calls.values(), self._tickets[held], None):
            step = steps.get(call.row.key)
            if step is not None and head.accepted < step.sequence <= self._stored_until and is_finished_work(step):
                self.request_park(
                    f"{held.spec} was lost after the {step.kind} {step.name}, so another holder may have acted since",
                    f"`fdn task retry {self.id} --step {step.name}` repeats the steps of the lock's block; "
                    f"`fdn task resume {self.id} --force` goes on with their results",
                    is_mismatch=False,
                )
                return

    async def _flush(self) -> None:
        """Commit one batch of the queued writes, and queue the turns of their outcomes."""
        size = count = 0
        while count < min(len(self._writes), BATCH_MAX) and size < STEP_BYTES_MAX:
            step, child, _ = self._writes[count]
            size, count = size + len(step.packed) + (len(child.packed) if child else 0), count + 1
        batch, self._writes = self._writes[:count], self._writes[count:]
        children = {step.key: child for step, child, _ in batch if child is not None}
        # Send the exposed values with an update's reply. A query after the reply must see the handler's changes, and it
        # waits for the changes of the code after the handler.
        has_reply = bool(self.handled_updates) and any(it[0].update_id for it in batch)
        changes = self._take_changes() if has_reply else {}
        stored = await self._store([it[0] for it in batch], children=children, **changes)
        if has_reply:
            self.history.head.is_behind = bool(self.history.head.exposed)
        for (_, _, future), row in zip(batch, stored, strict=True):
            self._queue_turn(row.sequence, row.sequence, future)

    async def _store(self, entries: list[StepRow], **fields: Any) -> list[StepRow]:
        """Commit entries with all unsent timers, add them to the history, and return the leader's form of each."""
        timers = self._scheduler.timers
        sent = entries + timers.overflow() if timers.unsent and self._may_store_timers() else entries
        stored = await self._record(steps=sent, **fields)
        for step, row in zip(sent, stored, strict=True):
            self.history.steps[step.key] = msgspec.structs.replace(
                step, sequence=row.sequence, due_at=row.due_at, finished_at=row.finished_at
            )
            self.size += len(step.packed) if step.kind != "signal" else 0  # a poll has counted a signal's value
            self._unstored.pop(step.key, None)
            if step.kind == "race":
                self._drop_losers(step.key)
        if len(sent) > len(entries):
            self._park_if_full("the timers of asyncio", 0)
        return stored[: len(entries)]

    def _keep_attempts(self, race: str) -> None:
        """Write again the retrying steps that outlive their branch, because a race's decision removes them."""
        steps, calls = self.history.steps | {it.key: it for it, _, _ in self._writes}, self.history.calls
        for step in steps.values():
            if step.is_lost_with(race) and step.key in calls and calls[step.key].is_attempting:
                # Both times are durations from now, so the retry is due at once. A `due_at` of 0 would mean no timer.
                self.write_unawaited(msgspec.structs.replace(step, started_at=0.0, due_at=1e-6))

    def _drop_losers(self, race: str) -> None:
        """Drop the waits that the leader removes when a race is decided."""
        prefix = f"{race}/"
        inside = [it for key, it in self.history.steps.items() if key.startswith(prefix)]
        for step in [it for it in inside if it.is_lost_with(race) and not it.is_owed_if_done]:
            del self.history.steps[step.key]
            self.history.unmatched.pop(step.key, None)
            if (future := self._waits.pop(step.key)) is not None:  # a background task has outlived its branch
                self._queue_turn(step.sequence, step.sequence, future)

    async def _poll(self, keys: list[str]) -> bool:
        """Fetch the awaited entries that are over or due, queue their turns, and return whether there were any."""
        self._polls += 1
        # A timer that fired meanwhile would cancel a wait whose signal the leader has already handed out.
        (timers := self._scheduler.timers).is_held = True
        stored = await self._record(awaited=keys, poll=self._polls, **self._take_changes())
        timers.is_held = False
        self._scheduler.is_busy |= timers.has_expired
        self.history.head.is_behind = bool(stored and self.history.head.exposed)
        for step in stored:
            self.history.steps[step.key] = step
            self.size += len(step.packed)
            if (future := self._waits.pop(step.key)) is not None:
                self._queue_turn(step.sequence, step.sequence, future)
        return bool(stored)

    def _may_have_changes(self) -> bool:
        return bool(self.visible.exposed or self.visible.labels or self.history.head.labels or self.interrupted_replies)

    def _take_changes(self) -> dict[str, Any]:
        """Return the changed labels, exposed values and update replies, and mark them as sent.

        The result holds fields of `RecordSteps`. It is empty during the undos, and until the replay has caught up with
        its history.
        """
        head, shown = self.history.head, self.visible
        if not self._may_have_changes() or self._is_undoing or self.history.ahead():
            return {}
        changes: dict[str, Any] = {}
        if self.interrupted_replies:
            changes["answers"], self.interrupted_replies = self.interrupted_replies, {}
        if shown.labels != head.labels:
            changes["labels"] = head.labels = dict(shown.labels)
        if (exposed := shown.query_replies()) and (exposed != head.exposed or head.is_behind):
            changes["exposed"] = head.exposed = exposed
            head.is_behind = False
        return changes

    async def _send_changes(self) -> None:
        if changes := self._take_changes():
            await self._record(**changes)

    async def _record(self, **fields: Any) -> list[StepRow]:
        """Send `RecordSteps` with these fields and the unsent timers, and return the entries of the reply.

        Raises:
            RunInterrupted: The grant is revoked.
        """
        fields["limit_s"] = 0.0 if self._is_undoing or self._must_undo else self._limit_s
        if self._body is not None and (timers := self._scheduler.timers).unsent:
            fields["timers"] = timers.take_unsent(may_overflow=self._may_store_timers()) | fields.get("timers", {})
        if self._has_unstored_path:
            self._has_unstored_path = False
            fields["timers"] = fields.get("timers", {}) | {CALLS_MADE: (0, float(len(self.history.calls)))}
        fields["unsettled"] = self._unsettled.for_record(self.history.steps)
        message = messages.RecordSteps(self.name, self._token, build=self.build, has_undo=bool(self.undos), **fields)
        if (reply := await self._send_request(message)) is None:  # the grant is revoked
            raise RunInterrupted(RunReport(self._token, "stopped"))
        self._unsettled.confirm()
        if (rows := msgspec.convert(reply, _ROWS)) and rows[0].is_last_run:
            self._is_last_run = True
        return rows


def note_hold(tickets: dict[ClaimTicket, int], calls: dict[str, Call], ticket: ClaimTicket) -> None:
    """Add a hold that the code has taken outside a step."""
    if owner_var.get() is not None:  # `owner_var` is None inside a step's function
        drop_released(tickets)
        tickets[ticket] = len(calls)


def drop_released(tickets: dict[ClaimTicket, int]) -> None:
    """Remove the holds that have ended."""
    for ticket in [it for it in tickets if it.is_released]:
        del tickets[ticket]
