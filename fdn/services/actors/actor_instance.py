"""The user's object of one actor: runs a method, and returns its effects for the activation to commit.

Each call brings the stored state as input, and nothing here talks to the cluster. So an instance also works in a worker
process.

Invariant: an object has one state, which is loaded before its constructor runs and is never swapped. So every reference
into that state stays valid. A rollback *ends* the object, and the next call creates another from the stored state.
"""

import asyncio
import contextlib
import functools
import inspect
import typing
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.messages.interceptors import FunctionRun
from fdn.metrics.error_share import blame_handler
from fdn.runner.current_node import transaction_var
from fdn.runner.function_runner import Runner
from fdn.runner.ownership import owner_var
from fdn.runner.run_hooks import Hooks, call_off_loop, call_with_hooks
from fdn.scopes.context import Context
from fdn.services.actors.construction import construct_fresh, construct_stored
from fdn.services.actors.context import ActorContext, RunningCall, TurnEffects, call_var
from fdn.services.actors.declaration import ActorClass
from fdn.services.actors.messages import ActorAlarm, TaskKey, pack_value
from fdn.services.actors.object_work import ObjectWork, watch_work
from fdn.services.actors.state_codec import LoadedState
from fdn.services.actors.state_parts import Content, own_copy
from fdn.values import codecs
from fdn.values.process_hooks import ProcessHooks

__all__ = ("ActorInstance", "IsolatedInstance", "TurnInput")

_WORKER_HOOKS: Final = ProcessHooks()  # those of an isolated actor, which last as long as its process


class TurnInput(msgspec.Struct):
    """One call, and the state with which it begins.

    Attributes:
        state: The last encoded state; empty for a fresh actor.
        notes: The type notes of `state`; see `fdn.services.actors.type_notes`.
        version: The version of the class that wrote `state`.
        chain: The actor calls that wait for this call, followed by the call itself.
        origin: What all attempts of this call have in common, and no other call of this actor has.
        task: The task or workflow whose id the call has.
        alarms: The pending alarms, without the one that this turn runs.
        may_note: Whether every node reads type notes.
    """

    method: str
    arguments: dict[str, bytes]
    state: bytes
    notes: bytes
    version: int
    now: float
    chain: tuple[tuple[str, str, int], ...]
    context: Context
    origin: tuple[str | int, ...] = ()
    task: TaskKey | None = None
    alarms: dict[str, ActorAlarm] = {}
    is_alarm: bool = False
    is_constrained: bool = True
    may_note: bool = False


