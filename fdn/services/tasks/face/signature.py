"""The signature of a task's function: binding, decoding and validation of its arguments and its result.

Submitters use it to check a call, and workers to decode the stored arguments. Workflow steps and updates use it too.
"""

import contextlib
import functools
import hashlib
import inspect
import os
import sys
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from fdn.errors import BadRequest, ConfigError, VersionMismatch
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.payloads import DECODE_ERRORS, decoder_of
from fdn.messages.pydantic_models import refuse_field_default, refuse_twins
from fdn.messages.renamed_fields import check_fields, has_defaults
from fdn.messages.validated_input import Input
from fdn.runner.run_hooks import node_classes
from fdn.scopes.context import Context
from fdn.services.tasks.arguments import rebind_packed, split_arguments
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.face.value_shapes import shape_of
from fdn.services.tasks.value_encoding import noted_arguments, pack_value
from fdn.values import annotations
from fdn.values.imported_modules import after_autoreload
from fdn.values.stored_arguments import outline_parameters, parameter_at, parameter_list, renamed_in_place
from fdn.values.type_notes import always_note

__all__ = ("TaskSignature",)


class TaskSignature:
    """The parameters of a task's function, split into the stored ones and those that fdn supplies (injects).

    Args:
        noun: The word for the function in errors: `task`, `step` or `update`.

    Attributes:
        title: The noun and the name, such as `task pay`.
        stored: The signature that a submitter sees.
        parameter_list: The names that stored work carries; see `fdn.values.stored_arguments`.
        supplied: The annotation of each parameter that fdn supplies, by name.
        texts: The parameters that take only a `str`.
        inputs: The validator and decoder of each stored parameter.
        has_validators: Whether pydantic validates a parameter of new input.
        returns_nothing: Whether the function is annotated `-> None`.

    Raises:
        ConfigError: An annotation cannot be read, or names a type that cannot be stored.
    """

    def __init__(self, name: str, function: Callable[..., Any], noun: str = "task") -> None:
        self.title = f"{noun} {name}"
        try:
            hints = annotations.hints_of(function, needs_return=True)
            self._full_signature = annotations.signature(function)
        except (TypeError, NameError, ValueError) as error:
            hint = "import the types that its annotations name"
            raise ConfigError(f"{self.title} cannot be read: {error}", hint=hint) from error
        parameters = self._full_signature.parameters
        self.supplied = {key: kind for key in parameters if (kind := _supplied_kind(hints.get(key))) is not None}
        self.stored = self._full_signature.replace(
            parameters=[it for it in parameters.values() if it.name not in self.supplied]
        )
        self.parameter_list = parameter_list(outline_parameters(self.stored))
        self.returns_nothing = hints.get("return") is type(None)
        self._hints = hints
        self._is_wrapper = hasattr(function, "__wrapped__")
        kinds = {key: _with_default(hints.get(key, Any), it.default) for key, it in self.stored.parameters.items()}
        new_input = functools.partial(Input, is_new=noun != "step")
        self.inputs: dict[str, Input] = {key: self._decoder(key, kind, new_input) for key, kind in kinds.items()}
        # `_is_positional` covers the stored parameters, and `_positional_names` all of them. They enable the fast paths
        # of `bind` and `call_with`.
        self._is_positional = all(it.kind <= it.POSITIONAL_OR_KEYWORD for it in self.stored.parameters.values())
        is_positional = all(it.kind <= it.POSITIONAL_OR_KEYWORD for it in parameters.values())
        self._positional_names = tuple(parameters) if is_positional else None
        self.texts = tuple(key for key in self.stored.parameters if _is_text(hints.get(key)))
        self.has_validators = any(it.has_validators for it in self.inputs.values())
        self._result = self._decoder("return", hints.get("return", Any), decoder_of)
        after_autoreload(self, lambda it, _: setattr(it, "__dict__", vars(TaskSignature(name, function, noun))))

    @property
    def takes_flow(self) -> bool:
        """Whether a parameter has the type `fdn.Flow`."""
        return _flow_class() in self.supplied.values()

    def shape(self) -> bytes:
        """Return the MessagePack of the parameters' `ValueShape`."""
        single = (it for it in self.stored.parameters.values() if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD))
        return msgspec.msgpack.encode(shape_of({it.name: (self._hints.get(it.name, Any), it.default) for it in single}))

    def digest(self) -> str:
        """Return a digest that is equal only for signatures that take the same arguments.

        It is random if a parameter has an opaque type, so that each node counts as a different build.
        """
        kinds = [msgspec.inspect.type_info(getattr(it, "type", Any)) for it in self.inputs.values()]
        text = repr((str(self.stored), kinds))
        is_opaque = "CustomType" in text  # such as a pydantic model, whose fields may differ
        return (
            os.urandom(8).hex()
            if is_opaque
            else hashlib.blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()
        )

    def rebind(self, packed: bytes, parameters: str) -> bytes:
        """Return arguments that were stored for the parameter list `parameters` as those of this function.

        Raises:
            BadRequest: An argument has lost its parameter.
        """
        if parameters == self.parameter_list:
            return packed
        try:
            rebound = rebind_packed(packed, parameters, self.parameter_list)
            return packed if rebound is packed else self._with_positional_only(rebound, packed)
        except BadRequest as error:
            hint = error.hint
            if renamed_in_place(parameters, self.parameter_list) != parameters:
                hint += "; after a renaming, `fdn task resume --force ID` passes its value by position"
            raise BadRequest(
                f"the arguments do not fit {self.title}: {error.message}", hint=hint, lost_name=True
            ) from None

    def read_stored(self, packed: bytes, parameters: str = "") -> dict[str, Any]:
        """Return what `read` does for arguments that were stored for the parameter list `parameters`.

        Raises:
            BadRequest: The arguments do not fit, or a default would replace a stored field.
        """
        values = self.read(packed := self.rebind(packed, parameters))
        if self._with_defaults and not self._with_defaults.isdisjoint(values):
            self._check_fields(self.bind(*split_arguments(packed)), values)
        return values

    def _check_fields(self, encoded: Mapping[str, Any], values: Mapping[str, Any]) -> None:
        """Raise `BadRequest` if a default replaces a stored field in `values`, which were decoded from `encoded`."""
        for key in self._with_defaults.intersection(encoded):
            try:
                check_fields(msgspec.msgpack.encode(encoded[key]), values[key], self.inputs[key].type)
            except VersionMismatch as error:
                text = f"the arguments do not fit {self.title}: {key}: {error.message}"
                raise BadRequest(text, hint=error.hint, lost_name=True) from None

    def validated(self, packed: bytes) -> bytes:
        """Return new arguments with the results of pydantic's validators, or `packed` itself if it lacks none.

        Raises:
            BadRequest: The arguments do not fit.
        """
        if not self.has_validators:
            return packed
        args, kwargs = split_arguments(packed)
        values = self._mapped(self.bind(args, kwargs), lambda it, raw: msgspec.Raw(it.validated(raw)))
        # Each argument stays at its position or keyword.
        call = inspect.BoundArguments(self.stored, values)
        rest = next((it for it in values.values() if type(it) is dict), {})  # of `**kwargs`
        named = {key: rest[key] if key in rest else values[key] for key in kwargs}
        changed = msgspec.msgpack.encode((call.args[: len(args)], named))
        return packed if changed == packed else changed

    def check(self, packed: bytes, *, is_first: bool) -> None:
        """Raise `BadRequest` for invalid arguments that were stored without their validators' results.

        Only the first check runs the validators' functions.
        """
        if self.has_validators:
            self._mapped(self.bind(*split_arguments(packed)), Input.check if is_first else Input.check_constraints)

    def read(self, packed: bytes) -> dict[str, Any]:
        """Decode stored arguments, and return them by parameter, each with its annotated type.

        Raises:
            BadRequest: The arguments do not fit.
        """
        args, kwargs = split_arguments(packed)
        return self._mapped(self.bind(args, kwargs), Input.decode)

    def decoded(self, values: dict[str, Any]) -> dict[str, Any]:
        """Replace each encoded argument in `values` by its value with the annotated type, and return `values`.

        Raises:
            BadRequest: An argument does not fit.
        """
        return self._mapped(values, Input.decode)

    def _mapped(self, values: dict[str, Any], apply: Callable[[Input, Any], Any]) -> dict[str, Any]:
        for key, raw in values.items():
            parameter = self.inputs[key]
            try:
                if type(raw) is tuple:  # of `*args`
                    values[key] = tuple(apply(parameter, each) for each in raw)
                elif type(raw) is dict:  # of `**kwargs`
                    values[key] = {keyword: apply(parameter, each) for keyword, each in raw.items()}
                else:
                    values[key] = apply(parameter, raw)
            except DECODE_ERRORS as error:
                raise self._arguments_error(f"{key}: {error}") from None
        return values

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return arguments by parameter.

        Raises:
            BadRequest: An argument is missing, or has no parameter.
        """
        if not kwargs and len(args) == len(self.inputs) and self._is_positional:
            return dict(zip(self.inputs, args, strict=True))
        try:
            return self.stored.bind(*args, **kwargs).arguments
        except TypeError as error:
            refusal = self._arguments_error(str(error))
        if self._is_wrapper:
            refusal.hint += "; a decorator that supplies an argument must omit it from its wrapper's __signature__"
        raise refusal

    def call_with(self, values: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments for the values of the stored and the supplied parameters."""
        if self._positional_names is not None and len(values) == len(self._positional_names):
            return tuple([values[key] for key in self._positional_names]), {}
        bound = inspect.BoundArguments(self._full_signature, values)
        return bound.args, bound.kwargs

    def read_result(self, packed: bytes) -> Any:
        """Return a stored result with its annotated type.

        Raises:
            BadRequest: The result does not fit.
        """
        try:
            result = self._result.decode(packed)
            if "return" in self._with_defaults:
                check_fields(packed, result, self._result.type)
        except VersionMismatch as error:
            raise BadRequest(f"the result of {self.title} does not fit: {error.message}", hint=error.hint) from None
        except DECODE_ERRORS as error:
            hint = "correct the return annotation, or read the plain value with tasks.run(NAME, ID)"
            raise BadRequest(f"the result of {self.title} does not fit: {error}", hint=hint) from None
        return result

    def pack_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Return a call's arguments with their notes.

        Raises:
            BadRequest: An argument cannot be stored, or would not arrive equal.
        """
        return noted_arguments(self.title, args, kwargs, self._kind_at)

    def pack_result(self, result: Any, may_note: Callable[[], bool], *, refuses: bool = False) -> bytes:
        """Return the stored form of a result.

        Args:
            refuses: Whether a result that would not arrive equal is refused here. Otherwise each Python reader gets the
                refusal, and the gateway can still show the declared fields.

        Raises:
            BadRequest: The result cannot be stored.
        """
        what, kind = f"the result of {self.title}", self._hints.get("return", Any)
        packed = pack_value(what, result, may_note, kind, not refuses)
        if "return" in self._with_defaults and type(result) is not kind:
            # A dict with further keys is stored as the annotated record. Its readers would take it for a renaming.
            with contextlib.suppress(*DECODE_ERRORS):
                try:
                    check_fields(packed, declared := self._result.decode(packed), self._result.type)
                except VersionMismatch:
                    return pack_value(what, declared, may_note, kind, not refuses)
        return packed

    def _kind_at(self, place: int | str) -> Any:
        """Return the annotation of the parameter that takes a position or a keyword."""
        return self._hints.get(parameter_at(self.stored, place), Any)

    @functools.cached_property
    def _with_defaults(self) -> frozenset[str]:
        """The parameters whose types may hide a renamed field, and `return` if the result's type may."""
        return frozenset(key for key, it in (self.inputs | {"return": self._result}).items() if has_defaults(it.type))

    def _with_positional_only(self, rebound: bytes, stored: bytes) -> bytes:
        """Give positions to the arguments that `rebind_packed` has named, if their parameters take no keyword.

        The parameters before them get their defaults.
        """
        args, kwargs = split_arguments(rebound)
        named = kwargs.keys() - split_arguments(stored)[1].keys()
        unfilled = [it for it in self.stored.parameters.values() if it.kind is it.POSITIONAL_ONLY][len(args) :]
        while not named.isdisjoint(it.name for it in unfilled):
            if (parameter := unfilled.pop(0)).name in named:
                args.append(kwargs.pop(parameter.name))
            elif parameter.default is parameter.empty:
                raise BadRequest(f"missing a required argument: {parameter.name!r}", hint="give it a default")
            else:
                args.append(msgspec.Raw(pack_value(f"the default of {parameter.name}", parameter.default, always_note)))
        return msgspec.msgpack.encode((args, kwargs))

    def _decoder(self, key: str, kind: Any, make: Callable[[Any], Any]) -> Any:
        try:
            if (foreign := undecodable_class(kind)) is not None:
                raise TypeError(f"fdn cannot decode the class {foreign.__qualname__}")
            if key in self.stored.parameters:
                refuse_field_default(self.stored.parameters[key])
            refuse_twins(kind)
            return make(Any if kind is object or kind is typing.NoReturn else kind)
        except TypeError as error:
            raise ConfigError(f"{self.title} cannot store its {key!r}: {error}", hint=HINT) from None

    def _arguments_error(self, cause: str) -> BadRequest:
        return BadRequest(f"the arguments do not fit {self.title}: {cause}", hint=f"it takes {self.stored}")


