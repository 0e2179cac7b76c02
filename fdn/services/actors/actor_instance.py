"""The user's object of one actor: runs a method, and returns its effects for the activation to commit.

Each call brings the stored state as input, and nothing here talks to the cluster. So an instance also works in a worker
process.

*Type notes* are stored beside the state; see `fdn.services.actors.type_notes`. A *fence* (`StateFence`) gives the tasks
and threads that a failed call has left running their own copy of the state.

The object keeps its decoded `state` between calls, and `_loaded` names the stored form that it equals. With saved
state, a call begins in one of three ways:

- `_loaded` equals the call's stored state: the last call's effects were accepted, and nothing is decoded.
- They differ, and the object is new: the state is loaded for the first time.
- They differ otherwise: the last call has raised, or the activation has rejected its effects, as for their size.
  Reloading rolls that call back. Its tasks still hold its list in `fences_var`, so appending the fence to that list
  cuts them off.
"""

import contextlib
import functools
import inspect
import itertools
import typing
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.messages.interceptors import FunctionRun
from fdn.messages.read_back import ChangedValue
from fdn.metrics.error_share import blame_handler
from fdn.runner.function_runner import Runner
from fdn.runner.run_hooks import Hooks, call_off_loop, call_with_hooks
from fdn.scopes.context import Context
from fdn.scopes.scope_blocks import warn_in_process
from fdn.services.actors.context import ActorContext, TurnEffects, chain_var
from fdn.services.actors.declaration import ActorClass
from fdn.services.actors.messages import pack, pack_value
from fdn.services.actors.state_codec import LoadedState
from fdn.services.actors.state_fence import StateFence, fences_var
from fdn.services.actors.state_references import StateLinks, has_new_date, mutable_parts, own_copy, shared_part
from fdn.services.actors.type_notes import describe
from fdn.values.type_notes import without_notes
from fdn.warnings.kinds import Warn

__all__ = ("ActorInstance", "IsolatedInstance", "TurnInput")

_EMPTY_RESULTS: Final = tuple(map(pack, (None, False, 0, 0.0, "", b"", [], {})))


