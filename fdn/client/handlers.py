"""Binds the payload of a call to the parameters of a client's handler.

The client imports this module on first use, because `inspect` and `typing` import slowly.
"""

import collections.abc
import inspect
import typing
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Any, NamedTuple

from fdn.client.plain_types import checker_for, classes_of, is_plain
from fdn.client.serving import ClientJob
from fdn.errors import BadRequest, ConfigError
from fdn.metrics.error_share import blame_caller
from fdn.values import annotations
from fdn.values.imported_modules import after_autoreload
from fdn.warnings.log import WarningLog
from fdn.warnings.messages import WRONG_PLAIN_TYPE

__all__ = ("ClientContext", "Handler", "RequestReader")

_STREAMS = (
    collections.abc.AsyncIterator,
    collections.abc.AsyncIterable,
    collections.abc.Iterator,
    collections.abc.Iterable,
)
_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


class ClientContext(NamedTuple):
    """The context of a call to a client's handler. Annotate a parameter with this class to receive it.

    Attributes:
        target: The name that was called.
        caller: The id of the calling node or client.
        headers: The sender's headers.
        deadline_at: The caller's deadline in `time.monotonic` seconds, or 0.0.
    """

    target: str
    caller: str
    headers: Mapping[str, str]
    deadline_at: float


class RequestReader:
    """The request stream of an asyncio handler. Unlike an async generator, it outlives a cancelled or failed read."""

    def __init__(self, read: Callable[[], Awaitable[Any]]) -> None:
        self._read = read
        self._is_closed = False

    def __aiter__(self) -> "RequestReader":
        return self

    async def __anext__(self) -> Any:
        if self._is_closed:
            raise StopAsyncIteration
        return await self._read()

    async def aclose(self) -> None:
        """End the iteration, for `contextlib.aclosing`."""
        self._is_closed = True


class Handler:
    """A function that a client serves, with the result of inspecting its signature.

    The payload binds by the number of parameters:

    - Without a parameter, the payload must be nil.
    - A single parameter receives the whole payload.
    - Several parameters receive a map by name, or a list by position.

    Two kinds of parameter do not count. One annotated `ClientContext` receives the context. One annotated `Iterator[T]`
    or `AsyncIterator[T]` receives the caller's request stream.

    A parameter whose annotation is not plain, such as a Struct, a pydantic model or a UUID, is decoded as on a node. A
    plain value of the wrong type is reported to `warnings`.

    Attributes:
        function: The user's function, which takes each parameter by keyword.
        takes_items: Whether the function takes a request stream.
        is_async: Whether the function is an `async def`, with or without `yield`.
        wraps_async: Whether the function is a decorator's wrapper around an `async def`, and so may return a coroutine.
        is_generator: Whether the function's reply is a stream.
        wraps_generator: Whether the function is a decorator's wrapper around a generator, and so may return one.
        may_suspend: Whether the function's result may be a coroutine or an async generator.

    Raises:
        ConfigError: The function takes `*args`, `**kwargs` or two streams, or an annotation cannot be resolved.
    """

    def __init__(self, name: str, function: Callable[..., Any], warnings: WarningLog | None = None) -> None:
        try:
            parameters = annotations.signature(function).parameters
            hints = annotations.hints_of(_annotated(function), include_extras=False)
        except (TypeError, ValueError, NameError) as error:
            raise ConfigError(f"handler {name} cannot be served: {error}", hint="serve a function") from error
        streams = [each for each in parameters if _is_stream(hints.get(each))]
        contexts = [each for each in parameters if hints.get(each) is ClientContext]
        taken = [each for key, each in parameters.items() if key not in streams and key not in contexts]
        if len(streams) > 1 or any(each.kind in _VARIADIC for each in taken):
            raise ConfigError(
                f"handler {name}{annotations.signature(function)} cannot be served",
                hint="expected named parameters, and one stream at most",
            )
        self.function = _taking_keywords(function, parameters.values())
        self.takes_items = bool(streams)
        called = _annotated(function)
        self.is_generator = inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called)
        self.is_async = inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called)
        inner = inspect.unwrap(called)
        self.wraps_async = inspect.iscoroutinefunction(inner)
        self.wraps_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
        self.may_suspend = self.is_async or self.wraps_async or inspect.isasyncgenfunction(inner)
        self._name = name
        self._stream = streams[0] if streams else None
        self._contexts = contexts
        self._names = [each.name for each in taken]
        # the fast path: a handler with exactly one parameter
        self._sole_parameter = self._names[0] if len(parameters) == len(taken) == 1 else ""
        self._required = [each.name for each in taken if each.default is inspect.Parameter.empty]
        self._converters: dict[str, Callable[[Any], Any]] = {}
        full_hints = annotations.hints_of(called)  # these hints keep their `Annotated` constraints
        kinds = {each: full_hints.get(each, Any) for each in self._names}
        # For a stream, the type to convert to is that of its items.
        kinds |= {each: next(iter(typing.get_args(hints[each])), Any) for each in streams}
        if typed := {each: kind for each, kind in kinds.items() if not is_plain(kind)}:
            from fdn.client.typed import converters_for

            warn = warnings.warn_or_refuse if warnings else None
            self._converters = converters_for(name, typed, [*self._required, *streams], warn)
        for each, kind in kinds.items():
            # A plain type is only checked. `object` among its classes means that every value fits.
            if warnings is not None and each not in typed and object not in classes_of(kind):
                self._converters[each] = _checking(name, parameters[each], kind, warnings)
        after_autoreload(self, lambda it, _: vars(it).update(vars(Handler(name, function, warnings))))

    def call(self, job: ClientJob, items: Any) -> Any:
        """Call the function for a job, and return its result: a value, a coroutine or a generator.

        The function's own exceptions propagate.

        Raises:
            BadRequest: The payload does not match the parameters.
        """
        if self._sole_parameter and job.payload is not None:
            convert = self._converters.get(self._sole_parameter)
            return self.function(**{self._sole_parameter: job.payload if convert is None else convert(job.payload)})
        arguments = self._arguments(job.payload)
        for name, convert in self._converters.items():
            if name in arguments:
                arguments[name] = convert(arguments[name])
            elif name == self._stream:
                items = _converted(items, convert)
        if self._stream is not None:
            arguments[self._stream] = items
        for each in self._contexts:
            arguments[each] = ClientContext(job.service.name, job.caller, job.headers, job.deadline_at)
        return self.function(**arguments)

    def _arguments(self, payload: Any) -> dict[str, Any]:
        match self._names, payload:
            case [], None:
                return {}
            case [], _:
                raise BadRequest(f"{self._name} takes no payload", hint="call it without one")
            case [name], _:
                # Without a payload, a parameter that has a default keeps it.
                return {} if payload is None and not self._required else {name: payload}
            case names, list() if len(payload) <= len(names):
                found = dict(zip(names, payload, strict=False))
            case names, dict() if payload.keys() <= set(names):
                found = dict(payload)
            case _:
                raise self._arguments_error()
        if not found.keys() >= set(self._required):
            raise self._arguments_error()
        return found

    def _arguments_error(self) -> BadRequest:
        return BadRequest(f"{self._name} takes {', '.join(self._names)}", hint="send a map by name, or a list in order")