class ActorInstance:
    """Owns the user's object, which it creates at the first call, and again at the first call after its end."""

    def __init__(
        self, declared: ActorClass, key: str, node: str, injected: Mapping[type, object], hooks: Hooks = ()
    ) -> None:
        self._declared, self._actor = declared, f"{declared.name}/{key}"
        self._context = ActorContext(declared, key, node)
        self._injected = {kind: injected[kind] for kind in declared.nodes} | {ActorContext: self._context}
        self._hooks = hooks
        self._needs_wrapper = bool(hooks or declared.nodes or declared.isolated)
        self._object: Any = None
        self._work: ObjectWork | None = None
        self._state = LoadedState(None)
        self._stored = b"", b""  # the encoded state and the notes from which the object expects its next call to start
        self._has_unsaved_value = False  # whether the state may have a computed value that is not stored
        self._abandoned: list[Content] = []  # see `fdn.services.actors.construction`

    async def __call__(self, turn: TurnInput) -> TurnEffects:
        """Run one method."""
        declared, method = self._declared, self._declared.methods[turn.method]
        arguments = method.decode(turn.arguments, is_stored=turn.is_alarm, may_note=turn.may_note)
        for name, kind in method.injected.items():
            arguments[name] = turn.context if kind is Context else self._injected[kind]
        effects = TurnEffects(turn.now, is_constrained=turn.is_constrained, may_note=turn.may_note)
        if self._stored != (turn.state, turn.notes):  # the activation has rejected the last save
            self.end()
        if self._object is None:
            self._create_object(turn, effects)
        is_constructor_pending = bool(effects.outbox)
        call = self._context._call = self._begin(turn, effects)
        call.actor = self._object
        try:
            try:
                function = getattr(self._object, turn.method)
                if self._needs_wrapper:
                    run = FunctionRun("actor", method.target, self._context.key)
                    wrapper = call_off_loop if declared.isolated else call_with_hooks
                    result = wrapper(self._hooks, run, function, (), arguments)
                else:
                    result = function(**arguments)
                if method.waits and inspect.isawaitable(result):
                    result = await result
                if call.inner is not None:
                    call.inner.check_replay(method.target)
            finally:
                self._context._call = None
                call.close()
            try:
                what = f"the result of {method.target}"
                effects.result = pack_value(result, method.returns, what, may_note=turn.may_note, is_result=True)
                if declared.is_saved:
                    self._save(call, effects)
            except BadRequest as error:
                blame_handler(error)
                raise
        except BaseException:
            if (
                declared.is_saved
                and self._work
                and (effects.deletes or is_constructor_pending or self._needs_rollback(call))
            ):
                self.end()
            raise
        finally:
            if self._work is not None:
                self._work.pause()
        return effects

    def __reduce__(self) -> tuple[Any, ...]:
        """Bring the node's codecs to an isolated actor's process, which never runs the script that registers them."""
        from fdn.workers.pickling import dumps

        pickles = []
        for codec in codecs.registered():
            with contextlib.suppress(Exception):  # the actor may not need it, or its module registers it
                pickles.append([*map(bytes, dumps(codec))])
        return _in_worker, (pickles,), vars(self)

    def end(self) -> None:
        """End the object and its work."""
        if self._work is not None:
            self._work.close(self._declared.target if self._declared.is_saved else object)
            self._object = self._work = None

    def late_change(self) -> TurnEffects | None:
        """Return the change that the object's tasks and threads have made to the state since the last call.

        Raises:
            BadRequest: The changed state cannot be saved.
        """
        saved = self._encoded_change() if self._object is not None else None
        return saved and TurnEffects(0.0, state=saved[0], notes=saved[1])

    def _begin(self, turn: TurnInput, effects: TurnEffects) -> RunningCall:
        call = RunningCall(turn, effects)
        call_var.set(call)
        if self._work is not None:
            self._work.main = asyncio.current_task()
            owner_var.set(self._work)
            if self._declared.is_saved:
                transaction_var.set(call.add_task)
        return call

    def _save(self, call: RunningCall, effects: TurnEffects) -> None:
        """Put the state with which a method has returned into its effects."""
        if effects.deletes:
            self._save_after_delete(call, effects)
            self.end()
            return
        if self._has_unsaved_value:
            self._state.encoded = b""  # so that even a read saves the state
        try:
            saved = self._encoded_change()
        except BadRequest:
            self.end()
            raise
        self._has_unsaved_value = False
        if saved is not None:
            effects.state, effects.notes = self._stored = saved

    def _save_after_delete(self, call: RunningCall, effects: TurnEffects) -> None:
        """Give the fresh actor the state that the method has assigned after `me.delete()`, if it has assigned one."""
        if not (call.has_new_state or any(it.is_outdated() for it in call.deleted_parts)):
            return
        save = functools.partial(self._declared.codec.save, self._actor)
        saved = save(LoadedState(self._object.state))
        if not self._has_computed_first_state() and saved == save(LoadedState(self._first_state())):
            return  # the fresh actor begins with this state anyway
        if not call.has_new_state:
            message = f"actor {self._actor} has changed its former state in place after me.delete()"
            raise BadRequest(message, hint="call me.delete() last, or assign a new self.state after it")
        effects.state, effects.notes = saved or (b"", b"")

    def _encoded_change(self) -> tuple[bytes, bytes] | None:
        if self._abandoned and any(it.is_outdated() for it in self._abandoned):
            raise BadRequest(
                f"actor {self._actor} has changed its own reference to a value that __init__ has put into the state",
                hint="change it through self.state, or let __init__ put in a copy; the call has changed nothing",
            )
        self._state.value = self._object.state
        return self._declared.codec.save(self._actor, self._state)

    def _needs_rollback(self, call: RunningCall) -> bool:
        """Return whether a failed call has changed the state, or has left work running that may change it."""
        assert self._work is not None
        try:
            return self._work.outlives(call) or self._encoded_change() is not None
        except Exception:  # the call has left an unusable state, or none
            return True

    def _create_object(self, turn: TurnInput, effects: TurnEffects) -> None:
        if self._declared.has_work:
            self._work = ObjectWork()
            if self._declared.isolated:
                watch_work(_WORKER_HOOKS)
        # The constructor has a call of its own. So its tasks take no ids from the method, and outlive its failure.
        call = self._begin(msgspec.structs.replace(turn, origin=()), effects)
        try:
            self._object = self._construct(turn)
            self._stored = turn.state, turn.notes
        except BaseException:
            self.end()
            raise
        finally:
            call.close()
        if self._work is not None:
            self._work.pause()

    def _construct(self, turn: TurnInput) -> Any:
        declared, kind = self._declared, self._declared.target
        # `__init__` is called separately, so that it already sees the injected attributes and `state`.
        made: Any = object.__new__(kind)
        for name, wanted in declared.injected.items():
            setattr(made, name, self._injected.get(wanted))
        init = functools.partial(
            made.__init__, **{name: self._injected[it] for name, it in declared.constructor.items()}
        )
        if not declared.is_saved:
            init()
        elif turn.state:
            self._state = declared.codec.load(self._actor, turn.state, turn.version, turn.notes)
            self._has_unsaved_value = self._state.may_be_computed
            made.state = self._state.value
            self._abandoned = construct_stored(made, init) if declared.has_constructor else []
        else:
            self._has_unsaved_value = self._has_computed_first_state()
            with contextlib.suppress(TypeError, ValueError):  # the constructor may assign the state
                made.state = self._first_state(made)
            self._abandoned = construct_fresh(made, init) if declared.has_constructor else []
        if hasattr(made, "state") != declared.is_saved and not callable(getattr(made, "state", None)):
            hint = f"write `state: TYPE` in {kind.__name__}, with a default or a type that needs no arguments"
            what = "no first value" if declared.is_saved else "no annotation, so it would not be saved"
            raise ConfigError(f"the state of actor {declared.name} has {what}", hint=hint)
        if declared.is_saved and not turn.state:
            self._state = LoadedState(made.state)
            declared.codec.save(self._actor, self._state)
        return made

    def _first_state(self, actor: Any = None) -> Any:
        """Return a copy of the class's default, or else `TYPE()`. Both may have parts that all actors share."""
        kind: Any = typing.get_origin(self._declared.state_type) or self._declared.state_type
        actor = object.__new__(self._declared.target) if actor is None else actor
        return own_copy(actor.state if hasattr(actor, "state") else kind(), {}, {})

    def _has_computed_first_state(self) -> bool:
        """Return whether the program's code makes the first state, which may thus hold an id, a time or a draw."""
        declared = self._declared
        default = inspect.getattr_static(declared.target, "state", declared)
        if default is declared or inspect.ismemberdescriptor(default):
            return declared.has_constructor or declared.codec.has_computed_default
        return declared.has_constructor or hasattr(default, "__get__")


