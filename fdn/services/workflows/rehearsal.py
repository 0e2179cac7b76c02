"""Rehearsal: a dry run of a workflow's code against its history, which runs no step and stores nothing.

A call that the history lacks may be an added step, or a stored step that has changed. Only the code after the call
shows which. So a replay rehearses the function before it starts such a call, and parks the workflow on a mismatch.

A *pass* is one execution of the function. A *parked* workflow waits for other code or for an operator. A new call is
*inserted* if stored entries follow it, and *astray* if the code has skipped the newest entries. A *dead end* is a new
call whose branch was cancelled before the call could start.

A rehearsal treats each call in one of three ways:

- The call has an entry under its key, and gets the stored outcome.
- The call *adopts* an entry with another key; see `FlowCursor.adoptable_entry`. If that entry's own call arrives later,
  the adoption was wrong, and the adopter becomes new.
- The call is new, and gets a *stand-in* for its result. It becomes inserted when a later call matches an entry that the
  real pass has not reached.

The rehearsal is *certain* while it follows the path of a real pass. A wrong adoption ends that. So does a stand-in,
unless its call returns nothing and lies outside a race. `certain_mismatch` checks only the new calls up to that point,
and `any_mismatch` also the later ones.
"""

import asyncio
import contextvars
import heapq
import inspect
import math
import traceback
import types
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NoReturn

import msgspec

from fdn.scopes.background import done_within
from fdn.services.tasks.decisions.workflow_retries import CANCELLATION, WAIT_FOR_TASKS
from fdn.services.tasks.records import BEFORE, MARKER, StepRow, owed_undos
from fdn.services.workflows.call_identity import Call, function_of
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.workflow_pass import Body, WorkflowPass, is_broken_code, undo_key

__all__ = ("Rehearsal", "StoredOnlyRehearsal", "has_wait_for_tasks", "position_before_finally", "reaches_cleanup")

_STAND_INS_MAX: Final = 1000  # the code may loop until a step's result changes
_EXTERNAL_S_MAX: Final = 5.0
_FINALLY_ENTRIES_MAX: Final = 5  # of a `finally` block that a cancellation lets finish; each costs a rehearsal
_FALSE: Final = msgspec.msgpack.encode(False)
# Whether the current branch has passed a dead end.
_is_past_dead_end: contextvars.ContextVar[bool] = contextvars.ContextVar("fdn_flow_dead_end", default=False)