def _converted(items: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a request stream whose items are converted as the handler reads them."""

    def read(item: Any) -> Any:
        try:
            return convert(item)
        except BadRequest as error:
            blame_caller(error)
            raise

    async def read_next() -> Any:
        return read(await anext(items))

    return RequestReader(read_next) if isinstance(items, AsyncIterator) else map(read, items)


def _checking(name: str, parameter: inspect.Parameter, kind: Any, warnings: WarningLog) -> Callable[[Any], Any]:
    """Return a converter that changes no value, and reports a value of another type than `kind`."""
    classes, fit = classes_of(kind), checker_for(kind)

    def check(value: Any) -> Any:
        # `fit` takes a sequence of values, and returns whether they fit `kind`.
        if not isinstance(value, classes) and value is not parameter.default and not fit((value,)):
            detail = f"the received {type(value).__name__} does not fit {inspect.formatannotation(kind)}"
            warnings.warn_or_refuse(WRONG_PLAIN_TYPE, f"parameter {parameter.name} of handler {name}", detail)
        return value

    return check


def _annotated(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the callable that carries the annotations: the function itself, or an object's `__call__`."""
    is_direct = inspect.isroutine(function) or inspect.isclass(function)
    return function if is_direct else getattr(function, "__call__", function)  # noqa: B004


def _is_stream(hint: Any) -> bool:
    return hint in _STREAMS or typing.get_origin(hint) in _STREAMS


def _taking_keywords(function: Callable[..., Any], parameters: Iterable[inspect.Parameter]) -> Callable[..., Any]:
    """Return `function`, wrapped if necessary to take its positional-only parameters by keyword."""
    positional = [each for each in parameters if each.kind is each.POSITIONAL_ONLY]
    if not positional:
        return function
    return lambda **named: function(*[named.pop(each.name, each.default) for each in positional], **named)
