"""`fdn.Flow`: the durable operations of a workflow.

Each operation builds a `Call`, and looks it up in the history. A stored outcome is returned in its original order. A
new call waits until the pass admits it, runs, and is stored before the code sees its outcome. The `WorkflowPass` behind
the flow decides whether anything really runs: a replay has effects, and a rehearsal has none.

A *pass* is one execution of the workflow's function from its start. A *parked* workflow waits for other code or for an
operator. An *undo* is a step's compensation, and a *stable key* is its idempotency key.
"""

import asyncio
import contextvars
import datetime
import functools
import inspect
import logging
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn, TypeVar, overload

import msgspec

from fdn.errors import BadRequest, Conflict, VersionMismatch, from_wire
from fdn.messages.payloads import DECODE_ERRORS, PLAIN
from fdn.messages.renamed_fields import check_fields, has_defaults
from fdn.messages.validated_input import Input, refusal_of, with_refusal
from fdn.migrations.workflows import key_and_alias
from fdn.runner.argument_copies import own_copies
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.face.definition import TaskDefinition, definition_of, is_limited_task, valid_task_name
from fdn.services.tasks.face.submission import new_task, valid_task_id
from fdn.services.tasks.records import BEFORE, MARKER, NEVER, UNDO, UPDATE, StepRow
from fdn.services.tasks.requests import STEP_BYTES_MAX, NewTask, WorkflowReply
from fdn.services.tasks.value_encoding import choose_form, pack_value, refuse_unfit_result
from fdn.services.tasks.worker.context_registry import register_context
from fdn.services.workflows.call_identity import Call, digests_of, tag_of
from fdn.services.workflows.call_types import typed_as_child, typed_as_race, typed_as_step
from fdn.services.workflows.rehearsal import Rehearsal
from fdn.services.workflows.step_errors import ErrorClasses, pack_error, replaced_arguments, unpack_error
from fdn.services.workflows.steps import (
    NO_OPTIONS,
    StepWithheld,
    StepWorkers,
    define_step,
    pop_function,
    split_options,
    step_signature,
    supplied_to_partial,
    with_replaced,
)
from fdn.services.workflows.visibility import display_arguments
from fdn.services.workflows.workflow_pass import Undo, WorkflowPass, is_broken_code
from fdn.values.durations import Duration, refuse_months, to_seconds
from fdn.values.redaction import redacted
from fdn.values.type_notes import always_note, without_notes
from fdn.values.units import format_size

if TYPE_CHECKING:
    from typing_extensions import TypeForm

__all__ = ("Flow",)

_R = TypeVar("_R")
_WAIT_S_MAX: Final = 3e9
_TIMESTAMP_MIN: Final = 1e8  # a smaller number is probably a duration, not a timestamp
_INTERRUPTED_HINT: Final = "its finished steps have taken effect; to try again, send the update with a new id"
_log = logging.getLogger(__name__)
_decode_update = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw]).decode


class _Branch(NamedTuple):
    """The race branch in which the current task runs.

    Attributes:
        prefix: The prefix of the keys of the branch's entries.
        races: The tags of the enclosing races.
        decisions: One event for each stored race that the branch has lost, set when that race ends. Until then the
            branch starts no new call, and waits for no open entry.
    """

    prefix: str = ""
    races: str = ""
    decisions: tuple[asyncio.Event, ...] = ()


_NO_BRANCH: Final = _Branch()
_branch: contextvars.ContextVar[_Branch] = contextvars.ContextVar("fdn_flow_branch", default=_NO_BRANCH)