class Rehearsal(WorkflowPass):
    """A pass that gives each new call and each open wait a stand-in: a stored result of the same name, or None.

    Args:
        real: The pass whose history is rehearsed.
        results: The real results of new steps, by name. They replace the stand-ins.

    Attributes:
        uncertainty: Why the rehearsal is inconclusive: it has ended early, and a stand-in or an external await may be
            the cause.
        has_cleanup: Whether the code has made a new call in reaction to the workflow's cancellation.
        adopted: For each call that has taken an entry with another key, that entry's key, by the call's own key.
        new: The calls without an entry, by key.
    """

    _lag_s_max = 30.0  # the real pass may hold the lock that a branch awaits

    def __init__(self, real: WorkflowPass, results: Mapping[str, bytes] = types.MappingProxyType({})) -> None:
        history = real.history
        cursor = FlowCursor(history.head, history.steps.values(), real.build, history.now)
        super().__init__(real.name, real.id, real.build, cursor)
        self.adopted: dict[str, str] = {}
        self.new: dict[str, Call] = {}
        self.dead_ends = real.dead_ends
        self._never_started: set[str] = set()  # the new calls at or after one of `dead_ends`, which never start
        # The stand-ins: the latest stored result of each kind and name.
        self._results = {(it.kind, it.name): it.packed for it in history.steps.values() if it.state == "succeeded"}
        self._real_results = results
        self.uncertainty = ""
        self.has_cleanup = False
        self._unreached = set(history.unmatched)  # the entries that the real pass has not matched
        self._adopters: dict[str, str] = {}  # the reverse of `adopted`
        self._inserted: set[str] = set()
        self._admitted: set[str] = set()  # the new calls that would start
        self._with_stand_in: set[str] = set()  # the calls that have received a stand-in
        self._pending: list[str] = []  # the new calls since the last match
        self._certain: list[Call] = []  # the new calls up to the first stand-in that may differ from the real result
        # True until a stand-in or a wrong adoption may have led the code off the path of a real pass.
        self._is_certain = True
        # Why the way in which the code has ended does not fit the history, or empty.
        self._end_mismatch = ""
        self._is_broken = False  # whether `_end_mismatch` is independent of the stand-ins

    async def run(self, body: Body) -> None:
        """Run the code until it has matched the whole history, or makes no more progress."""
        task = self._begin(body)
        try:
            await self._run_until_idle()
            await self._await_outside_work(task)
            error = task.exception() if task.done() and not task.cancelled() else None
            self.has_cleanup = self.ending.is_cancelled and any(it.row.is_in_handler for it in self.new.values())
            if error is not None or self._park_reason:
                self._inserted.update(self._pending if self.history.unmatched else ())
                self._end_mismatch = self._park_reason or self._defect_reason(error)
                self._is_broken = error is None or (is_broken_code(error) and not isinstance(error, UnboundLocalError))
            elif task.done() or self._restart_arguments is not None:
                # If the end depends on no stand-in, a real pass parks at once. Otherwise it runs the last new calls
                # first.
                continues = not (self._is_certain or self._admitted.isdisjoint(self._pending))
                self._end_mismatch = self.history.early_end_reason(
                    restarts=self._restart_arguments is not None, continues=continues
                )
            # `_futures` has the futures that operations of `Flow` await.
            elif not self._futures and self.history.unmatched:
                self.uncertainty = "the code awaits something other than an operation of fdn.Flow"
            if self._end_mismatch and self.new:
                self.uncertainty = (
                    f"with a stand-in for the result of {next(iter(self.new.values())).row.name}, {self._end_mismatch}"
                )
        finally:
            await self._unload(task)

    async def _await_outside_work(self, task: "asyncio.Task[Any]") -> None:
        """Skip the code's sleeps, and give its threads and calls a moment, while only those keep it from an entry."""
        ends_at = (loop := asyncio.get_running_loop()).time() + _EXTERNAL_S_MAX
        for _ in range(_STAND_INS_MAX):
            if task.done() or not (self.new and self.history.unmatched) or loop.time() >= ends_at:
                return
            if self._awaits_external():
                await done_within(ends_at - loop.time(), self._changed.wait())
            elif not self._scheduler.timers.skip_sleep():
                return
            await self._run_until_idle()

    def is_inserted(self, call: Call) -> bool:
        """Return whether the code reaches stored entries after a new call, or may do so."""
        return call.row.key in self._inserted

    def mismatch(self, call: Call) -> str:
        """Return why a new call may repeat the effect of a stored one, or an empty string."""
        is_admitted = call.row.key in self._admitted
        return self.history.mismatch(
            call, is_inserted=self.is_inserted(call), is_admitted=is_admitted, unreached=self._unreached
        )

    def certain_mismatch(self) -> str:
        """Return a mismatch that holds whatever the new steps return, or an empty string."""
        found = (self.mismatch(it) for it in self._certain if it.row.key in self.new)
        return next(filter(None, found), self._end_mismatch if self._is_certain else "")

    def any_mismatch(self) -> str:
        """Return a mismatch that a real pass would find now or after its new steps, or an empty string."""
        end_mismatch = self._end_mismatch if self._is_certain or self._is_broken else ""
        calls = (it for key, it in self.new.items() if key not in self._never_started)
        return next(filter(None, map(self.mismatch, calls)), end_mismatch)

    def remedy(self, reason: str, restoring: str) -> str:
        """Return the hint for a mismatch: `restoring`, and the commands that would resolve it."""
        if reason == self._park_reason:
            return self._park_hint
        calls, resume = [it for it in self.new.values() if self.mismatch(it) == reason], f"fdn task resume {self.id}"
        can_keep = calls and all(map(self.history.can_keep, calls))
        keep = f"`{resume} --keep` takes the stored result, and " if can_keep else ""
        return f"{restoring}; {keep}`{resume} --force` runs a new step"

    def missing_undo(self) -> str:
        """Return why a failure or a cancellation would not find an undo that is owed, or an empty string."""
        registered = {it.row.key for it in self.undos}
        for step in owed_undos(self.history.steps.values()):
            if undo_key(step) not in registered and function_of(step.undo) is None and not self.uncertainty:
                return f"the code does not reach the step {step.name}, which needs its undo"
        return ""

    def find(self, call: Call) -> StepRow | None:
        history, key = self.history, call.row.key
        frames = traceback.walk_stack(inspect.currentframe())
        call.site = id(asyncio.current_task()), [(it.f_code, line) for it, line in frames]
        if key in self._adopters:  # the entry's own call has arrived, so the earlier call that adopted the entry is new
            del self.adopted[former := self._adopters.pop(key)]
            self.new[former] = history.calls[former]
            self.new[former].row.key = former
            self._inserted.add(former)
            self._is_certain = False
        elif key not in history.steps and (adoptable := history.adoptable_entry(call)) is not None:
            self.adopted[key], self._adopters[adoptable.key] = adoptable.key, key
        known = history.match(call, self.adopted.get(key, key))
        if known is None and not self._has_begun(call):
            self.new[key] = call
            if key in self.dead_ends or _is_past_dead_end.get():
                self._never_started.add(key)
                _is_past_dead_end.set(True)
            self._pending.append(key)
            # Append the call only while the rehearsal is certain, and only if the call would start.
            self._certain += [call] * (self._is_certain and key not in self._never_started)
        elif known is not None and known.key in self._unreached:
            self._inserted.update(self._pending)
            self._pending.clear()
        return known

    async def admit(self, call: Call) -> StepRow | None:
        self._admitted.add(call.row.key)
        # Stop this branch if no entry is left to match, or after too many new calls.
        if not (self.history.unmatched or self._adopters) or len(self.new) >= _STAND_INS_MAX:
            await self.block_until_unload()
        if self._has_begun(call):
            self.history.place(call, "astray" if self.history.is_astray() else "")
            return msgspec.structs.replace(self._stand_in(call), sequence=self.history.head.sequence + 1)
        self.history.place(call, "inserted")
        if call.row.kind != "race":
            # A negative sequence number gives the stand-in its turn before every stored outcome.
            await self.await_turn(msgspec.structs.replace(call.row, sequence=-len(self.new)))
        return self._stand_in(call)

    async def wait(self, call: Call) -> StepRow:
        if not self.history.unmatched:
            await self.block_until_unload()
        # An infinite order delivers the stand-in after every stored outcome.
        await self._take_turn(math.inf, self.history.steps[call.row.key].sequence)
        return msgspec.structs.replace(self._stand_in(call), sequence=self.history.head.sequence + 1)

    async def before_race_decision(self, race: str) -> None:
        """Let the losers of a race match their entries before a stand-in wins.

        A stand-in returns at once, whereas the real step would leave the losers time for that.
        """
        if _has_key_inside(race, self._with_stand_in) and _has_key_inside(race, self.history.unmatched):
            await self._take_turn(math.inf, self.history.head.sequence + 1)

    def _has_begun(self, call: Call) -> bool:
        """Whether a call without an entry is a race whose branches lie on the history's path, like an open wait."""
        steps = self.history.steps.values() if call.row.kind == "race" else ()
        return _has_key_inside(call.row.key, (it.key for it in steps if it.place != "inserted"))

    def _stand_in(self, call: Call) -> StepRow:
        """Return a succeeded entry with a substitute result, and track whether the rehearsal is still certain."""
        self._with_stand_in.add((row := call.row).key)
        if row.kind != "race" and row.name in self._real_results:
            return msgspec.structs.replace(row, state="succeeded", packed=self._real_results[row.name])
        # Inside a race (a key with "/"), even a call without a result could change the winner.
        self._is_certain &= call.returns_nothing and "/" not in row.key.removeprefix(BEFORE)
        # A new `flow.patched` gets False, as in a workflow that has passed it. Empty bytes reach the code as None.
        packed = _FALSE if row.key.startswith(MARKER) else self._results.get((row.kind, row.name), b"")
        return msgspec.structs.replace(row, state="succeeded", packed=packed)


