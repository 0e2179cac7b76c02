"""One run of a workflow: it replays the history, records new steps, and unloads the workflow when it only waits."""

import asyncio
import contextlib
import heapq
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Literal, NoReturn

import msgspec

from fdn.errors import Error, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.messages import RunReport, StepPage, TaskGrant
from fdn.services.tasks.records import FlowRow, StepRow
from fdn.services.tasks.requests import STEP_BYTES_MAX, NewTask
from fdn.services.tasks.runner import RunInterrupted
from fdn.services.tasks.settings import TaskSettings

__all__ = ("Replay",)

_IDLE_TURNS: Final = 12  # of the loop; a result needs a few to pass through nested `gather` calls
_POLL_S: Final = 0.25
_BATCH_MAX: Final = 500
_STAND_INS_MAX: Final = 1000  # in one rehearsal, whose code may loop until a step's result changes
_Body = Callable[["Replay"], Coroutine[Any, Any, Any]]


class Replay:
    """The state of one run. `Flow` calls it from the workflow's tasks, and `run` alone talks to the leader.

    Args:
        ask: Repeats a message until the leader answers, and returns the plain answer.

    Attributes:
        steps: The history, by key.
        unmatched: The stored steps that the code has not reached, by kind and name, and then by key.
        undos: The compensation of each step that has one, by key.
        raised: The errors that steps have raised into the workflow, by key.
        working: The tasks that run a step's function now.
    """

    def __init__(
        self,
        name: str,
        grant: TaskGrant,
        settings: TaskSettings,
        ask: Callable[[messages.ToTaskLeader], Awaitable[Any]],
    ) -> None:
        self.name, self.id, self._token, self._settings, self._ask = name, grant.id, grant.token, settings, ask
        self._grant = grant
        self.head = FlowRow()
        self.steps: dict[str, StepRow] = {}
        self.unmatched: dict[tuple[str, str], dict[str, None]] = {}
        self.undos: dict[str, Callable[[], Awaitable[None]]] = {}
        self.raised: dict[str, BaseException] = {}
        self.working: set[asyncio.Task[Any]] = set()
        self._starts: list[tuple[StepRow, asyncio.Future[None]]] = []
        self._writes: list[tuple[StepRow, NewTask | None, asyncio.Future[None]]] = []
        self._waits: dict[str, asyncio.Future[None]] = {}
        self._turns: list[tuple[float, int, asyncio.Future[None]]] = []  # a heap
        self._body: asyncio.Task[Any] | None = None
        self._added: set[str] = set()  # the keys of new calls that a rehearsal has found to replace no stored step
        self._futures: set[asyncio.Future[None]] = set()
        self._stirred = asyncio.Event()
        self._end: RunReport | None = None
        self._size = self._polls = 0
        self._is_undoing = self._is_unloaded = self._has_undone = False

    # -- for the workflow's tasks

    def check(self) -> None:
        """Note activity. Raise `CancelledError` after the unloading, so that a `finally` block has no effect."""
        if self._is_unloaded:
            raise asyncio.CancelledError
        self.stir()

    def stir(self, *_: object) -> None:
        """Make `run` look at the state again."""
        self._stirred.set()

    def find(self, step: StepRow) -> StepRow | None:
        """Return the history's entry for a call."""
        return self.steps.get(step.key)

    async def turn(self, step: StepRow) -> None:
        """Return when a stored outcome is the earliest that a branch waits for.

        Equal calls in two branches differ only by occurrence, so branches must go on in the order of their first run.
        """
        if asyncio.current_task() is self._body:
            await asyncio.sleep(0)  # a branch that the body has just created reaches its first operation
            if not self._turns:
                return
        # Without `is_read`, the branches that a child's failure has cancelled may have stored later steps.
        place = math.inf if (step.kind, step.state, step.is_read) == ("child", "failed", None) else step.sequence
        heapq.heappush(self._turns, (place, step.sequence, future := self._future()))
        await future

    async def admit(self, step: StepRow) -> None:
        """Return when a step may start: the replay is idle, and the step fits the history."""
        self._starts.append((step, future := self._future()))
        await future

    async def write(self, step: StepRow, child: NewTask | None = None) -> StepRow:
        """Commit a step, and return it as stored."""
        self._writes.append((step, child, future := self._future()))
        await future
        return self.steps[step.key]

    async def wait(self, key: str) -> StepRow:
        """Return a waiting step when it has ended, or when its pause is over."""
        self._waits[key] = future = self._future()
        await future
        return self.steps[key]

    async def stall(self) -> NoReturn:
        """Wait for the unloading."""
        await self._future()
        raise AssertionError

    async def leave(self, outcome: Literal["parked", "restarted"], packed: bytes) -> NoReturn:
        """End the run as soon as the running steps are recorded."""
        self._end = self._end or RunReport(self._token, outcome, packed)
        await self.stall()

    async def park(self, reason: str, hint: str) -> NoReturn:
        """Set the workflow aside until an operator resumes or cancels it."""
        await self.leave("parked", _parking(reason, hint))

    # -- for the runner

    async def run(self, call: _Body) -> Any:
        """Return the workflow's result. After an error or a cancellation, run the compensations first.

        Args:
            call: Calls the workflow's function with a `Flow` of the given replay, and with arguments of its own.

        Raises:
            RunInterrupted: The workflow waits, is parked, restarts, or was cancelled.
        """
        await self._load()
        self._has_undone = any(it.kind == "undo" for it in self.steps.values())
        tasks = [body := asyncio.ensure_future(call(self))]
        self._body = body
        try:
            await self._drive(body, call)
            error = body.exception() if body.done() and not body.cancelled() else None
            if error is None and self._has_undone:
                hint = "retry it, which repeats the undone steps"
                error = Error("the workflow had begun its undos before its code changed", hint=hint)
            if body.done() and error is None and not self.head.is_cancelling:
                return body.result()
            if causes := [key for key, it in self.raised.items() if _is_cause(it, error)]:
                await self._record(messages.RecordSteps(self.name, self._token, causes=causes))
            self._is_undoing, self._end = True, None
            tasks.append(undoing := asyncio.ensure_future(self._undo()))
            await self._drive(undoing, call)
            undoing.result()
            if error is None or self.head.is_cancelling:
                raise RunInterrupted(RunReport(self._token, "cancelled"))
            raise error
        finally:
            await self._unload(*tasks)

    # -- how

    async def _unload(self, *tasks: "asyncio.Task[Any]") -> None:
        self._is_unloaded = True
        for each in (*tasks, *self.working, *self._futures):
            each.cancel()
        await asyncio.gather(*tasks, *self.working, return_exceptions=True)

    def _future(self) -> "asyncio.Future[None]":
        self.check()
        self._futures.add(future := asyncio.get_running_loop().create_future())
        future.add_done_callback(self._futures.discard)
        future.add_done_callback(self.stir)
        return future

    async def _load(self) -> None:
        after, is_last = "", False
        while not is_last:
            page = msgspec.convert(await self._ask(messages.LoadSteps(self.name, self.id, after)), StepPage)
            self.head, is_last, self._size = page.head, page.is_last, page.head.size
            for step in page.steps:
                self._take(step)
                after = step.key

    def _take(self, step: StepRow) -> None:
        self.steps[step.key] = step
        if step.sequence > self.head.accepted and "/" not in step.key:
            self.unmatched.setdefault((step.kind, step.name), {})[step.key] = None

    async def _undo(self) -> None:
        done = [it for it in self.steps.values() if it.has_undo and it.state == "succeeded"]
        if missed := next((it for it in done if it.key not in self.undos), None):
            reason = f"the code does not reach the step {missed.name}, which needs its undo"
            await self.park(reason, "restore the code and resume, or cancel to skip the undos")
        for step in sorted(done, key=lambda it: it.sequence, reverse=True):
            await self.undos[step.key]()

    async def _drive(self, task: "asyncio.Task[Any]", call: _Body) -> None:
        """Serve a task until it has ended, or until the replay of a workflow that must be undone is over."""
        task.add_done_callback(self.stir)
        while True:
            await self._settle()
            is_over = task.done() or ((self.head.is_cancelling or self._has_undone) and not self._is_undoing)
            awaited = [
                key
                for key, future in self._waits.items()
                if not future.done() and (self.steps[key].kind == "undo") == self._is_undoing
            ]
            if self._writes:
                await self._flush()
            elif is_over or self._end is not None:
                if self.working:
                    await self._stirred.wait()
                elif self._end is not None and (self._end.outcome == "parked" or not is_over):
                    raise RunInterrupted(self._end)
                else:
                    return
            elif self._starts:
                await self._start_all(call)
            elif not awaited:
                await self._stirred.wait()
            elif not await self._poll(awaited) and not self._stirred.is_set():
                if not self.working:
                    raise RunInterrupted(RunReport(self._token, "suspended"))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stirred.wait(), _POLL_S)

    async def _settle(self) -> None:
        """Let the workflow's tasks run until all of them wait, and give them the stored outcomes one by one."""
        while True:
            turns = 0
            while turns < _IDLE_TURNS:
                self._stirred.clear()
                await asyncio.sleep(0)
                turns = 0 if self._stirred.is_set() else turns + 1
            if not self._turns:
                return
            if not (turn := heapq.heappop(self._turns)[2]).done():
                turn.set_result(None)

    def _resume(self, ended: "list[tuple[StepRow, asyncio.Future[None]]]") -> None:
        """Let branches go on one after another, as a replay will."""
        for step, future in ended:
            if len(ended) > 1:
                heapq.heappush(self._turns, (step.sequence, step.sequence, future))
            elif not future.done():
                future.set_result(None)

    async def _misfit(self, new: list[StepRow], call: _Body) -> StepRow | None:
        """Return a new call that takes the place of a stored step of its name."""
        doubted = [it for it in new if self.unmatched.get((it.kind, it.name)) and it.key not in self._added]
        if not doubted:
            return None
        rehearsal = _Rehearsal(self.name, self._grant, self._settings, self._ask)
        self._added |= await rehearsal.rehearse(self, call)
        return next((it for it in doubted if it.key not in self._added), None)

    async def _start_all(self, call: _Body) -> None:
        starts = [it for it in self._starts if not it[1].done() and (it[0].kind == "undo") == self._is_undoing]
        self._starts = []
        new = [step for step, _ in starts if step.key not in self.steps and step.kind != "undo"]
        limits = self._settings
        if misfit := await self._misfit(new, call):
            reason = f"the code calls the step {misfit.name} with other arguments than its history has"
            hint = "restore the code and resume; resume(force=True) runs the call as a new step"
        elif new and (len(self.steps) + len(new) > limits.steps_max or self._size > limits.history_bytes_max):
            reason = f"the step {new[0].name} would exceed tasks.steps_max or tasks.history_bytes_max"
            hint = "raise the setting and resume; flow.restart continues with an empty history"
        else:
            for _, future in starts:
                if not future.done():
                    future.set_result(None)
            return
        self._end = RunReport(self._token, "parked", _parking(reason, hint))

    async def _flush(self) -> None:
        size = count = 0
        while count < min(len(self._writes), _BATCH_MAX) and size < STEP_BYTES_MAX:
            step, child, _ = self._writes[count]
            size, count = size + len(step.packed) + (len(child.packed) if child else 0), count + 1
        batch, self._writes = self._writes[:count], self._writes[count:]
        children = {step.key: child for step, child, _ in batch if child is not None}
        stored = await self._record(messages.RecordSteps(self.name, self._token, [it[0] for it in batch], children))
        for (step, _, _), row in zip(batch, stored, strict=True):
            self.steps[step.key] = msgspec.structs.replace(step, sequence=row.sequence)
            self._size += len(step.packed)
        self._resume([(self.steps[step.key], future) for step, _, future in batch])

    async def _poll(self, keys: list[str]) -> bool:
        self._polls += 1
        stored = await self._record(messages.RecordSteps(self.name, self._token, awaited=keys, poll=self._polls))
        for step in stored:
            self.steps[step.key] = step
            self._size += len(step.packed)
        self._resume([(step, self._waits.pop(step.key)) for step in stored])
        return bool(stored)

    async def _record(self, message: messages.RecordSteps) -> list[StepRow]:
        if (answer := await self._ask(message)) is None:  # the grant is revoked
            raise RunInterrupted(RunReport(self._token, "stopped"))
        return msgspec.convert(answer, list[StepRow])