def _in_worker(pickles: list[list[bytes]]) -> ActorInstance:
    """Register the pickled codecs that this process lacks, and return an empty instance."""
    from fdn.messages.codec_registration import register_codec
    from fdn.workers.pickling import loads

    for each in pickles:
        with contextlib.suppress(Exception):  # a value that needs the codec is refused by its name
            name, cls, encode, decode = loads(each)
            if codecs.codec_named(name) is None:
                register_codec(cls, name, encode=encode, decode=decode)
    return object.__new__(ActorInstance)


class IsolatedInstance:
    """An `ActorInstance` in a worker process of its own. Each call brings the state, so the process may die."""

    def __init__(self, instance: ActorInstance, runner: Runner, name: str) -> None:
        from fdn.runner.function_executor import FunctionExecutor  # imported late: most actors need no worker

        self._instance = instance
        # The executor that owns the worker process. The activation closes it.
        self.place = FunctionExecutor(runner, f"actor {name}", pool={"processes": 1}, function=instance)

    @property
    def start_failure(self) -> str:
        """The reason why the process cannot start, or empty."""
        return self.place.pool.start_failure if self.place.pool else ""

    async def __call__(self, turn: TurnInput) -> TurnEffects:
        """Run one method."""
        # None skips the executor's hooks, because `ActorInstance` applies them itself.
        effects: TurnEffects = await self.place.run(None, self._instance, (turn,))
        return effects