class StoredOnlyRehearsal(Rehearsal):
    """A rehearsal that delivers only stored outcomes, as a real pass does before it starts a new call.

    Like a real pass, it adopts only the entries that a full rehearsal has adopted. Any other entry may belong to a
    later call.
    """

    def __init__(self, real: WorkflowPass, adopted: Mapping[str, str]) -> None:
        super().__init__(real)
        self.adopted.update(adopted)

    def find(self, call: Call) -> StepRow | None:
        return self.history.match(call, self.adopted.get(call.row.key, call.row.key))

    def certain_mismatch(self) -> str:
        """Return why the code has ended wrongly without any new call's result, or an empty string."""
        return self._end_mismatch

    async def admit(self, call: Call) -> NoReturn:
        # Nothing resolves this future. Unlike `block_until_unload`, this wait records a dead end.
        await self._await_start(call, self._new_future())
        raise AssertionError

    async def wait(self, call: Call) -> NoReturn:
        await self.block_until_unload()


class _Probe(StoredOnlyRehearsal):
    async def distance(self, body: Body) -> tuple[int, bool]:
        """Return how many entries the code does not reach, and whether it shows other values than the history has."""
        task, head = self._begin(body), self.history.head
        try:
            await self._run_until_idle()
            for _ in range(_STAND_INS_MAX):
                if not (self.history.unmatched and self._scheduler.timers.skip_sleep()):
                    break
                await self._run_until_idle()
            is_equal = (self.visible.query_replies(), self.visible.labels) == (head.exposed, head.labels)
            return len(self.history.unmatched), not is_equal
        finally:
            await self._unload(task)


