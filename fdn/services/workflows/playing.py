"""The base of replays and rehearsals: they run a workflow's code, and give it stored outcomes in their first order."""

import asyncio
import dataclasses
import functools
import heapq
import math
import sys
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, NoReturn

from fdn.background import done_within
from fdn.exits import contained
from fdn.failures import message_of
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.records import FORMER, StepRow
from fdn.services.tasks.requests import FlowAnswer, NewTask
from fdn.services.workflows.abandoning import RefusedCalls, abandon
from fdn.services.workflows.calls import Call
from fdn.services.workflows.cursor import FlowCursor
from fdn.services.workflows.outside import PATIENCE_S, OutsideAwait, OutsideWork
from fdn.services.workflows.scheduler import Scheduler, owner_var
from fdn.services.workflows.shown import ShownState
from fdn.services.workflows.timers import has_timer
from fdn.warnings import WarningKind
from fdn.warnings.work import CANCELLED_STEP_RUNS, UNLOADING_IGNORED

if TYPE_CHECKING:
    from fdn.services.workflows.flow import Flow

__all__ = ("Body", "Pass", "Undo", "Work", "is_broken_code", "is_cause", "undo_key")

_LAG_POLL_S: Final = 1.0
_BETWEEN: Final = 0.5  # puts a turn between two sequence numbers
Body = Callable[["Pass"], Coroutine[Any, Any, Any]]  # calls the workflow's function, with arguments of its own
Work = Callable[[], Coroutine[Any, Any, str]]  # calls a step's function, and returns why the workflow must park


@dataclasses.dataclass(frozen=True, slots=True)
class Undo:
    """A compensation, and the decoder of its step's result. Without a decoder, the parameter's annotation holds."""

    step: TaskDefinition
    read: Callable[[bytes], Any] | None