class TurnInput(msgspec.Struct):
    """One call, and the state with which it begins.

    Attributes:
        state: The last encoded state; empty for a fresh actor.
        notes: The type notes of `state`.
        version: The version of the class that wrote `state`.
        chain: The actor calls that wait for this call, followed by the call itself.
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
    is_alarm: bool = False
    is_constrained: bool = True
    may_note: bool = False


class ActorInstance:
    """Owns the user's object, which it creates at the first call.

    After a failed call, the next call reloads `state` from the stored form. That rolls the failed call's changes back.
    """

    def __init__(
        self,
        declared: ActorClass,
        key: str,
        node: str,
        injected: Mapping[type, object],
        hooks: Hooks = (),
        warn: Warn = warn_in_process,
    ) -> None:
        self._declared, self._actor = declared, f"{declared.name}/{key}"
        self._context = ActorContext(declared, key, node)
        self._injected = {kind: injected[kind] for kind in declared.nodes} | {ActorContext: self._context}
        self._hooks = hooks
        self._warn = warn_in_process if declared.isolated else warn  # a node's warning log cannot be sent to a worker
        self._needs_wrapper = bool(hooks or declared.nodes or declared.isolated)
        self._object: Any = None
        self._initial = b"", b""  # the encoded state of a fresh actor, and its notes
        self._loaded: tuple[bytes, bytes] | None = None  # the stored form that the object's `state` equals, if any
        self._state = LoadedState(None)
        self._unrepeatable: tuple[bytes, bytes] | None = None  # a stored form whose next load may give another state
        self._has_unsaved_value = False  # whether the loaded state may have a computed value that is not stored
        self._links: StateLinks | None = None
        self._original: LoadedState | None = None  # the constructor's own state, if an attribute still leads into it
        # Whether any call of this instance has produced a new state.
        self._is_written = False
        self._fence: StateFence | None = None  # created after the object's first failed call
        self._fences: list[StateFence] | None = None  # the value of `fences_var` in the object's last call

    async def __call__(self, turn: TurnInput) -> TurnEffects:
        """Run one method."""
        declared, method = self._declared, self._declared.methods[turn.method]
        arguments = method.decode(turn.arguments, checks=not turn.is_alarm, may_note=turn.may_note)
        if turn.is_alarm:
            method.report_renamed_fields(self._warn, turn.arguments, arguments)
        effects = TurnEffects(turn.now)
        effects.is_constrained = turn.is_constrained
        effects.may_note = turn.may_note
        if self._object is None:
            self._object = self._create_object(turn)
        stored = turn.state, turn.notes
        if declared.is_saved:
            former, self._fences = self._fences, []
            fences_var.set(self._fences)
            if self._loaded != stored:
                load = self._loader(*stored, turn.version)
                if former is not None:
                    self._fence = self._fence or StateFence(self._object, load)
                    former.append(self._fence)
                self._state = load()
                self._object.state = self._state.value
                if self._links is not None:
                    if self._loaded is not None:  # the activation has rejected the last save
                        self._links.untrack()
                    self._links.follow(self._state.value)
                self._has_unsaved_value = stored == self._unrepeatable or self._differs_at_each_load(turn, load)
            if self._fence is not None:
                self._fence.is_in_call = True
                self._fence.is_in_doubt = False
        self._context._object = self._object
        for name, kind in method.injected.items():
            arguments[name] = turn.context if kind is Context else self._injected[kind]
        chain_var.set(turn.chain)
        # `_loaded` stays None if the method raises, so that the next call reloads the state.
        self._loaded, self._context._effects, self._context._chain = None, effects, turn.chain
        try:
            function = getattr(self._object, turn.method)
            if self._needs_wrapper:
                call = call_off_loop if declared.isolated else call_with_hooks
                result = call(
                    self._hooks, FunctionRun("actor", method.target, self._context.key), function, (), arguments
                )
            else:
                result = function(**arguments)
            if method.waits and inspect.isawaitable(result):
                result = await result
        finally:
            self._context._effects = self._context._object = None
        try:
            what = f"the result of {method.target}"
            effects.result = pack_value(result, method.returns, what, may_note=turn.may_note, is_result=True)
        except BadRequest as error:
            blame_handler(error)
            raise
        # The state is set this early only by `ActorContext.delete`, so the next call gets a new object.
        if effects.state is not None:
            effects.has_change_after_delete |= self._is_new_state(getattr(self._object, "state", None))
            self._context._deleted = None
            self._object = self._fence = self._fences = None
        elif declared.is_saved:
            state = self._state
            state.value = self._object.state
            if self._has_unsaved_value and _may_show_state(effects, method.returns):
                state.encoded = b""  # so that even a read saves the state
            try:
                saved = declared.codec.save(self._actor, state)
            except BadRequest as error:
                blame_handler(error)
                raise
            # `save` returns the encoded state and its notes, or None if the state is unchanged.
            if saved is not None:
                effects.state, effects.notes = saved
                self._is_written = True
                self._has_unsaved_value = False
                if self._links is not None:
                    self._links.track(state.value)
            if state.losses or state.notes.undeclared:
                effects.warnings = self._warnings()
            self._loaded = saved or stored
            if (fence := self._fence) is not None:
                effects.has_late_change = fence.copy is not None and self._is_changed(fence.copy)
                effects.has_doubtful_change = fence.is_in_doubt and saved is not None
                fence.load = self._loader(*self._loaded, declared.version if saved else turn.version)
                fence.copy = None
                fence.is_in_call = False
        return effects

    def last_loss(self) -> str:
        """Describe a part of the state that the next load will not restore, or return an empty string.

        This final check is needed because saves compare only a sample of the states in depth.
        """
        if self._original is not None and self._is_changed(self._original):
            return "an attribute refers to the state that __init__ has assigned, and changes through it are not saved"
        losses: list[str] = []
        if self._is_written and self._loaded is not None and not self._is_changed(self._state):
            # `describe` compares the live state with its reloaded form, and appends the differences to `losses`.
            reloaded = self._loader(*self._loaded, self._declared.version)().value
            try:
                describe(self._state.value, reloaded, "state", losses)
            except ChangedValue as error:
                return str(error)[:300]
            losses.append(shared_part(self._state.value))
        return losses[0][:300] if losses else ""

    def late_change(self, stored: tuple[bytes, bytes]) -> TurnEffects | None:
        """Return the change that tasks have made to the state `stored` since the last call, if that call has succeeded.

        Raises:
            BadRequest: The changed state could not be loaded again.
        """
        if self._loaded != stored:
            return None
        self._state.value = getattr(self._object, "state", self._state.value)
        if (saved := self._declared.codec.save(self._actor, self._state)) is None:
            return None
        self._loaded = saved
        self._is_written = True
        return TurnEffects(0.0, state=saved[0], notes=saved[1])

    def _differs_at_each_load(self, turn: TurnInput, load: Callable[[], LoadedState]) -> bool:
        """Return whether a migration or the default of an added field has made a value, such as an id."""
        if not turn.state or self._state.encoded == turn.state:
            return False
        again = load()
        return again.encoded != self._state.encoded or has_new_date(self._state.value, again.value, turn.state)

    def _is_new_state(self, value: Any) -> bool:
        """Return whether a method has assigned a state after its `delete`, other than an empty or a default one."""
        try:
            return value is not self._context._deleted and bool(value) and bool(value != type(value)())
        except Exception:  # the type needs arguments, or has no truth value
            return True

    def _is_changed(self, state: LoadedState) -> bool:
        try:
            return self._declared.codec.save(self._actor, state) is not None
        except BadRequest:
            return True

    def _loader(self, encoded: bytes, notes: bytes, version: int) -> Callable[[], LoadedState]:
        if not encoded:
            encoded, notes = self._initial
            version = self._declared.version
        return functools.partial(self._declared.codec.load, self._actor, encoded, version, notes)

    def _warnings(self) -> tuple[tuple[str, str], ...]:
        state, found = self._state, []
        if state.losses:
            found.append(("state_inexact", state.losses[0][:300]))
            state.losses.clear()
        if state.notes.undeclared:
            fields = ", ".join(itertools.islice(state.notes.undeclared, 5))[:300]
            found.append(
                ("state_undeclared", f"version {self._declared.version} neither declares nor migrates {fields}")
            )
        return tuple(found)

    def _create_object(self, turn: TurnInput) -> Any:
        """Create the user's object.

        Its constructor sees a throwaway copy of the saved state, so the constructor's writes cannot overwrite that
        state. `StateLinks` then points the references that the constructor has kept at the real state.
        """
        declared, kind = self._declared, self._declared.target
        # `__init__` is called separately below, so that it already sees the injected attributes and `state`.
        made: Any = object.__new__(kind)
        for name, wanted in declared.injected.items():
            setattr(made, name, self._injected.get(wanted))
        has_constructor = declared.is_saved and inspect.getattr_static(kind, "__init__") is not object.__init__
        if has_constructor and turn.state:
            made.state = self._loader(turn.state, turn.notes, turn.version)().value
        elif declared.is_saved and not hasattr(kind, "state"):
            with contextlib.suppress(TypeError, ValueError):  # the constructor may assign it
                made.state = (typing.get_origin(declared.state_type) or declared.state_type)()  # type: ignore[misc]
        given = {}
        if has_constructor:
            with contextlib.suppress(AttributeError, TypeError):  # the constructor may assign the state
                if turn.state:
                    given = mutable_parts(made.state)
                elif (copy := own_copy(made.state)) is not made.state:  # all actors share a default
                    made.state = copy
                    given = mutable_parts(copy)
        made.__init__(**{name: self._injected[wanted] for name, wanted in declared.constructor.items()})
        if hasattr(made, "state") != declared.is_saved and not callable(getattr(made, "state", None)):
            hint = f"write `state: TYPE` in {kind.__name__}, with a default or a type that needs no arguments"
            what = "no first value" if declared.is_saved else "no annotation, so it would not be saved"
            raise ConfigError(f"the state of actor {declared.name} has {what}", hint=hint)
        self._links = self._original = self._unrepeatable = None
        if has_constructor:
            self._links = StateLinks(made, given, self._injected.values())
            if self._links.has_unlinked:
                with contextlib.suppress(BadRequest):
                    declared.codec.save(self._actor, original := LoadedState(made.state))
                    self._original = original
        if declared.is_saved and not turn.state:
            # A constructor or a `default_factory` may have computed a value, such as an id or a time.
            if made.state is not getattr(kind, "state", None):
                self._unrepeatable = turn.state, turn.notes
            self._initial = declared.codec.save(self._actor, LoadedState(made.state)) or self._initial
        return made


def _may_show_state(effects: TurnEffects, returns: Any) -> bool:
    """Return whether a call may have passed a value of the state on. A look-up that has found nothing has not."""
    is_command = returns in (None, type(None))
    return is_command or without_notes(effects.result) not in _EMPTY_RESULTS or bool(effects.alarms or effects.outbox)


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
