"""The binder: from the body of a message to the arguments of its handler, on nodes and on clients."""

import contextlib
import functools
import inspect
import typing
from collections.abc import AsyncIterable, AsyncIterator, Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.expectations import expectation_of
from fdn.messages.payloads import DECODE_ERRORS, decode, decoder_of, validation_error
from fdn.messages.pydantic_models import decodable, refuse_field_default, refuse_twins
from fdn.scopes.context import Context
from fdn.transports.parcel import Body, Parcel
from fdn.values import annotations
from fdn.values.argument_notes import Form, has_arguments_note
from fdn.values.imported_modules import after_autoreload
from fdn.values.type_notes import (
    SHARED_NOTE_BYTES_MAX,
    Note,
    NoteKind,
    always_note,
    is_noted,
    read_note,
    split_packed_note,
    with_note,
)
from fdn.values.unfit_arguments import mark_unfit

__all__ = ("Signature", "context_class_of", "event_in", "handler_hints", "signature_of")

# splits a body into its arguments, still encoded
_arguments_decoder = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw] | list[msgspec.Raw])
# MessagePack's nil, its empty map and array, and the first bytes of its maps and of its arrays
_NIL = b"\xc0"
_EMPTY = (b"\x80", b"\x90")
_MAPS = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_ARRAYS = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_EXT_32 = 0xC9  # the first byte of a noted value
_NAMES_SHOWN_MAX = 8
_STREAMS = (AsyncIterator, AsyncIterable)


class _Declared(NamedTuple):
    """A body's note on its arguments: the note of the payload itself, its `Form`, and the sender's parameters."""

    note: Note
    form: int
    names: tuple[str, ...]