class Flow:
    """The history of a running workflow. A workflow gets it through a parameter with this annotation.

    The workflow's function runs again from its start after each wait and each crash. An operation that the history has
    returns its stored outcome at once. So put everything with an effect or a changing result into a step.

    Attributes:
        id: The workflow's id.
        name: The workflow's name.
    """

    def __init__(
        self,
        replay: WorkflowPass,
        workflow: TaskDefinition,
        workers: StepWorkers | None,
        supply: Callable[[type], object],
        is_constrained: bool = True,
        may_note: Callable[[], bool] = always_note,
    ) -> None:
        self.id, self.name = replay.id, replay.name
        # `_replay` is any pass, also a rehearsal, which has no `_workers`. `_supply` returns the value for an injected
        # type.
        self._replay, self._workflow, self._workers, self._supply = replay, workflow, workers, supply
        self._history = replay.history
        # Whether a new child's arguments are validated as new input. Below, `_markers` caches the results of `patched`.
        self._is_constrained = is_constrained
        self._may_note = may_note
        self._markers: dict[str, bool] = {}

    def __repr__(self) -> str:
        return f"<Flow {self.name} {self.id}>"

    @property
    def steps(self) -> int:
        """The number of steps, waits, children and races that the code has reached since its start.

        A step that changed code inserts into the stored part of the history does not count.
        """
        return self._history.call_count

    @property
    def is_replaying(self) -> bool:
        """Whether the code repeats what it has done before, or is rehearsed. Log only while it is false."""
        return self.is_rehearsal or self._replay.is_replaying

    @property
    def is_rehearsal(self) -> bool:
        """Whether the code is only checked against its history, with stand-ins for the results of new steps."""
        return isinstance(self._replay, Rehearsal)

    @typed_as_step
    async def step(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a function, and store its result or its error. A stored step never runs again.

        The function may take `fdn.Node` and `fdn.TaskContext` by annotation. The context's `id` is the step's stable
        key. An error arrives as `fdn.RemoteError`, and an `fdn.Error` as itself.

        Args:
            function: An `async def`, or a plain `def`, which runs on a thread.
            *args: The function's positional arguments.
            **options: The function's keyword arguments, and these options. `retries`, `backoff`, `backoff_max`,
                `retry_on`, `no_retry`, `timeout` and `processes` are those of `App.task`. `undo` is a function that
                gets the result if the workflow fails or is cancelled. `undo_before` is a function that gets the step's
                stable key instead, and also runs if the step has failed or was interrupted. `raises` lists the
                exception classes that arrive as themselves. `name` replaces the function's name in the history.
                `kwargs` holds keyword arguments whose names are those of options.
        """
        await self._replay.enter(is_work=True)
        chosen, policy, kwargs, undo_before, raises = split_options(options) if options else NO_OPTIONS
        step = define_step(function, chosen.get("name", ""), **policy)
        signature = step_signature(step.name, function)
        # An option is ambiguous if the function has a parameter of that name which gets no other value.
        for key in chosen and chosen.keys() & list(signature.stored.parameters)[len(args) :] - kwargs.keys():
            hint = f"pass the parameter by position, or as kwargs={{{key!r}: ...}}"
            raise BadRequest(f"{key}= is both an option of flow.step and a parameter of {step.name}", hint=hint)
        values = signature.bind(args, kwargs)
        if undo_before is not None and chosen.get("undo") is not None:
            raise BadRequest(f"the step {step.name} has undo= and undo_before=", hint="pass one of the two")
        call = self._new_call("step", step.name, values, function, is_named=bool(chosen.get("name")))
        call.returns_nothing = signature.returns_nothing
        if chosen.get("undo") is not None:
            self._register_undo(call, chosen["undo"], signature.read_result, policy)
        known = self._replay.find(call)
        if self._history.is_confused(call, known):
            reason = (
                f"the calls of the step {step.name} differ only by their object or captured values, which have changed"
            )
            hint = (
                "restore the calls, and let new workflows pass those values as arguments, under flow.patched; "
                "a call with its own name= runs as a new step; "
                f"`fdn task resume {self.id} --keep` assigns the results in their order"
            )
            await self._replay.park(reason, hint, is_mismatch=True)
        if known is None and is_limited_task(function) and self._history.adoptable_entry(call) is None:
            reason = f"flow.step would call the task {step.name} without the limits of its @app.task"
            await self._replay.park(
                reason, f"write flow.child({step.name}, ...), or pass a plain function", is_mismatch=True
            )
        if undo_before is not None:
            await self._register_undo_before(call, undo_before, policy)
        was_cancelled = self._replay.is_cancelled(call)
        ending, key = self._replay.ending, call.row.key  # an adoption changes the row's key
        ending.open_steps.add(key)
        try:
            if was_cancelled:
                await self._replay.await_canceller(call)
                was_cancelled = False
            row = await self._run_attempts(call, known, step, values, raises)
        except asyncio.CancelledError:
            if key not in ending.lasting:
                if not was_cancelled:
                    self._replay.note_cancelled(call)
                self._replay.abandon(call)
            raise
        finally:
            ending.open_steps.discard(key)
        if ending.is_draining and call.handled is None:
            await ending.hold_outcome()
        if row.has_undo and (undone := self._history.steps.get(UNDO + row.key)) and undone.kind == "step":
            await _await_lost_races()  # changed code may delay the winner, which still cancels this branch
            reason = f"the code uses the result of the step {row.name}, which was cancelled and undone"
            await self._replay.park(reason, "resume, which runs the step again", is_mismatch=True)
        return await self._outcome(call, row, signature.read_result, raises)

    async def sleep(self, duration: Duration) -> None:
        """Wait for a time, such as `"1d"`, without a worker. An outage does not extend the wait."""
        await self._replay.enter()
        seconds = _wait_s("duration", duration)
        call = self._new_call("sleep", "sleep", seconds)
        # In a new entry, `due_at` is a duration, which the leader converts to a time.
        call.row.due_at = seconds
        call.returns_nothing = True
        self._history.deliver(call, await self._await_entry(call))

    async def sleep_until(self, moment: datetime.datetime | float) -> None:
        """Wait without a worker until a `datetime`, or seconds since 1970. A past time ends the wait at once."""
        await self._replay.enter()
        at: Any = moment.timestamp() if isinstance(moment, datetime.datetime) else moment
        if not isinstance(at, int | float) or not _TIMESTAMP_MIN <= at < NEVER:
            hint = "pass a datetime or seconds since 1970; flow.sleep takes a duration"
            raise BadRequest(f"flow.sleep_until({moment!r:.80}) is not a point in time", hint=hint)
        call = self._new_call("sleep", "sleep", ["until", float(at)])
        call.row.until = at
        call.returns_nothing = True
        self._history.deliver(call, await self._await_entry(call))

    async def now(self) -> datetime.datetime:
        """Return the cluster's time in UTC. The time is stored, so each replay gets the same one."""
        await self._replay.enter()
        call = self._new_call("step", "now", None, is_named=True)
        call.row.state = "succeeded"
        self._history.deliver(call, known := await self._find_or_record(call, self._replay.find(call)))
        return datetime.datetime.fromtimestamp(known.finished_at or self._history.now or time.time(), datetime.UTC)

    @overload
    async def signal(self, name: str, *, timeout: Duration | None = None, type: "TypeForm[_R]") -> _R: ...
    @overload
    async def signal(self, name: str, *, timeout: Duration | None = None, type: Any = Any) -> Any: ...
    async def signal(self, name: str, *, timeout: Duration | None = None, type: Any = Any) -> Any:
        """Wait without a worker for the next signal of this name, and return its value as `type`.

        `TaskRun.signal` sends a signal. Signals are kept from the submission on, and each is received once, in order.
        A signal that does not fit `type` is logged and skipped, and the wait goes on.

        Raises:
            DeadlineExceeded: No signal has arrived within `timeout`.
        """
        reader = Input(type)
        validate = None if type is Any else functools.partial(_validated_signal, reader)
        call, packed = await self._receive_signal(valid_task_name(name), timeout, validate)
        while reason := packed and refusal_of(packed):  # in a rehearsal, the stand-in has no value
            if not self.is_replaying:
                _log.warning("workflow %s %s skips a signal %s: %s", self.name, self.id, name, reason)
            call, packed = await self._receive_signal(name, None, validate, self._history.steps[call.row.key].due_at)
        try:
            value = packed and reader.decode(packed)
            if packed and has_defaults(type):
                check_fields(packed, value)
        except VersionMismatch as error:
            await self._replay.park(f"in the signal {name}, {error.message}", error.hint, is_mismatch=True)
        except DECODE_ERRORS as error:  # earlier code has acted on the signal, or on this error
            invalid = BadRequest(f"the value of the signal {name} does not fit: {error}")
        else:
            return value
        self._replay.raised[call.row.key] = invalid
        raise invalid

    @overload
    async def answer(
        self, name: str, handler: Callable[[Any], Coroutine[Any, Any, _R]], *, timeout: Duration | None = None
    ) -> _R: ...
    @overload
    async def answer(self, name: str, handler: Callable[[Any], _R], *, timeout: Duration | None = None) -> _R: ...
    async def answer(self, name: str, handler: Callable[[Any], Any], *, timeout: Duration | None = None) -> Any:
        """Wait for an update of this name that the handler accepts, and return the handler's result.

        `TaskRun.update` sends an update, and gets that result. An exception of the handler refuses the update: it goes
        to the sender, and the wait goes on. So does a value that does not fit the handler's annotation. If a race, a
        cancellation or a restart interrupts the handler, the sender gets `fdn.Conflict`.

        Args:
            name: The update's name.
            handler: Takes the update's value. It is part of the workflow's code: each replay calls it, and an
                `async def` may await this object's operations.
            timeout: The longest wait for each update.

        Raises:
            DeadlineExceeded: No update has arrived within `timeout`.
        """
        signature = step_signature(valid_task_name(name), handler, "update")
        [parameter] = signature.bind([None], {})  # raises unless the handler takes one argument
        validate = (
            functools.partial(_validated_update, signature.inputs[parameter]) if signature.has_validators else None
        )
        while True:
            # in a rehearsal, the stand-in has no value
            if not (packed := (await self._receive_signal(UPDATE + name, timeout, validate))[1]):
                await self._replay.block_until_unload()
            update_id, value = _decode_update(packed)
            # Prepare the reply that the sender gets if the handler never ends.
            error = Conflict(f"the handler of the update {name} was interrupted", hint=_INTERRUPTED_HINT)
            self._replay.pending_replies[update_id] = WorkflowReply("failed", pack_error(error))
            try:
                is_accepted, result = await self._handle_update(name, handler, update_id, value)
            except asyncio.CancelledError:
                if update_id in self._replay.pending_replies:
                    self._replay.interrupted_replies[update_id] = self._replay.pending_replies[update_id]
                raise
            finally:
                self._replay.pending_replies.pop(update_id, None)
            if is_accepted:
                return result

    def expose(self, name: str, value: Any) -> None:
        """Answer `TaskRun.query` with a value, or with the result of a plain function without parameters.

        The value is read and stored before each step, at each wait and at the end, so a query needs no replay.
        """
        self._replay.visible.expose(name, value, self._may_note)

    def label(self, **labels: object) -> None:
        """Set labels, by which `tasks.list(labels=)` finds this workflow. A value becomes text, and None removes it."""
        for name, value in labels.items():
            self._replay.visible.label(name, value)

    @typed_as_child
    async def child(self, task: Callable[..., Any] | str, /, *args: Any, **kwargs: Any) -> Any:
        """Submit a task or a workflow once, wait for it without a worker, and return its result or raise its error.

        The end of this workflow cancels an unfinished child, and the undos wait for the child's end. A function as
        `undo=` gets the result of a child that has succeeded, if this workflow fails or is cancelled.
        A child into which another submission has merged goes on instead, and is not undone.
        """
        await self._replay.enter(is_work=True)
        name, definition = definition_of(task)
        undo = pop_function(kwargs, "undo")
        call = self._new_call("child", name, definition.signature.bind(args, kwargs) if definition else (args, kwargs))
        # Set only here, so that a child's entry stores no function tag.
        call.function = definition.function if definition else None
        known = self._history.steps.get(call.row.key)
        call.row.child_id = valid_task_id(self._stable_key(call.row))

        @functools.cache
        def submission() -> NewTask:
            checks = self._is_constrained and known is None
            new = new_task(name, definition, args, kwargs, time.time, checks, id=call.row.child_id)
            _check_size(f"the arguments of the child {name}", choose_form(new, self._may_note()).packed, STEP_BYTES_MAX)
            return new

        # The arguments of a stored child have already been accepted. A replay must not judge them by newer rules.
        if known is None and self._history.adoptable_entry(call) is None:
            submission()
        if known is None:
            by_position = {str(place): it for place, it in enumerate(args)}
            call.row.arguments = display_arguments(call.arguments if definition else by_position | kwargs)
        read = definition.signature.read_result if definition else PLAIN.decode
        if undo is not None:
            self._register_undo(call, undo, read, {})
        return await self._outcome(call, await self._await_entry(call, submission), read)

    @typed_as_race
    async def race(self, *branches: Coroutine[Any, Any, Any]) -> tuple[int, Any]:
        """Return the position and the result of the branch that ends first, and cancel the other branches.

        The winner is stored, so each replay has the same one. If the winner raises, `race` raises.

        Args:
            *branches: Calls of this object's methods, or coroutines that use them, not yet awaited.
        """
        await self._replay.enter()
        if not branches or not all(map(inspect.iscoroutine, branches)):
            raise BadRequest("flow.race takes coroutines", hint='such as flow.race(flow.signal("a"), flow.sleep("1d"))')
        call = self._new_call("race", "race", None, race=self._history.races.tag(branches))
        row, known = call.row, self._replay.find(call)
        winner: int | None = None if known is None else PLAIN.decode(known.packed)
        ended, tasks = asyncio.Queue[int](), list[asyncio.Task[Any]]()
        decided = asyncio.Event()
        for index, branch in enumerate(branches):
            context = contextvars.copy_context()
            # If the winner is stored, each other branch must wait for `decided`.
            decisions = _branch.get().decisions + (decided,) * (winner not in (None, index))
            context.run(_branch.set, _Branch(f"{row.key}/{index}/", row.races, decisions))
            tasks.append(task := asyncio.get_running_loop().create_task(branch, context=context))
            task.add_done_callback(functools.partial(_note_end, ended, index))
        cancelled_after = None  # the number of calls when the losers were cancelled
        try:
            if winner is not None and winner >= len(tasks):
                await self._replay.park("the winner of a race is missing", "restore its branches", is_mismatch=True)
            # Wait for the stored winner. Without one, the first branch to end wins.
            while (first := await ended.get()) != winner and winner is not None:
                pass
            if known is None:
                await self._replay.before_race_decision(row.key)
            for task in tasks:  # cancel now, so that each replay stops the losers where the first run did
                task.cancel()
            cancelled_after = len(self._history.calls)
            row.state, row.packed = "succeeded", pack_value("the winner", first)
            self._history.deliver(call, await self._find_or_record(call, known))
            return first, await tasks[first]
        finally:
            # A second cancellation is for a loser that has swallowed the first. It would end any other's clean-up.
            for index, task in enumerate(tasks):
                if cancelled_after is None or self._history.goes_on(f"{row.key}/{index}/", cancelled_after):
                    task.cancel()
            decided.set()

    async def patched(self, name: str) -> bool:
        """Return False if the workflow had passed this point before the code got this marker, and else True.

        The answer is stored, and holds for all markers of this name until `restart`.
        """
        await self._replay.enter()
        if name not in self._markers:
            # The key has an empty digest and the occurrence 1, because all markers of a name share one entry.
            row = StepRow(f"{MARKER}{valid_task_name(name)}::1", "step", name, is_named=True)
            call = Call(row, MARKER, "", number=len(self._history.calls), returns_nothing=True)
            known = self._replay.find(call)
            if known is None and (known := await self._admit(call)) is None:
                # If stored entries lie ahead, earlier code has already passed this point.
                row.state, row.packed = "succeeded", pack_value("the marker", not self._history.ahead())
                known = await self._replay.write(row) or row
            elif known.key in self._history.steps:
                await self._replay.await_turn(known)
            self._markers.setdefault(name, PLAIN.decode(known.packed))
        return self._markers[name]

    async def restart(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Continue afresh: run the workflow with new arguments and an empty history. The id and unread signals stay."""
        await self._replay.enter()
        signature = self._workflow.signature
        signature.read(noted := signature.pack_arguments(args, kwargs))
        packed = noted if self._may_note() else without_notes(noted)
        _check_size("the arguments of flow.restart", packed, STEP_BYTES_MAX)
        await self._replay.restart(packed)

    # -- internals

    def _new_call(
        self, kind: Any, name: str, arguments: Any, function: Any = None, *, is_named: bool = False, race: str = ""
    ) -> Call:
        """Create and register a call, whose key consists of the kind, name, arguments and occurrence."""
        self._replay.check_loaded()
        digest, alias = key_and_alias(self._history.head, *digests_of(name, arguments))
        row = StepRow("", kind, name, alias="" if alias == digest else alias, is_named=is_named)
        if function is not None and not is_named:
            row.function = tag_of(function)
        branch = _branch.get()
        row.races = f"{branch.races}/{race}".strip("/") if race else branch.races
        call = Call(row, f"{branch.prefix}{kind}:{name}:", digest, arguments, function)
        call.handled = self._replay._scheduler.handled_error()
        row.is_in_handler = call.handled is not None
        self._history.enter(call)
        return call

    def _stable_key(self, row: StepRow) -> str:
        return self._history.head.stable_key(self.name, self.id, row)

    def _register_undo(
        self, call: Call, function: Any, read: Callable[[bytes], Any], policy: Mapping[str, Any]
    ) -> None:
        """Register `function` as the undo of a call. `read` decodes the call's result for it."""
        undo = define_step(function, "", **policy)
        stored = step_signature(undo.name, function).stored
        try:
            # An undo takes the result as its only argument, or no argument.
            stored.bind(*[None][: len(stored.parameters)])
        except TypeError:
            hint = "take the step's result as the only argument"
            raise BadRequest(f"undo={undo.name} takes {stored}", hint=hint) from None
        call.row.has_undo = True
        call.row.undo = tag_of(function)
        self._replay.undos[call] = Undo(undo, read)

    async def _register_undo_before(self, step: Call, function: Any, policy: Mapping[str, Any]) -> None:
        """Implement `undo_before=`: store an extra entry with the undo, whose result is the step's stable key."""
        row = StepRow(BEFORE + step.row.key, "step", f"before-{step.row.name}", "succeeded", is_named=True)
        row.packed = pack_value("the stable key", self._stable_key(step.row))
        call = Call(row, BEFORE + step.stem, step.digest, step.arguments, position=step.position, returns_nothing=True)
        call.number = step.number
        row.alias, row.origin, row.races = step.row.alias, step.row.origin, step.row.races
        self._register_undo(call, function, PLAIN.decode, policy)
        await self._find_or_record(call, self._replay.find(call))

    async def _admit(self, call: Call) -> StepRow | None:
        await _await_lost_races()
        return await self._replay.admit(call)

    async def _wait(self, call: Call) -> StepRow | None:
        await _await_lost_races()
        return await self._replay.wait(call)

    async def _find_or_record(self, call: Call, known: StepRow | None) -> StepRow:
        """Return the entry of a call that has no function, after storing it if it is new."""
        if known is not None:
            await self._replay.await_turn(known)
            return known
        return await self._admit(call) or await self._replay.write(call.row) or call.row

    async def _handle_update(
        self, name: str, handler: Callable[[Any], Any], update_id: str, value: Any
    ) -> tuple[bool, Any]:
        """Call an update's handler and store its reply. Return whether it accepted the update, and its result."""
        signature, is_accepted, result = step_signature(name, handler, "update"), False, None
        try:
            given = msgspec.msgpack.encode(([value], {}))
            values = signature.read_stored(given)
            args, kwargs = signature.call_with(values)
            result = await made if inspect.isawaitable(made := handler(*args, **kwargs)) else made
            is_accepted = True
            what = f"the update {name} has taken effect, but its answer"
            _check_size(what, packed := pack_value(what, result, self._may_note), STEP_BYTES_MAX)
            state: Literal["succeeded", "failed"] = "succeeded"
        except Exception as error:
            if is_broken_code(error):
                raise
            state, packed = "failed", pack_error(error)
        if update_id in self._replay.pending_replies:
            self._replay.pending_replies[update_id] = WorkflowReply(state, packed)
            self._replay.handled_updates.add(update_id)
        call = self._new_call("step", f"answer-{name}", update_id, is_named=True)
        call.row.state, call.row.packed, call.row.update_id = state, packed, update_id
        call.returns_nothing = True
        known = await self._find_or_record(call, self._replay.find(call))
        self._history.deliver(call, known)
        # The entry is this update's stored reply, and the handler has now decided otherwise. A stored answer stays
        # valid, even if the rules for new values refuse it.
        has_changed = known.state != state and not (is_accepted and known.state == "succeeded")
        if known.update_id == update_id and known.sequence and has_changed:
            reason = f"the code {'refuses' if state == 'failed' else 'accepts'} an update {name} unlike its history"
            await self._replay.park(reason, "select the handler's rule with flow.patched", is_mismatch=True)
        return is_accepted, result

    async def _receive_signal(
        self, name: str, timeout: Duration | None, validate: Callable[[bytes], bytes] | None, until: float = 0.0
    ) -> tuple[Call, bytes]:
        """Wait for the next signal or update with this name, and return its call and its encoded value.

        Args:
            validate: Adds the validators' result to the value, unless an earlier run has acted on that value.
            until: The end of the wait as a time, in place of `timeout`; or 0.
        """
        await self._replay.enter()
        call = self._new_call("signal", name, None)
        call.row.due_at = 0.0 if timeout is None else _wait_s("timeout", timeout)
        call.row.until = until
        packed = await self._outcome(call, row := await self._await_entry(call), bytes)
        is_new = validate is not None and self._may_note() and self._history.is_latest(row)
        if validate is not None and is_new and (validated := validate(packed)) != packed:
            # The code does not wait, because another branch could win its race meanwhile.
            self._replay.write_unawaited(msgspec.structs.replace(row, packed=validated))
            return call, validated
        return call, packed

    async def _await_entry(self, call: Call, child: Callable[[], NewTask | None] = lambda: None) -> StepRow:
        """Return the finished entry of a sleep, signal or child. Store it if it is new, and wait while it is open."""
        if (known := self._replay.find(call)) is not None and not known.is_open:
            await self._replay.await_turn(known)
        while known is None or known.is_open:
            if known is None:
                known = await self._admit(call) or await self._replay.write(call.row, child())
            else:
                known = await self._wait(call)
        return known

    async def _run_attempts(
        self,
        call: Call,
        known: StepRow | None,
        step: TaskDefinition,
        values: Mapping[str, Any],
        raises: ErrorClasses = (),
    ) -> StepRow:
        """Return the final entry of a step or an undo. Unless it is stored, run the attempts, with their backoff."""
        if known is not None and known.state != "waiting":
            await self._replay.await_turn(known)
            return known
        values = own_copies(values)  # another branch may mutate the arguments before the step starts
        call.is_attempting = True
        try:
            while known is None or known.state == "waiting":
                # A stored entry in the state `waiting` is in its backoff. `_wait` returns None if a race has removed
                # it.
                if known is not None and (known := await self._wait(call)) is not None and known.state != "waiting":
                    break
                if (stored := await self._admit(call)) is not None:
                    known = stored
                    continue
                attempt = msgspec.structs.replace(call.row, attempts=1 + (known.attempts if known else 0))
                attempt.arguments = display_arguments(values)
                undo = self._replay.undos.get(call)
                replaced = replaced_arguments(known.packed) if known else b""
                try:
                    with_replaced(step, values, replaced)
                except BadRequest as error:
                    await self._replay.park(f"in the step {step.name}, {error.message}", error.hint, is_mismatch=True)
                work = functools.partial(self._attempt, attempt, step, values, undo, raises, replaced)
                known = await self._replay.perform(attempt, work)
        finally:
            call.is_attempting = False
        return known

    async def _attempt(
        self,
        row: StepRow,
        step: TaskDefinition,
        values: dict[str, Any],
        undo: Undo | None,
        raises: ErrorClasses,
        replaced: bytes,
    ) -> str:
        """Call a step's function once, and put the outcome into `row`.

        Return why the workflow must be parked, or an empty string.
        """
        loop = asyncio.get_running_loop()
        began, park_reason = loop.time(), ""
        try:
            values = with_replaced(step, values, replaced)
            result = await self._call(row, step, own_copies(values) if step.retries else values)
        except StepWithheld:
            raise
        except Exception as error:
            assert self._workers is not None  # only a rehearsal has no workers
            row.state, row.packed = "failed", pack_error(error, raises, may_note=self._may_note)
            # The function has run, but its result could not leave the worker process.
            if step.pool.processes and isinstance(error, BadRequest) and error.facts.get("bad_result"):
                if row.kind == "undo":
                    row.state, row.packed = "succeeded", b""
                elif undo is not None:
                    park_reason = f"the result of the step {row.name} cannot leave its worker, so its undo cannot run"
            elif await self._workers.should_retry(row, step, error):
                self._workers.plan_retry(row, step, error, replaced, raises)
        else:
            _store_result(row, step, result, self._may_note)
            if row.state == "failed" and undo is not None:
                park_reason = await self._undo_at_once(row, undo.step, result)
        # The elapsed seconds, which the leader converts to a time.
        row.started_at = loop.time() - began
        return park_reason

    async def _call(self, row: StepRow, step: TaskDefinition, values: dict[str, Any]) -> Any:
        """Add the injected parameters to `values`, and call a step's function on a worker."""
        signature = step_signature(step.name, step.function)
        context = TaskContext(self._stable_key(row), step.name, row.attempts)

        def supply(kind: type) -> object:
            return register_context(context, self.name, self.id) if kind is TaskContext else self._supply(kind)

        values |= {key: supply(kind) for key, kind in signature.supplied.items()}
        assert self._workers is not None  # only a rehearsal has no workers
        on_start = functools.partial(self._replay.begin_step, row)
        has_undo_before = BEFORE + row.key in self._history.steps
        on_blocked = functools.partial(self._replay.note_blocked, row) if row.has_undo or has_undo_before else None
        args, kwargs = signature.call_with(values)
        kwargs = kwargs | {key: supply(it) for key, it in supplied_to_partial(step.function, args, kwargs).items()}
        return await self._workers.call(step, args, kwargs, context, on_start, on_blocked, has_undo_before)

    async def _undo_at_once(self, row: StepRow, undo: TaskDefinition, result: Any) -> str:
        """Undo a step whose result cannot be stored, while that result is still in memory.

        Return why the undo has failed, or an empty string.
        """
        try:
            await self._call(
                StepRow(f"undo/{row.key}", "undo", undo.name, attempts=1), undo, _undo_arguments(undo, result)
            )
        except Exception as error:
            cause = redacted(repr(error))
            return f"the result of the step {row.name} cannot be stored, and its undo has failed: {cause:.200}"
        row.is_undone = True
        return ""

    async def _undo_abandoned(self, undo: Undo, done: StepRow, row: StepRow) -> str:
        """Run the attempts of an abandoned step's undo beside the workflow's code, and put the outcome into `row`."""
        assert undo.read is not None
        attempt = msgspec.structs.replace(row, kind="undo")
        while attempt.state == "waiting":
            await asyncio.sleep(attempt.due_at)
            replaced = replaced_arguments(attempt.packed) if attempt.attempts else b""
            attempt.attempts += 1
            await self._attempt(
                attempt, undo.step, _undo_arguments(undo.step, undo.read(done.packed)), None, (), replaced
            )
        row.state = attempt.state
        row.packed = attempt.packed
        row.attempts = attempt.attempts
        row.started_at = attempt.started_at
        return ""

    async def _outcome(self, call: Call, row: StepRow, read: Callable[[bytes], Any], raises: ErrorClasses = ()) -> Any:
        """Return an entry's decoded result, or raise its error.

        The first run also decodes the stored form, so that it sees the same value as each replay.
        """
        self._history.deliver(call, row)
        if row.state == "failed":
            self._replay.raised[row.key] = error = unpack_error(row.packed, raises)
            call.failed_after = len(self._history.calls)
            raise error
        if row.kind == "child":
            refuse_unfit_result(f"the child {row.name}", row.packed)
        return await self._result(row, read)

    async def _result(self, row: StepRow, read: Callable[[bytes], Any]) -> Any:
        """Decode an entry's result, or park the workflow if the result does not fit its annotation."""
        try:
            return read(row.packed) if row.packed else None  # a rehearsal's stand-in may have no value
        except BadRequest as error:
            reason = f"the stored result of the step {row.name} does not fit its return annotation: {error.message}"
            hint = f"{error.hint}; or run `fdn task retry {self.id} --step {row.name}`"
        return await self._replay.park(reason, hint, is_mismatch=True)

    async def _undo(self, undo: Undo, done: StepRow) -> None:
        """Run the undo of the finished entry `done`, unless it has already run. Park the workflow if it fails."""
        step = undo.step
        signature = step_signature(step.name, step.function)

        def read(packed: bytes) -> dict[str, Any]:
            if undo.read is not None:
                return _undo_arguments(step, undo.read(packed))
            results = [msgspec.Raw(packed)][: len(signature.stored.parameters)]
            return signature.read(msgspec.msgpack.encode((results, {})))

        call = Call(StepRow(f"undo/{done.key}", "undo", step.name), "", "")
        known = self._history.steps.get(call.row.key)
        if known is None or known.state == "waiting":
            done = msgspec.structs.replace(done, packed=await self._replay.result_of(done))
            known = await self._run_attempts(call, known, step, await self._result(done, read))
        if known.state == "failed":
            reason = f"the undo {step.name} has failed: {from_wire(PLAIN.decode(known.packed)).message}"
            await self._replay.park(reason, "remove the cause and resume, or cancel to skip the remaining undos")


async def _await_lost_races() -> None:
    """Wait until every stored race that the current branch has lost has ended."""
    for decided in _branch.get().decisions:
        await decided.wait()


def _note_end(ended: "asyncio.Queue[int]", index: int, task: "asyncio.Task[Any]") -> None:
    if not task.cancelled():
        task.exception()  # retrieve it, so that asyncio does not log a loser's error
    ended.put_nowait(index)


def _undo_arguments(undo: TaskDefinition, result: Any) -> dict[str, Any]:
    """Return an undo's arguments: the step's result, if the undo has a parameter for it."""
    signature = step_signature(undo.name, undo.function)
    return signature.bind([result][: len(signature.stored.parameters)], {})


def _validated_signal(reader: Input, packed: bytes) -> bytes:
    """Return a new signal's value with its validators' result, or with a refusal if it does not fit."""
    if reader.has_validators:
        return bytes(reader.validated_or_refused(packed))
    try:
        reader.decode(packed)
    except DECODE_ERRORS as error:
        return with_refusal(packed, error)
    return packed


def _validated_update(parameter: Input, packed: bytes) -> bytes:
    update_id, value = _decode_update(packed)
    return msgspec.msgpack.encode((update_id, msgspec.Raw(parameter.validated_or_refused(value))))


def _store_result(row: StepRow, step: TaskDefinition, result: Any, may_note: Callable[[], bool]) -> None:
    """Put a step's result into its entry, or fail the entry if a replay could not read an equal result back."""
    signature = step_signature(step.name, step.function)
    try:
        row.state, row.packed = "succeeded", signature.pack_result(result, may_note, refuses=True)
        _check_size(f"the result of step {step.name}", row.packed, STEP_BYTES_MAX)
        signature.read_result(row.packed)
    except Exception as error:
        is_undo = row.kind == "undo"  # nothing reads the result of an undo
        row.state, row.packed = ("succeeded", b"") if is_undo else ("failed", pack_error(error))


def _wait_s(key: str, value: Duration) -> float:
    refuse_months(key, value)
    # The result stays above 0, because a `due_at` of 0 means no timer.
    return min(max(to_seconds(key, value, longest=None, required=True), 1e-6), _WAIT_S_MAX)


def _check_size(what: str, packed: bytes, limit: int) -> None:
    if len(packed) > limit:
        hint = "keep the value in a store, and pass its address"
        raise BadRequest(f"{what}: {format_size(len(packed))} exceeds {format_size(limit)}", hint=hint)