def _with_default(kind: Any, default: Any) -> Any:
    """Make a plain type optional if its default is None, so that `name: str = None` accepts None."""
    is_plain = (typing.get_origin(kind) or kind) in (str, bytes, int, float, bool, list, tuple, set, dict)
    return kind | None if default is None and is_plain else kind


def _is_text(kind: Any) -> bool:
    if typing.get_origin(kind) is typing.Annotated:
        return _is_text(kind.__origin__)
    if typing.get_origin(kind) in (typing.Union, types.UnionType):
        return all(it is type(None) or _is_text(it) for it in typing.get_args(kind))
    # `__supertype__` is the base of a `NewType`.
    return getattr(kind, "__supertype__", kind) is str


def _flow_class() -> type | None:
    """Return `fdn.Flow`, if an annotation has imported it."""
    return getattr(sys.modules.get("fdn.services.workflows.flow"), "Flow", None)


def _supplied_kind(hint: Any) -> type | None:
    """Return the class that fdn supplies for an annotation, or None for a stored parameter."""
    # Without `Flow`, `Context` only fills its place in the tuple below.
    flow = _flow_class() or Context
    is_optional = type(None) in typing.get_args(hint)
    for kind in typing.get_args(hint) if is_optional else (hint,):
        if any(kind is it for it in (flow, Context, TaskContext, *node_classes())):
            return typing.cast(type, kind)
    return None