class Signature:
    """The mapping from a message's body to a handler's arguments.

    With one parameter, the body is its value. With none, the body is nil. With several, the body is a map by name, or
    an array by position. A parameter annotated `fdn.Context` does not count. Nor does one annotated `AsyncIterator[T]`,
    which gets the request stream. A proxy's body has a note that names its arguments, and that outranks this rule.

    `may_note` is that of `decoder_of`. An unknown argument is refused, unless the handler `selects` its
    fields, as a subscriber does. Only such a handler may take an event.

    Attributes:
        stream_name: The parameter that gets the request stream, or None.
        names: The names of the parameters that the body provides.
        event_class: The event class that annotates the only parameter, or None. `arguments` then has its payload.
        hints: The annotations, with an event's replaced by the type of its payload.
        single: The decoder if the body is the one required argument, else None. The hot path calls it directly.
        config_error: The error to raise if no payload can ever match the parameters, or None.
    """

    def __init__(
        self,
        name: str,
        parameters: Mapping[str, inspect.Parameter],
        hints: Mapping[str, Any],
        may_note: Callable[[], bool] = always_note,
        selects: bool = False,
    ) -> None:
        def decoder(kind: Any) -> "msgspec.msgpack.Decoder[Any]":
            return decoder_of(kind, checks=True, selects=selects, may_note=may_note)

        self.decoder_of = decoder
        contexts = ((p, cls) for p in parameters if (cls := context_class_of(hints.get(p))) is not None)
        context: tuple[str | None, Any] = next(contexts, (None, Context))
        self.context_name, self._context_class = context
        streams = {
            p: hint for p in parameters if typing.get_origin(hint := hints.get(p)) in _STREAMS or hint in _STREAMS
        }
        if len(streams) > 1:
            raise TypeError(f"it takes {len(streams)} request streams ({', '.join(streams)}); expected one at most")
        self.stream_name = next(iter(streams), None)
        item = next(iter(typing.get_args(streams[self.stream_name])), Any) if self.stream_name else Any
        self.stream_decoder: msgspec.msgpack.Decoder[Any] = decoder(item)
        injected = {self.context_name, self.stream_name} - {None}
        taken = [p for p in parameters.values() if p.name not in injected]
        for parameter in taken:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise TypeError(f"it takes {parameter}; expected named parameters only")
        self._name = name
        self.names = tuple(parameter.name for parameter in taken)
        self._positional_only = sum(each.kind is each.POSITIONAL_ONLY for each in taken)
        self._by_keyword = _needs_keywords(parameters, injected)
        self._selects = selects
        self.event_class: type | None = None
        if selects and (events := [(it.name, event) for it in taken if (event := event_in(hints.get(it.name, Any)))]):
            if len(taken) > 1:
                raise TypeError(f"it takes an event and further arguments ({', '.join(self.names)}); expected one")
            parameter_name, (self.event_class, payload) = events[0]
            hints = {**hints, parameter_name: payload}
            taken = [taken[0].replace(default=inspect.Parameter.empty)]
        self.hints = hints
        self._required = [each.name for each in taken if each.default is each.empty]
        self._only_hint = hints.get(taken[0].name, Any) if len(taken) == 1 else Any
        self._value = decoder(_accepted(taken[0], hints)) if len(taken) == 1 else None
        # Returns the decoder of all arguments: that of an array for True, and that of a map for False.
        self._decoder_of_all = functools.cache(
            lambda is_array: decoder(_struct(name, taken, hints, is_array, not selects))
        )
        if len(taken) > 1:  # an invalid annotation raises at once
            self._decoder_of_all(False)
            self._decoder_of_all(True)
        self.single = self._value if self._required else None
        required = {each.name: hints.get(each.name, Any) for each in taken if each.default is each.empty}
        # The request stream's item type is checked too. Without a stream it is `Any`, under an empty name.
        self.config_error = _undecodable_error(name, required | {self.stream_name or "": item})

    def arguments(self, body: Body) -> tuple[Any, ...]:
        """Decode a body into the positional arguments for one call. Each call returns new values.

        Raises:
            BadRequest: The body does not match the parameters. The error has the mark of `mark_unfit`.
        """
        try:
            bare = memoryview(body if type(body) is not Parcel else body.body)
            if bare[0] == _EXT_32 and is_noted(bare):
                note, bare = split_packed_note(bare)
                if not bare:
                    raise ValueError("a noted value has no body")
                read = _read_declared if len(note) <= SHARED_NOTE_BYTES_MAX else _read_declared.__wrapped__
                if (declared := read(note)) is not None:
                    return self._bind_declared(body, bare, declared)
            if self._value is not None:
                return () if not self._required and bare == _NIL else (decode(body, self._value),)
            if bare == _NIL:
                return self._bind_nothing()
            if not self.names:
                raise BadRequest(f"{self._name} takes no payload", hint="call it without one")
            return self._bind_all(body, bare)
        except BadRequest as error:
            mark_unfit(error, self._name)
            raise
        except DECODE_ERRORS as invalid:
            raise self.refusal(invalid) from invalid

    def only_argument(self, body: Body) -> Any:
        """Do `arguments` for a handler that has `single`, and return its argument."""
        if type(body) is Parcel or has_arguments_note(body):
            return self.arguments(body)[0]
        try:
            return self.single.decode(body)  # type: ignore[union-attr]
        except DECODE_ERRORS as invalid:
            raise self.refusal(invalid) from invalid

    def refusal(self, invalid: Exception) -> BadRequest:
        """Convert an error of `single` into the error that `arguments` would raise."""
        return mark_unfit(validation_error(invalid), self._name)

    def _bind_declared(self, body: Body, bare: memoryview, declared: _Declared) -> tuple[Any, ...]:
        """Bind the arguments of a proxy, whose parameters may differ from the handler's, or an explicit None."""
        if declared.form == Form.NOTHING:
            return (None,) if self._only_hint in (None, type(None)) else self._bind_nothing()
        is_value = declared.form in (Form.VALUE, Form.POSITIONAL_VALUE)
        if self._value is not None and (is_value or self._takes_whole(bare, declared)):
            if declared.form == Form.VALUE and not self._required and declared.names not in ((), self.names):
                raise self._unknown_error([*declared.names], self.names)  # it may be another option
            return (decode(body, self._value),)
        if not is_value:
            return self._bind_nothing() if bare in _EMPTY else self._bind_all(body, bare)
        if not declared.names:
            return self._bind_all(body, bare) if self.names else ()
        [name, *_], keys = declared.names, None
        is_position = declared.form == Form.POSITIONAL_VALUE and name not in self.names and bool(self.names)
        if name not in self.names or self._required not in ([], [name]):  # a map may stand for all arguments
            keys = _keys_in(bare) if self.names else None
        if keys is not None:
            are_arguments = bool(keys) and all(it in self.names for it in keys)
            if are_arguments or not (is_position or name in self.names):
                return self._bind_all(body, bare)
        name = self.names[0] if is_position else name
        named = b"\x81" + msgspec.msgpack.encode(name) + bare
        packed = msgspec.Raw(with_note(named, (NoteKind.PLACES, None, name, declared.note)) if declared.note else named)
        return self._bind_all(Parcel(packed, body.attachments) if type(body) is Parcel else packed, memoryview(named))

    def _takes_whole(self, bare: memoryview, declared: _Declared) -> bool:
        """Return whether the only parameter stands for all of a proxy's parameters, as a record of them does."""
        expected, is_declared = expectation_of(self._only_hint), self.names[0] in declared.names
        if declared.form == Form.ARRAY:
            return not (is_declared or expected.is_open) and bool(expected.at(0).members)
        if not expected.fields:
            is_map = expected.is_open or msgspec.Raw in expected.classes or bool(expected.keys.members)
            return is_map and not is_declared
        if is_declared and not all(expected.at(it).members for it in declared.names):
            return False
        if unknown := [it for it in _keys_in(bare) or () if not expected.at(it).members]:
            raise self._unknown_error(unknown, dict.fromkeys(it.name for it in expected.fields))
        return True

    def _bind_nothing(self) -> tuple[Any, ...]:
        if self._required:
            hint = "pass them, or give their parameters a default"
            raise BadRequest(f"{self._name} needs the argument(s) {', '.join(self._required)}", hint=hint)
        return self._bind_all(msgspec.Raw(_EMPTY[0]), memoryview(_EMPTY[0])) if len(self.names) > 1 else ()

    def _bind_all(self, body: Body, bare: memoryview) -> tuple[Any, ...]:
        """Decode a map by name, or an array by position."""
        try:
            values = decode(body, self._decoder_of_all(bare[0] in _ARRAYS))
        except BadRequest:
            if not self._selects and (unknown := self._unknown_in(bare)):
                raise self._unknown_error(unknown, self.names) from None
            raise
        return tuple([getattr(values, name) for name in self.names])

    def _unknown_in(self, bare: memoryview) -> list[Any]:
        """Return the names or the positions of the arguments that have no parameter."""
        try:
            given = _arguments_decoder.decode(bare)
        except (*DECODE_ERRORS, TypeError):
            return []
        if isinstance(given, list):
            return list(range(len(self.names) + 1, len(given) + 1))
        return [name for name in given if name not in self.names]

    def _unknown_error(self, unknown: list[Any], known: Collection[str]) -> BadRequest:
        shown = ", ".join(f"{it!r:.60}" for it in unknown[:_NAMES_SHOWN_MAX])
        return BadRequest(
            f"{self._name} has no parameter {shown}; it takes {', '.join(known) or 'none'}",
            hint="use the handler's names, and deploy a new parameter before its callers",
        )

    def adapt(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return `function`, wrapped if necessary to take the arguments by position and the context by keyword."""
        if not self._by_keyword and self._context_class is Context:
            return function
        first = self._positional_only

        def call(*values: Any, **injected: Any) -> Any:
            if self.context_name in injected and self._context_class is not Context:
                injected[self.context_name] = self._context_class._from_context(injected[self.context_name])
            return function(*values[:first], **dict(zip(self.names[first:], values[first:], strict=False)), **injected)

        return call

    def as_annotated(self, event: Any) -> Any:
        """Return an event, whose payload is that of `arguments`, as an instance of `event_class`."""
        cls: Any = self.event_class
        return event if isinstance(event, cls) else cls._from_event(event)

    def adopt(self, other: "Signature") -> None:
        """Take the parameters of the reloaded handler."""
        vars(self).update(vars(other))


def signature_of(
    name: str,
    function: Callable[..., Any],
    *,
    strict: bool = True,
    may_note: Callable[[], bool] = always_note,
    hints: Mapping[str, Any] | None = None,
    selects: bool = False,
) -> Signature:
    """Read a handler's parameters and annotations (a bound method's `self` is not among them).

    Without `strict`, the caller decides what follows from `Signature.config_error`.
    `hints` replaces the handler's annotations. The caller must then follow `%autoreload` itself.

    Raises:
        ConfigError: It takes `*args` or `**kwargs`, or an annotation names a type that cannot be decoded.
    """
    with _refusing(name):
        kinds = handler_hints(name, function) if hints is None else hints
        signature = Signature(name, annotations.signature(function).parameters, kinds, may_note, selects)
    if strict and signature.config_error is not None:
        raise signature.config_error
    if hints is None:
        after_autoreload(
            signature,
            lambda it, _: it.adopt(signature_of(name, function, strict=strict, may_note=may_note, selects=selects)),
        )
    return signature


def handler_hints(name: str, function: Callable[..., Any]) -> dict[str, Any]:
    """Return a handler's annotations, with their `msgspec.Meta`. Raise `ConfigError` if one cannot be evaluated."""
    with _refusing(name):
        hints = annotations.hints_of(_annotated(function))
        if hints or annotations.is_function(function) or _has_annotations(function):
            return hints
        parameters = inspect.signature(function, eval_str=True).parameters.values()
        return {each.name: each.annotation for each in parameters if each.annotation is not each.empty}


