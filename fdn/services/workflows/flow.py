"""`fdn.Flow`: the durable operations of a workflow."""

import asyncio
import collections
import contextvars
import functools
import hashlib
import inspect
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, overload

import msgspec

from fdn.errors import BadRequest, from_wire, to_wire
from fdn.messages.payloads import MISFITS, PLAIN, decoder_of
from fdn.runner.values import own_copies
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.definition import TaskDefinition, definition_of, valid_task_name
from fdn.services.tasks.records import StepRow
from fdn.services.tasks.requests import INLINE_BYTES_MAX, STEP_BYTES_MAX
from fdn.services.tasks.submission import new_task
from fdn.services.tasks.values import pack_arguments, pack_value
from fdn.services.workflows.steps import StepWorkers, define_step, step_signature
from fdn.values.durations import Duration, refuse_months, to_seconds
from fdn.values.units import format_size

if TYPE_CHECKING:
    from fdn.services.workflows.replay import Replay

__all__ = ("Flow",)

_R = TypeVar("_R")
_WAIT_S_MAX: Final = 3e9
# The prefix of the keys in a branch of a race, and whether the history says that the branch has lost.
_branch: contextvars.ContextVar[tuple[str, bool]] = contextvars.ContextVar("fdn_flow_branch", default=("", False))