class Pass:
    """One pass through a workflow's code. `Flow` calls it from the workflow's tasks.

    Every outcome, stored or new, reaches the code as a turn: alone, by its sequence number, and while the code is at
    rest. No other wake-up of an operation runs the workflow's own code. So a replay takes the path of the first run.

    Outside work, such as a thread, runs again in a replay. Later outcomes wait for a branch that lags behind that way.

    Attributes:
        flow: The object that the code uses, once the function has been called.
        dead_ends: The keys of the new calls whose branch was cancelled before their start.
        undos: The calls that have a compensation.
        raised: The errors that stored outcomes have raised into the workflow, by key.
        handling: For each update whose handler has begun, by id: its answer if the handler goes no further.
        handled: The ids among these whose handler has ended.
        interrupted: Those of these answers that hold, until the leader has them.
    """

    # CPython reaches all attributes more slowly once an instance's dict has 30.
    __slots__ = (
        "_body",
        "_doomed",
        "_futures",
        "_highest_turn",
        "_hint",
        "_is_lagging",
        "_is_misfit",
        "_is_patient",
        "_is_undoing",
        "_is_unloaded",
        "_last_turn",
        "_outside",
        "_parking",
        "_refusals",
        "_restart",
        "_rested",
        "_scheduler",
        "_stirred",
        "_stored_until",
        "_turns",
        "_turns_taken",
        "build",
        "dead_ends",
        "flow",
        "handled",
        "handling",
        "history",
        "id",
        "interrupted",
        "name",
        "raised",
        "shown",
        "undos",
    )

    def __init__(self, name: str, id: str, build: str, history: FlowCursor) -> None:
        self.name = name
        self.id = id
        self.build = build
        self.history = history
        self.flow: Flow | None = None
        self.dead_ends: set[str] = set()
        self.undos: dict[Call, Undo] = {}
        self.raised: dict[str, BaseException] = {}
        self.handling: dict[str, FlowAnswer] = {}
        self.handled: set[str] = set()
        self.interrupted: dict[str, FlowAnswer] = {}
        self.shown = ShownState()
        self._turns: list[tuple[float, int, int, asyncio.Future[None]]] = []  # a heap
        self._turns_taken = 0
        self._body: asyncio.Task[Any] | None = None
        self._scheduler: Scheduler  # from `_begin` on
        self._futures: dict[asyncio.Future[None], None] = {}  # those that operations wait for
        self._doomed: set[asyncio.Future[None]] = set()  # the turns of the steps that await their canceller
        self._stirred = asyncio.Event()
        self._rested: asyncio.Event | None = None
        self._is_undoing = False
        self._stored_until = 0  # the last sequence number of the history as it was loaded
        self._last_turn = 0
        self._highest_turn = 0
        self._restart: bytes | None = None
        self._parking = ""
        self._hint = ""
        self._is_misfit = False
        self._is_unloaded = False
        self._outside: OutsideWork | None = None
        self._is_lagging = False  # whether the next outcome waits for a branch
        self._is_patient = True  # until a branch has lagged for `PATIENCE_S`
        self._refusals: RefusedCalls | None = None

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier pass has run the code that runs now."""
        is_stored = bool(self._stored_until) and self._last_turn <= self._stored_until
        return self._is_unloaded or is_stored or bool(self.history.ahead())

    def check(self) -> None:
        """Note activity. Raise `CancelledError` after the unloading, so that a `finally` block has no effect."""
        if self._is_unloaded:
            raise asyncio.CancelledError
        self.stir()

    async def enter(self, work: object = None) -> None:
        """Begin an operation, or refuse it after the unloading. `work` is the function of a step or a child."""
        if not self._is_unloaded:
            return
        loop = asyncio._get_running_loop()
        task = asyncio.current_task() if loop and owner_var.get() is self._scheduler else None
        if loop is None or task is None:  # the coroutine is being closed, and only a suspension ends its loop
            await asyncio.sleep(0)
            raise asyncio.CancelledError
        if work is not None:
            self._on_skipped(work)
        self._refusals = self._refusals or RefusedCalls(
            loop.time(), [*filter(None, [self._body]), *self._scheduler.tasks]
        )
        if stubborn := self._refusals.add(task, loop.time()):
            self.warn(UNLOADING_IGNORED, "", "the code catches CancelledError in a loop, so fdn abandons that loop")
            loop.call_soon(abandon, stubborn)
            await loop.create_future()
        raise asyncio.CancelledError

    def warn(self, kind: WarningKind, part: str, detail: str) -> None:
        """Report a warning about a part of the workflow, such as `step pack`. A pass without effects has none."""

    def _on_skipped(self, work: object) -> None:
        """Note a step or a child that the code calls after the unloading."""

    def note_cancelled(self, call: Call) -> None:
        """Note that a step is cancelled before the code has its outcome."""

    def is_cancelled(self, call: Call) -> bool:
        """Return whether a step must `await_canceller`, because an earlier run has cancelled it."""
        return self._scheduler.timers.is_cancelled(call.row.key)

    async def await_canceller(self, call: Call) -> None:
        """Raise the step's cancellation, or return if changed code lets the step run."""
        last = self._scheduler.timers.cancelled[call.row.key]
        self._doomed.add(future := self._future())
        self._queue_turn(last + _BETWEEN, last, future)
        try:
            await self._until(future)
        finally:
            self._doomed.remove(future)
        # No timer and no outside work is left that could cancel the step.
        if self.history.is_own(last):
            raise asyncio.CancelledError
        if call.row.key not in self.history.steps:
            detail = "an earlier run has cancelled the step, and the changed code runs it"
            self.warn(CANCELLED_STEP_RUNS, f"step {call.row.name}", detail)
        self._scheduler.timers.note_cancelled(call.row.key)

    def stir(self, *_: object) -> None:
        """Make the driver look at the state again."""
        self._stirred.set()

    def find(self, call: Call) -> StepRow | None:
        """Return the history's entry for a call."""
        raise NotImplementedError

    async def admit(self, call: Call) -> StepRow | None:
        """Return None when a call may start, or an entry that stands for the call."""
        raise NotImplementedError

    async def wait(self, call: Call) -> StepRow | None:
        """Return a waiting entry when it has ended, or when its pause is over. None says that a race has removed it."""
        raise NotImplementedError

    async def write(self, step: StepRow, child: NewTask | None = None) -> StepRow | None:
        """Commit an entry that `admit` has let start, and return it as stored, unless a race has removed it."""
        raise NotImplementedError

    async def perform(self, step: StepRow, work: Work) -> StepRow | None:
        """Run a step's function outside the scheduler, and then `write` the entry that it has filled."""
        raise NotImplementedError

    async def result_of(self, step: StepRow) -> bytes:
        """Return the result for an entry's undo, also that of a child which does not fit the entry."""
        raise NotImplementedError

    async def turn(self, step: StepRow) -> None:
        """Return when a stored outcome is the earliest that a branch waits for.

        Equal calls in two branches differ only by occurrence, so branches must go on in the order of their first run.
        """
        # Without `is_read`, the branches that a child's failure has cancelled may have stored later steps.
        place = math.inf if (step.kind, step.state, step.is_read) == ("child", "failed", None) else step.sequence
        await self._take_turn(place, step.sequence)

    async def linger(self, race: str) -> None:
        """Return when the losers of an undecided race may be cancelled."""

    async def stall(self) -> NoReturn:
        """Wait for the unloading."""
        await self._until(self._future())
        raise AssertionError

    async def restart(self, packed: bytes) -> NoReturn:
        """End the pass as soon as the running steps are recorded, and begin anew with these arguments."""
        if self._restart is None:
            self._restart = packed
            self._interrupt_handlers()
        await self.stall()

    async def park(self, reason: str, hint: str, *, is_misfit: bool = False) -> NoReturn:
        """Set the workflow aside. Only a misfit goes on by itself, on a node with other code."""
        self._set_aside(reason, hint, is_misfit=is_misfit)
        await self.stall()

    def _set_aside(self, reason: str, hint: str, *, is_misfit: bool) -> None:
        if not self._parking:
            self._parking, self._hint, self._is_misfit = reason, hint, is_misfit

    def _interrupt_handlers(self) -> None:
        self.interrupted |= self.handling
        self.handling.clear()

    def _bug(self, error: BaseException | None) -> str:
        """Return why an error of the code says nothing about this workflow's business, or an empty text."""
        if error is None:
            return ""
        what = f"{type(error).__name__}: {message_of(error):.200}"
        if ahead := self.history.ahead():
            return f"the code raises before it reaches the {ahead[0].kind} {ahead[0].name} of its history: {what}"
        return f"the workflow's code raises {what}" if is_broken_code(error) else ""

    def _begin(self, body: Body) -> "asyncio.Task[Any]":
        async def play() -> Any:
            self.history.begin()
            result = await contained(body(self))
            self._interrupt_handlers()
            return result

        self._stored_until = max((it.sequence for it in self.history.steps.values()), default=0)
        self._scheduler = Scheduler(self.id, self.history, self._on_rest)
        self._body = self._scheduler.spawn(play())
        self._body.add_done_callback(self.stir)
        return self._body

    def _cancel(self, *tasks: "asyncio.Task[Any]") -> None:
        if not self._is_unloaded:
            self._is_unloaded = True
            self._scheduler.close()
            for each in (*tasks, *self._futures, *self._branches()):
                each.cancel()

    def _branches(self) -> "list[asyncio.Task[Any]]":
        """Return the tasks of each function that has called an operation. Any other task may be a library's."""
        if not self._scheduler.tasks:
            return []
        functions = {_code_of(it) for it in self.history.races.tasks(even_ended=True)} - {None}
        return [it for it in self._scheduler.tasks if _code_of(it) in functions]

    async def _unload(self, *tasks: "asyncio.Task[Any]") -> None:
        has_code = self._futures or self._scheduler.tasks or not self._scheduler.is_drained
        self._cancel(*tasks)
        if has_code or not all(it.done() and not it.cancelled() and it.exception() is None for it in tasks):
            await asyncio.gather(*tasks, return_exceptions=True)
        # Without these cycles, the pass needs no garbage collection.
        self.flow = self._body = self._outside = None
        self.history.races.forget_tasks()

    def _future(self) -> "asyncio.Future[None]":
        self.check()
        return asyncio.get_running_loop().create_future()

    async def _until(self, future: "asyncio.Future[None]") -> None:
        self._futures[future] = None
        try:
            await future
        finally:
            del self._futures[future]

    async def _until_start(self, call: Call, future: "asyncio.Future[None]") -> None:
        try:
            await self._until(future)
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and not self._is_unloaded:
                task.add_done_callback(functools.partial(self._note_dead_end, call.row.key))
            raise

    def _note_dead_end(self, key: str, task: "asyncio.Task[Any]") -> None:
        if task.cancelled() and not self._is_unloaded:  # a branch outlives its own time limit
            self.dead_ends.add(key)

    async def _take_turn(self, place: float, sequence: int) -> None:
        self._queue_turn(place, sequence, future := self._future())
        self._scheduler.wake()
        await self._until(future)

    def _queue_turn(self, place: float, sequence: int, future: "asyncio.Future[None]") -> None:
        """Add an outcome. The caller must wake the scheduler or call `_settle`, before it waits."""
        self._turns_taken += 1
        heapq.heappush(self._turns, (place, sequence, self._turns_taken, future))
        self._scheduler.is_busy = True

    def _has_ended(self) -> bool:
        return self._restart is not None or self._body is None or self._body.done()

    def _on_rest(self) -> bool:
        """Hand the code its next outcome, and return whether there was one."""
        turns = self._turns
        while turns and turns[0][-1].done():
            heapq.heappop(turns)
        # After the end, a step that still finishes must not change the result.
        has_turn = bool(turns and (not self._has_ended() or self._is_undoing or self.history.unmatched))
        may_lag = self._is_patient and bool(self.history.unmatched or self._scheduler.timers.cancelled)
        self._is_lagging = may_lag and self._lags(turns[0][0] if has_turn else math.inf)
        has_turn &= not self._is_lagging
        if self._fire_timer(min(turns[0][0], sys.maxsize) if has_turn else math.inf):
            return True
        if has_turn:
            _, self._last_turn, _, turn = heapq.heappop(turns)
            self._highest_turn = max(self._highest_turn, self._last_turn)
            self._scheduler.is_in_turn = True
            turn.set_result(None)
        elif self._rested is not None:
            self._rested.set()
        return has_turn

    def _lags(self, upcoming: float) -> bool:
        """Return whether the next outcome must wait for a branch's timer or outside work.

        That branch may cancel the next turn's step again, or has not reached an entry before the next outcome.
        """
        if self._doomed and self._turns and self._turns[0][-1] in self._doomed and not self._has_ended():
            is_timed = self._scheduler.timers.has_work or has_timer(self._scheduler, self.history.races.tasks())
            return is_timed or self._outside_await() is not None
        if not (self._scheduler.tasks and self.history.unmatched) or self._is_undoing or self._has_ended():
            return False
        later = (it.sequence for it in self.history.unmatched.values() if it.sequence > self._highest_turn)
        found = self._outside_await() if next(later, math.inf) < upcoming else None
        return found is not None and found.until > asyncio.get_running_loop().time()

    def _outside_await(self) -> OutsideAwait | None:
        """Return what a branch awaits beside the operations of the others."""
        if not self._scheduler.tasks or self._is_undoing or self.flow is None or self._body is None:
            return None
        module = self.flow._workflow.function.__module__ or ""
        self._outside = self._outside or OutsideWork(module, self._body, self._scheduler, self._futures)
        return self._outside.longest()

    def _fire_timer(self, upcoming: float = math.inf) -> bool:
        timers = self._scheduler.timers
        return timers.has_work and timers.fire_next(self._highest_turn, upcoming, is_stored=bool(self._futures))

    async def _settle(self) -> None:
        """Return when the code has received all outcomes, and is at rest."""
        self._scheduler.run_now()
        lagged_s = 0.0
        while self._scheduler.is_busy or self._is_lagging:
            self._rested = asyncio.Event()
            if self._scheduler.is_busy:
                await self._rested.wait()
                continue
            began = (loop := asyncio.get_running_loop()).time()
            await done_within(_LAG_POLL_S, self._rested.wait())
            lagged_s += loop.time() - began
            self._is_patient = lagged_s < PATIENCE_S  # an edit may have removed the entry beside an endless await
            self._scheduler.wake()
        self._stirred.clear()


def _code_of(task: "asyncio.Task[Any]") -> object:
    return getattr(task.get_coro(), "cr_code", None)


def undo_key(step: StepRow) -> str:
    """Return the key of the call that registers an entry's undo."""
    return step.key.split("/", 2)[2] if step.key.startswith(FORMER) else step.key


def is_cause(cause: BaseException, error: BaseException | None) -> bool:
    """Return whether `error` is `cause`, holds it, or was raised while the code handled it."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_cause(cause, it) for it in error.exceptions)
    return error is not None and (error is cause or is_cause(cause, error.__context__))


def is_broken_code(error: BaseException) -> bool:
    """Return whether an error says that the code cannot run."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_broken_code, error.exceptions))
    return isinstance(error, NameError | ImportError)