@contextlib.contextmanager
def _refusing(name: str) -> Iterator[None]:
    try:
        yield
    except (TypeError, NameError, ValueError) as error:  # a ValueError is that of a built-in without a signature
        raise ConfigError(
            f"handler {name} cannot be served: {error}", hint="pass a function with types that MessagePack can hold"
        ) from error


def _annotated(handler: Any) -> Any:
    """Return the callable that has a handler's annotations: itself, a partial's function, or an object's `__call__`."""
    if annotations.is_function(handler) or _has_annotations(handler) or not callable(handler):
        return handler
    if isinstance(handler, functools.partial):
        return _annotated(handler.func)
    return handler if inspect.isclass(handler) else handler.__call__


def _has_annotations(handler: Any) -> bool:
    """Return whether an object has the attribute `__annotations__`, without evaluating it."""
    return getattr(handler, "__annotate__", None) is not None or hasattr(handler, "__annotations__")


def _undecodable_error(name: str, required: Mapping[str, Any]) -> ConfigError | None:
    """Return the error for a handler with a required parameter that cannot be decoded, or None.

    `required` maps the names of the required parameters to their types.
    """
    for parameter, kind in required.items():
        if (foreign := undecodable_class(kind)) is not None:
            return ConfigError(
                f"handler {name} cannot be served: its parameter {parameter!r} needs the class "
                f"{foreign.__qualname__}, which fdn cannot decode",
                hint=f"take `fdn.Node` in a service class's `__init__`; for a payload, {HINT}",
            )
    return None