async def has_wait_for_tasks(real: WorkflowPass, body: Body) -> bool:
    """Return whether another build's history, which is not marked yet, fits the `wait_for` of Python 3.11 better.

    A history names no Python. But if both orders fit, nothing that is stored depends on the order.
    """
    head, steps = real.history.head, real.history.unmatched.values()
    has_equal_calls = any(it.races or not it.key.endswith(":1") for it in steps)
    if head.build == real.build or WAIT_FOR_TASKS in head.timers or not has_equal_calls:
        return False
    if not any(usual := await _Probe(real, {}).distance(body)):
        return False
    return await _with_mark(_Probe(real, {}), WAIT_FOR_TASKS, 0).distance(body) < usual


def _with_mark[R: Rehearsal](rehearsal: R, key: str, position: int) -> R:
    head = rehearsal.history.head
    rehearsal.history.head = msgspec.structs.replace(head, timers=head.timers | {key: (position, 0.0)})
    return rehearsal


class _CatchingUp(Rehearsal):
    """Goes as far as the history did, and is cancelled there. Stand-ins would lead it past the clean-up's block."""

    async def admit(self, call: Call) -> StepRow | None:
        if not self.history.ahead():
            self._admitted.add(call.row.key)
            await self.block_until_unload()
        return await super().admit(call)


async def reaches_cleanup(real: WorkflowPass, body: Body) -> bool:
    """Return whether the code must catch up, so that a cancellation at the end of the history runs its clean-up.

    Code that does not fit cannot catch up. It need not, if it has stopped inside the clean-up's block.
    """
    if not real.history.calls:  # the function cannot start, and the history names the undos
        return False
    end, is_parked = real.history.head.sequence, bool(real._park_reason)
    rehearsal = _with_mark(_CatchingUp(real), CANCELLATION, end)
    if is_parked:  # look past the mismatch, as `resume(keep=True)` would
        rehearsal.history.head = msgspec.structs.replace(rehearsal.history.head, kept=end)
    await rehearsal.run(body)
    is_unfit = is_parked or any(map(rehearsal.mismatch, rehearsal.new.values()))
    # Each new call may stand for one entry.
    if is_unfit and len(rehearsal.history.ahead()) > len(rehearsal.new) and not rehearsal.has_cleanup:
        return True  # the code takes another path, so nothing shows that the history ends outside a `try` block
    if not (rehearsal.has_cleanup and is_unfit):
        return rehearsal.has_cleanup
    await (stopped := _with_mark(StoredOnlyRehearsal(real, {}), CANCELLATION, end)).run(body)
    return next(key for key, it in rehearsal.new.items() if it.row.is_in_handler) not in stopped.history.calls


async def position_before_finally(real: WorkflowPass, body: Body, keys: Collection[str]) -> int | None:
    """Return a slightly earlier position for a cancellation, from which the code would clean up with one of `keys`.

    Such a call lies in a `finally` block, which the code has entered without an error. A cancellation would skip it.
    """
    outcomes = (it.sequence for it in real.history.steps.values() if not it.is_open)
    for sequence in heapq.nlargest(_FINALLY_ENTRIES_MAX, outcomes):
        await (rehearsal := _with_mark(StoredOnlyRehearsal(real, {}), CANCELLATION, sequence - 1)).run(body)
        calls = (rehearsal.history.calls.get(it) for it in keys)
        if not rehearsal.history.unmatched and any(it is not None and it.handled is not None for it in calls):
            return sequence - 1
    return None


def _has_key_inside(race: str, keys: Iterable[str]) -> bool:
    return any(it.removeprefix(BEFORE).startswith(f"{race}/") for it in keys)
