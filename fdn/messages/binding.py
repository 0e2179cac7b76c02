"""The binder: from the body of a message to the arguments of its handler, on nodes and on clients."""

import contextlib
import functools
import inspect
import typing
from collections.abc import AsyncIterable, AsyncIterator, Callable, Collection, Iterator, Mapping
from typing import Any

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.payloads import DECODE_ERRORS, decode, decoder_of
from fdn.messages.post_decode import with_validators
from fdn.messages.pydantic_models import decodable
from fdn.scopes.context import Context
from fdn.scopes.scope_blocks import warn_in_process
from fdn.transports.parcel import Body, Parcel
from fdn.values import annotations
from fdn.values.imported_modules import after_autoreload
from fdn.warnings.kinds import Warn

__all__ = ("Signature", "handler_hints", "signature_of")

# splits a body into its arguments, still encoded
_arguments_decoder = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw] | list[msgspec.Raw])
_NIL = 0xC0  # MessagePack's nil
_STREAMS = (AsyncIterator, AsyncIterable)


class Signature:
    """The mapping from a message's body to a handler's arguments.

    With one parameter, the body is its value. With none, the body is nil. With several, the body is a map by name, or
    an array by position. A parameter annotated `fdn.Context` does not count. Nor does one annotated `AsyncIterator[T]`,
    which gets the request stream.

    `checks` is that of `decoder_of`, and `warn` gets the findings of validators.

    Attributes:
        context_name: The parameter that gets the `Context`, or None.
        stream_name: The parameter that gets the request stream, or None.
        stream_decoder: The decoder for the items of the request stream.
        names: The names of the parameters that the body provides.
        single: The decoder if the body is the one required argument, else None. The hot path calls it directly.
        config_error: The error to raise if no payload can ever match the parameters, or None.
    """

    def __init__(
        self,
        name: str,
        parameters: Mapping[str, inspect.Parameter],
        hints: Mapping[str, Any],
        checks: bool = True,
        warn: Warn = warn_in_process,
    ) -> None:
        def decoder(kind: Any) -> "msgspec.msgpack.Decoder[Any]":
            return with_validators(decoder_of(kind, checks=checks), warn, f"handler {name}")

        self.decoder_of = decoder
        wanted = (p for p in parameters if hints.get(p) is Context or Context in typing.get_args(hints.get(p)))
        self.context_name = next(wanted, None)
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
        # Whether the only parameter has a default, which a nil body then selects.
        self._optional = len(taken) == 1 and taken[0].default is not inspect.Parameter.empty
        # With several parameters, `_by_name` decodes a map and `_by_position` an array. With one, only `_value` is set.
        self._by_name: msgspec.msgpack.Decoder[Any] | None = None
        self._by_position: msgspec.msgpack.Decoder[Any] | None = None
        self._value: msgspec.msgpack.Decoder[Any] | None = None
        self._exact: tuple[msgspec.msgpack.Decoder[Any], ...] = ()  # by name and by position; see `report_unknown`
        if len(taken) == 1:
            self._value = decoder(hints.get(taken[0].name, Any))
        elif taken:
            self._by_name = decoder(_struct(name, taken, hints, array_like=False))
            self._by_position = decoder(_struct(name, taken, hints, array_like=True))
        self.single = None if self._optional else self._value
        required = {each.name: hints.get(each.name, Any) for each in taken if each.default is each.empty}
        # The request stream's item type is checked too. Without a stream it is `Any`, under an empty name.
        self.config_error = _undecodable_error(name, required | {self.stream_name or "": item})

    def arguments(self, body: Body) -> tuple[Any, ...]:
        """Decode a body into the positional arguments for one call.

        Raises:
            BadRequest: The body does not match the parameters.
        """
        view = memoryview(body if type(body) is not Parcel else body.body)
        is_nil = len(view) == 1 and view[0] == _NIL
        if self._value is not None:
            return () if self._optional and is_nil else (decode(body, self._value),)
        if self._by_name is None or self._by_position is None:
            if not is_nil:
                raise BadRequest(f"{self._name} takes no payload", hint="call it without one")
            return ()
        # MessagePack's fixarray, array 16 and array 32
        is_array = 0x90 <= view[0] <= 0x9F or view[0] in (0xDC, 0xDD)
        lenient = self._by_position if is_array else self._by_name
        try:
            # index 0 decodes by name, and index 1 by position
            values = decode(body, self._exact[is_array] if self._exact else lenient)
        except BadRequest:
            if not self._exact or not (unknown := self._unknown_in(view)):
                raise
            values = decode(body, lenient)
            self._on_unknown(f"the handler takes {', '.join(self.names)}, and ignores {unknown}")
        return tuple([getattr(values, name) for name in self.names])

    def report_unknown(self, on_unknown: Callable[[str], None]) -> None:
        """Make `arguments` report unknown arguments to `on_unknown`, which may raise.

        A body without unknown arguments is still decoded only once, by a decoder that forbids them.
        """
        self._on_unknown = on_unknown
        if self._by_name is not None and self._by_position is not None:
            self._exact = tuple(self.decoder_of(_closed(it.type)) for it in (self._by_name, self._by_position))

    def _unknown_in(self, encoded: memoryview) -> str:
        """Name the arguments that have no parameter, without their values. Return an empty text if there is none."""
        try:
            given = _arguments_decoder.decode(encoded)
        except DECODE_ERRORS:
            return ""
        if isinstance(given, list):
            return f"{len(given) - len(self.names)} further argument(s)" if len(given) > len(self.names) else ""
        return ", ".join(repr(name) for name in given if name not in self.names)

    def adapt(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return `function`, wrapped if necessary to take the arguments by position and the context by keyword."""
        if not self._by_keyword:
            return function
        first = self._positional_only
        return lambda *values, **context: function(
            *values[:first], **dict(zip(self.names[first:], values[first:], strict=False)), **context
        )

    def adopt(self, other: "Signature") -> None:
        """Take the parameters of the reloaded handler."""
        if self._exact:
            other.report_unknown(self._on_unknown)
        vars(self).update(vars(other))


def signature_of(
    name: str,
    function: Callable[..., Any],
    *,
    strict: bool = True,
    checks: bool = True,
    warn: Warn = warn_in_process,
    hints: Mapping[str, Any] | None = None,
) -> Signature:
    """Read a handler's parameters and annotations (a bound method's `self` is not among them).

    Without `strict`, the caller decides what follows from `Signature.config_error`.
    `hints` replaces the handler's annotations. The caller must then follow `%autoreload` itself.

    Raises:
        ConfigError: It takes `*args` or `**kwargs`, or an annotation names a type that cannot be decoded.
    """
    with _refusing(name):
        kinds = handler_hints(name, function) if hints is None else hints
        signature = Signature(name, annotations.signature(function).parameters, kinds, checks, warn)
    if strict and signature.config_error is not None:
        raise signature.config_error
    if hints is None:
        after_autoreload(
            signature, lambda it, _: it.adopt(signature_of(name, function, strict=strict, checks=checks, warn=warn))
        )
    return signature


def handler_hints(name: str, function: Callable[..., Any]) -> dict[str, Any]:
    """Return a handler's annotations, with their `msgspec.Meta`. Raise `ConfigError` if one cannot be evaluated."""
    with _refusing(name):
        hints = annotations.hints_of(_annotated(function))
        if hints or annotations.is_function(function) or hasattr(function, "__annotations__"):
            return hints
        parameters = inspect.signature(function, eval_str=True).parameters.values()  # Python 3.14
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
    if hasattr(handler, "__annotations__") or annotations.is_function(handler) or not callable(handler):
        return handler
    if isinstance(handler, functools.partial):
        return _annotated(handler.func)
    return handler if inspect.isclass(handler) else handler.__call__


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


def _closed(struct: Any) -> Any:
    """Return a subclass of a Struct that forbids unknown fields."""
    return msgspec.defstruct(struct.__name__, (), bases=(struct,), forbid_unknown_fields=True)


def _struct(name: str, taken: list[inspect.Parameter], hints: Mapping[str, Any], array_like: bool) -> Any:
    """Return a Struct class with one field for each parameter in `taken`."""
    fields: list[Any] = []
    for parameter in taken:
        hint = decodable(hints.get(parameter.name, Any))
        if parameter.default is inspect.Parameter.empty:
            fields.append((parameter.name, hint))
        else:
            fields.append((parameter.name, hint, parameter.default))
    return msgspec.defstruct(
        f"{name.replace('.', '_')}_arguments", fields, array_like=array_like, kw_only=not array_like
    )