def _needs_keywords(parameters: Mapping[str, inspect.Parameter], injected: Collection[str | None]) -> bool:
    """Return whether a payload parameter is keyword-only, or follows the context or the stream, which go by keyword."""
    kinds = [parameter.kind for parameter in parameters.values() if parameter.name not in injected]
    for name in injected:
        if name is not None and parameters[name].kind is inspect.Parameter.POSITIONAL_ONLY:
            raise TypeError(f"its parameter {name!r} cannot be given by keyword; remove the / after it")
    # The last parameters, as many as are injected. If one of them is not injected, it follows an injected one.
    behind = list(parameters)[len(parameters) - len(injected) :]
    return inspect.Parameter.KEYWORD_ONLY in kinds or bool(set(behind) - set(injected))


def context_class_of(hint: Any) -> Any:
    """Return `Context` or its short form, if an annotation names one, also in a union. Otherwise return None."""
    classes = (it for it in (hint, *typing.get_args(hint)) if isinstance(it, type))
    return next((it for it in classes if it is Context or hasattr(it, "_from_context")), None)


def event_in(hint: Any) -> tuple[type, Any] | None:
    """Return the event class that an annotation names, also in a union with `Gap`, and the type of its payload."""
    for member in expectation_of(hint).members:
        if isinstance(cls := typing.get_origin(member) or member, type) and hasattr(cls, "_from_event"):
            payload = next(iter(typing.get_args(member)), Any)
            return cls, Any if isinstance(payload, typing.TypeVar) else payload
    return None


@functools.lru_cache(maxsize=1024)
def _read_declared(packed_note: bytes) -> _Declared | None:
    """Return what a body's outermost note says about its arguments, or None."""
    match read_note(packed_note):
        case (NoteKind.ARGUMENTS, note, int(form), *names) if all(type(it) is str for it in names):
            return _Declared(note, form, tuple(names))
    return None


def _keys_in(bare: memoryview) -> list[Any] | None:
    """Return the keys of a map, or None for any other body."""
    return list(_arguments_decoder.decode(bare)) if bare[0] in _MAPS else None


def _accepted(parameter: inspect.Parameter, hints: Mapping[str, Any]) -> Any:
    """Return the type of a parameter's values. `limit: int = None` also takes None."""
    hint = hints.get(parameter.name, Any)
    refuse_field_default(parameter)
    refuse_twins(hint)
    is_implied = parameter.default is None and not {Any, object, msgspec.Raw, type(None)} & expectation_of(hint).classes
    return typing.Optional[hint] if is_implied else hint  # noqa: UP045  # an annotation may lack the operator


def _struct(
    name: str, taken: list[inspect.Parameter], hints: Mapping[str, Any], array_like: bool, is_closed: bool
) -> Any:
    """Return a Struct class with one field for each parameter in `taken`."""
    fields: list[Any] = []
    for parameter in taken:
        hint = decodable(_accepted(parameter, hints))
        if parameter.default is inspect.Parameter.empty or len(taken) == 1:  # a body without it is never decoded
            fields.append((parameter.name, hint))
        else:
            fields.append((parameter.name, hint, parameter.default))
    return msgspec.defstruct(
        f"{name.replace('.', '_')}_arguments",
        fields,
        array_like=array_like,
        kw_only=not array_like,
        forbid_unknown_fields=is_closed,
    )