class _Rehearsal(Replay):
    """A replay that runs no step and stores nothing. It tells an added call from a call whose arguments have changed.

    A new call gets a stored result of the same function, or None. The call is an addition if the code then reaches
    every stored step of that name.
    """

    def find(self, step: StepRow) -> StepRow | None:
        if step.key in self.steps or len(self._stand_ins) >= _STAND_INS_MAX:
            return self.steps.get(step.key)
        self._stand_ins.append(step)
        packed, sequence = self._results.get((step.kind, step.name), b""), -len(self._stand_ins)
        return msgspec.structs.replace(step, state="succeeded", packed=packed, sequence=sequence)

    async def rehearse(self, real: Replay, call: _Body) -> set[str]:
        """Return the keys of the added calls."""
        self.head, self._stand_ins = real.head, list[StepRow]()
        self._results = {(it.kind, it.name): it.packed for it in real.steps.values() if it.state == "succeeded"}
        for step in real.steps.values():
            self._take(step)
        self._body = body = asyncio.ensure_future(call(self))
        try:
            await self._settle()
        finally:
            await self._unload(body)
        # Steps that the real run has stored since its start lie on its path, and need no match.
        missed = {name for name, keys in self.unmatched.items() if keys.keys() & real.unmatched.get(name, {}).keys()}
        return {it.key for it in self._stand_ins if (it.kind, it.name) not in missed}


def _parking(reason: str, hint: str) -> bytes:
    return msgspec.msgpack.encode(to_wire(Error(f"parked: {reason}", hint=hint)))


def _is_cause(cause: BaseException, error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(_is_cause(cause, it) for it in error.exceptions)
    return error is not None and (error is cause or _is_cause(cause, error.__context__))