class Flow:
    """The history of a running workflow. A workflow gets it through a parameter with this annotation.

    The workflow's function runs again from its start after each wait and each crash. An operation that the history has
    returns its stored outcome at once. So put everything with an effect or a changing result into a step.

    Attributes:
        id: The workflow's id.
        name: The workflow's name.
    """

    def __init__(
        self, replay: "Replay", workflow: TaskDefinition, workers: StepWorkers, supply: Callable[[type], object]
    ) -> None:
        self.id, self.name = replay.id, replay.name
        self._replay, self._workflow, self._workers, self._supply = replay, workflow, workers, supply
        self._calls: collections.Counter[str] = collections.Counter()

    def __repr__(self) -> str:
        return f"<Flow {self.name} {self.id}>"

    @property
    def steps(self) -> int:
        """The number of steps, waits, children and races that the code has reached since its start."""
        return self._calls.total()

    @overload
    async def step(self, function: Callable[..., Coroutine[Any, Any, _R]], /, *args: Any, **options: Any) -> _R: ...
    @overload
    async def step(self, function: Callable[..., _R], /, *args: Any, **options: Any) -> _R: ...
    async def step(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a function, and store its result or its error. A stored step never runs again.

        The function may take `fdn.Node` and `fdn.TaskContext` by annotation. The context's `id` is the step's stable
        key. An error arrives as `fdn.RemoteError`, and an `fdn.Error` as itself.

        Args:
            function: An `async def`, or a plain `def`, which runs on a thread.
            *args: The function's positional arguments.
            **options: The function's keyword arguments, and these options. `retries`, `backoff`, `backoff_max`,
                `no_retry`, `timeout` and `processes` are those of `App.task`. `undo` is a function that gets the result
                if the workflow fails or is cancelled. `name` replaces the function's name in the history. `kwargs`
                holds keyword arguments whose names are those of options.
        """
        self._replay.check()
        chosen = {key: options.pop(key) for key in _STEP_OPTIONS if key in options}
        kwargs = {**options.pop("kwargs", {}), **options}
        policy = {key: value for key, value in chosen.items() if key not in ("name", "undo")}
        step = define_step(function, chosen.get("name", ""), **policy)
        signature = step_signature(step.name, function)
        for key in chosen.keys() & list(signature.stored.parameters)[len(args) :] - kwargs.keys():
            hint = f"pass the parameter by position, or as kwargs={{{key!r}: ...}}"
            raise BadRequest(f"{key}= is both an option of flow.step and a parameter of {step.name}", hint=hint)
        values = signature.bind(args, kwargs)
        row = self._next("step", step.name, values)
        if (undo := chosen.get("undo")) is not None:
            row.has_undo, undoing = True, define_step(undo, "", **policy)
            stored = step_signature(undoing.name, undo).stored
            try:
                stored.bind(*[None][: len(stored.parameters)])
            except TypeError:
                hint = "take the step's result as the only argument"
                raise BadRequest(f"undo={undoing.name} takes {stored}", hint=hint) from None
            self._replay.undos[row.key] = functools.partial(self._undo, undoing, row.key, signature.read_result)
        return await self._outcome(await self._attempts(row, step, values), signature.read_result)

    async def sleep(self, duration: Duration) -> None:
        """Wait for a time, such as `"1d"`, without a worker. An outage does not extend the wait."""
        seconds = _wait_s("duration", duration)
        row = self._next("sleep", "sleep", seconds)
        row.due_at = seconds
        await self._waited(row)

    async def signal(self, name: str, *, timeout: Duration | None = None, type: Any = Any) -> Any:
        """Wait without a worker for the next signal of this name, and return its value as `type`.

        `TaskRun.signal` sends a signal. Signals are kept from the submission on, and each is received once, in order.

        Raises:
            DeadlineExceeded: No signal has arrived within `timeout`.
            BadRequest: The value does not fit `type`.
        """
        row = self._next("signal", valid_task_name(name), None)
        row.due_at = 0.0 if timeout is None else _wait_s("timeout", timeout)
        packed = await self._outcome(await self._waited(row), bytes)
        try:
            return (PLAIN if type is Any else decoder_of(type)).decode(packed)
        except MISFITS as error:
            raise BadRequest(f"the value of the signal {name} does not fit: {error}") from None

    @overload
    async def child(self, task: Callable[..., Coroutine[Any, Any, _R]], /, *args: Any, **kwargs: Any) -> _R: ...
    @overload
    async def child(self, task: Callable[..., _R], /, *args: Any, **kwargs: Any) -> _R: ...
    @overload
    async def child(self, task: str, /, *args: Any, **kwargs: Any) -> Any: ...
    async def child(self, task: Callable[..., Any] | str, /, *args: Any, **kwargs: Any) -> Any:
        """Submit a task or a workflow once, wait for it without a worker, and return its result or raise its error.

        The end of this workflow cancels an unfinished child.
        """
        name, definition = definition_of(task)
        row = self._next("child", name, definition.signature.bind(args, kwargs) if definition else (args, kwargs))
        child = new_task(name, definition, args, kwargs, time.time, id=self._stable_key(row))
        _check_size(f"the arguments of the child {name}", child.packed, STEP_BYTES_MAX)
        row.child_id = child.id
        read = definition.signature.read_result if definition else PLAIN.decode
        return await self._outcome(await self._waited(row, child), read)

    async def race(self, *branches: Coroutine[Any, Any, Any]) -> tuple[int, Any]:
        """Return the position and the result of the branch that ends first, and cancel the other branches.

        The winner is stored, so each replay has the same one. If the winner raises, `race` raises.

        Args:
            *branches: Calls of this object's methods, or coroutines that use them, not yet awaited.
        """
        if not branches or not all(map(inspect.iscoroutine, branches)):
            raise BadRequest("flow.race takes coroutines", hint='such as flow.race(flow.signal("a"), flow.sleep("1d"))')
        row, ended, tasks = self._next("race", "race", None), asyncio.Queue[int](), list[asyncio.Task[Any]]()
        known = self._replay.steps.get(row.key)
        winner: int | None = None if known is None else PLAIN.decode(known.packed)
        for place, branch in enumerate(branches):
            context = contextvars.copy_context()
            context.run(_branch.set, (f"{row.key}/{place}/", winner not in (None, place) or _branch.get()[1]))
            tasks.append(task := asyncio.get_running_loop().create_task(branch, context=context))
            task.add_done_callback(functools.partial(_note_end, ended, place))
        try:
            if winner is None:
                winner = await ended.get()
                for task in tasks:
                    task.cancel()
                await self._admit(row)
                row.state, row.packed = "succeeded", pack_value("the winner", winner)
                await self._replay.write(row)
            elif winner >= len(tasks):
                await self._replay.park("the winner of a race is missing", "restore the race's branches, and resume")
            if known is not None:
                await self._replay.turn(known)
            return winner, await tasks[winner]
        finally:
            for task in tasks:
                task.cancel()

    async def restart(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Continue afresh: run the workflow with new arguments and an empty history. The id and unread signals stay."""
        packed = pack_arguments(self.name, args, kwargs)
        _check_size("the arguments of flow.restart", packed, INLINE_BYTES_MAX)
        self._workflow.signature.read(packed)
        await self._replay.leave("restarted", packed)

    # -- how

    def _next(self, kind: Any, name: str, arguments: Any) -> StepRow:
        """Return a new row, whose key is made of the kind, the name, the arguments and the occurrence."""
        self._replay.check()
        digest = hashlib.blake2b(_canonical(name, arguments), digest_size=10).hexdigest()
        call = f"{_branch.get()[0]}{kind}:{name}:{digest}"
        self._calls[call] += 1
        row = StepRow(f"{call}:{self._calls[call]}", kind, name)
        self._replay.unmatched.get((kind, name), {}).pop(row.key, None)
        return row

    def _stable_key(self, row: StepRow) -> str:
        head = self._replay.head
        text = "\n".join((self.name, self.id, repr(head.submitted_at), str(head.round), row.key))
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()

    async def _admit(self, row: StepRow) -> None:
        await (self._replay.stall() if _branch.get()[1] else self._replay.admit(row))

    async def _wait(self, row: StepRow) -> StepRow:
        return await (self._replay.stall() if _branch.get()[1] else self._replay.wait(row.key))

    async def _waited(self, row: StepRow, child: Any = None) -> StepRow:
        if (known := self._replay.find(row)) is None:
            await self._admit(row)
            known = await self._replay.write(row, child)
        elif not known.is_open:
            await self._replay.turn(known)
        return await self._wait(known) if known.is_open else known

    async def _attempts(self, row: StepRow, step: TaskDefinition, values: Mapping[str, Any]) -> StepRow:
        known = self._replay.find(row)
        if known is not None and known.state != "waiting":
            await self._replay.turn(known)
        while known is None or known.state == "waiting":
            if known is not None:
                await self._wait(known)
            await self._admit(row)
            attempt = msgspec.structs.replace(row, attempts=1 + (known.attempts if known else 0))
            await self._attempt(attempt, step, own_copies(values))
            known = await self._replay.write(attempt)
        return known

    async def _attempt(self, row: StepRow, step: TaskDefinition, values: dict[str, Any]) -> None:
        """Call a step's function once, and put the outcome into `row`."""
        signature, loop = step_signature(step.name, step.function), asyncio.get_running_loop()
        context, task, began = (
            TaskContext(self._stable_key(row), step.name, row.attempts),
            asyncio.current_task(),
            loop.time(),
        )
        assert task is not None
        for key, kind in signature.supplied.items():
            values[key] = context if kind is TaskContext else self._supply(kind)
        may_retry = True
        self._replay.working.add(task)
        try:
            result = await self._workers.call(step, *signature.call_with(values), context)
            may_retry, what = False, f"the result of step {step.name}"
            row.state, row.packed = "succeeded", pack_value(what, result)
            _check_size(what, row.packed, STEP_BYTES_MAX)
            signature.read_result(row.packed)
        except Exception as error:
            row.state, row.packed = "failed", msgspec.msgpack.encode(to_wire(error))
            if may_retry and row.attempts <= step.retries and not isinstance(error, step.no_retry):
                row.state, row.due_at = "waiting", max(step.pause_s(row.attempts - 1), 1e-6)
        finally:
            row.started_at = loop.time() - began
            self._replay.working.discard(task)
            self._replay.stir()

    async def _outcome(self, row: StepRow, read: Callable[[bytes], Any]) -> Any:
        """Decode a stored outcome. The first run does so too, so that a replay takes the same branch."""
        if row.state == "failed":
            self._replay.raised[row.key] = error = from_wire(PLAIN.decode(row.packed))
            raise error
        try:
            return read(row.packed) if row.packed else None  # a rehearsal may lack a value
        except BadRequest:
            reason = f"the stored result of the step {row.name} does not fit its return annotation"
        return await self._replay.park(reason, "restore the annotation and resume, or retry from that step")

    async def _undo(self, undo: TaskDefinition, key: str, read: Callable[[bytes], Any]) -> None:
        signature = step_signature(undo.name, undo.function)
        results: Sequence[Any] = [await self._outcome(self._replay.steps[key], read)]
        values = signature.bind(results[: len(signature.stored.parameters)], {})
        row = await self._attempts(StepRow(f"undo/{key}", "undo", undo.name), undo, values)
        if row.state == "failed":
            reason = f"the undo {undo.name} has failed: {from_wire(PLAIN.decode(row.packed)).message}"
            await self._replay.park(reason, "remove the cause and resume, or cancel to skip the remaining undos")


_STEP_OPTIONS: Final = ("retries", "backoff", "backoff_max", "no_retry", "timeout", "processes", "undo", "name")


def _note_end(ended: "asyncio.Queue[int]", place: int, task: "asyncio.Task[Any]") -> None:
    if not task.cancelled():
        task.exception()  # the error of a loser has no reader
    ended.put_nowait(place)


def _canonical(name: str, arguments: Any) -> bytes:
    """Encode arguments so that the order of a set or a dict does not count."""
    pack = functools.partial(pack_value, f"the arguments of step {name}")
    try:
        return msgspec.msgpack.encode(arguments, order="deterministic", enc_hook=pack)
    except (TypeError, OverflowError):
        return pack(arguments)


def _wait_s(key: str, value: Duration) -> float:
    refuse_months(key, value)
    return min(max(to_seconds(key, value, longest=None, required=True), 1e-6), _WAIT_S_MAX)


def _check_size(what: str, packed: bytes, limit: int) -> None:
    if len(packed) > limit:
        hint = "keep the value in a store, and pass its address"
        raise BadRequest(f"{what}: {format_size(len(packed))} exceeds {format_size(limit)}", hint=hint)
