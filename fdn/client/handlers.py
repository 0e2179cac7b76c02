"""A function that a client serves. The node's binder gives it its arguments.

The client imports this module on first use, because the binder needs msgspec.
"""

import functools
import inspect
import typing
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import Any, NamedTuple

from fdn.client.codec import Meta
from fdn.client.serving import ClientJob
from fdn.client.typed import decode_with, node_body
from fdn.errors import BadRequest
from fdn.events.event_handlers import Receiver
from fdn.messages.binding import handler_hints, signature_of
from fdn.messages.delivery_receipt import attempt_of
from fdn.messages.interceptors import Dispatch, Incoming
from fdn.metrics.error_share import blame_caller
from fdn.scopes.context import Context, context_of, get_scope, watch_cancellation
from fdn.scopes.scope_blocks import note_stream_decorators
from fdn.values.imported_modules import after_autoreload
from fdn.values.type_notes import always_note

__all__ = ("ClientContext", "Handler", "RequestReader")


class ClientContext(NamedTuple):
    """A short form of `fdn.Context` for a handler. Annotate a parameter with this class to receive it.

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

    @classmethod
    def _from_context(cls, context: Context) -> "ClientContext":
        """Convert the context of a node's handler. The binder knows this class by this method."""
        return cls(context.target, context.caller, context.headers, context.deadline_at)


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

    It takes its arguments as on a node. It may also take its request stream as an `Iterator[T]`.

    Args:
        wrap: Returns the function that runs in place of `function`, with the same signature.

    Attributes:
        dispatch: The chain of interceptors, or None.
        config_error: The error of an annotation that cannot be decoded, or None.
        takes_items: Whether the function takes a request stream.
        is_async: Whether the function is an `async def`, with or without `yield`.
        wraps_async: Whether the function is a decorator's wrapper around an `async def`, and so may return a coroutine.
        is_generator: Whether the function's reply is a stream.
        wraps_generator: Whether the function is a decorator's wrapper around a generator, and so may return one.
        may_suspend: Whether the function's result may be a coroutine or an async generator.
        needs_task: Whether the asyncio client cannot run the function inline.

    Raises:
        ConfigError: The function takes `*args`, `**kwargs` or two streams.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        receiver: Receiver = lambda: ("", ""),
        may_note: Callable[[], bool] = always_note,
        wrap: Callable[[Any], Any] = lambda function: function,
        dispatch: Dispatch | None = None,
    ) -> None:
        hints = {key: _node_hint(it) for key, it in handler_hints(name, function).items()}
        self._signature = signature = signature_of(name, function, strict=False, hints=hints, may_note=may_note)
        self.config_error = signature.config_error
        note_stream_decorators(function)
        self._function = signature.adapt(wrapped := wrap(function))
        self._receiver = receiver
        self.dispatch = dispatch
        self.takes_items = signature.stream_name is not None
        called = _annotated(wrapped)
        self.is_generator = inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called)
        self.is_async = inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called)
        inner = inspect.unwrap(called.func if isinstance(called, functools.partial) else called)
        self.wraps_async = inspect.iscoroutinefunction(inner)
        self.wraps_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
        self.may_suspend = self.is_async or self.wraps_async or inspect.isasyncgenfunction(inner)
        is_stream = self.is_generator or self.wraps_generator
        self.needs_task = dispatch is not None or self.is_async or self.wraps_async or is_stream
        after_autoreload(
            self, lambda it, _: vars(it).update(vars(Handler(name, function, receiver, may_note, wrap, dispatch)))
        )

    def call(self, job: ClientJob, items: Any, send: Callable[[Any], Awaitable[Any]] | None = None) -> Any:
        """Call the function for a job, and return its result: a value, a coroutine or a generator.

        The function's own exceptions propagate. With interceptors, the result is the coroutine of their chain.

        Args:
            send: Gets the function's result inside the chain, so that the interceptors enclose a whole stream.

        Raises:
            BadRequest: The payload does not match the parameters.
        """
        signature = self._signature
        try:
            arguments = signature.arguments(node_body(job.body))
        except BadRequest:
            job.service.dropped += not job.number  # counts only casts
            raise
        injected: dict[str, Any] = {}
        if signature.stream_name is not None:
            injected[signature.stream_name] = _decoded(items, signature.stream_decoder)
        if signature.context_name is None and self.dispatch is None:
            return self._function(*arguments, **injected)
        key, attempt = job.meta.get(Meta.PARTITION_KEY), attempt_of(job.meta)
        context = context_of(self._receiver(), get_scope(), job.caller, job.target, attempt, key)
        if signature.context_name is not None:
            injected[signature.context_name] = context
            watch_cancellation(context, lambda: job.is_cancelled)
        if self.dispatch is None:
            return self._function(*arguments, **injected)

        def run(*values: Any) -> Any:
            result = self._function(*values, **injected)
            return result if send is None else send(result)

        is_call = bool(job.number) and Meta.DELIVERY not in job.meta  # an at-least-once cast arrives as a CALL
        return self.dispatch(Incoming(job.target, arguments, is_call, context, run))


def _node_hint(hint: Any) -> Any:
    """Return the annotation that a node's handler has in place of a blocking stream's."""
    if (typing.get_origin(hint) or hint) is Iterator:
        return AsyncIterator[next(iter(typing.get_args(hint)), Any)]  # type: ignore[misc]
    return hint


def _decoded(items: Any, decoder: Any) -> Any:
    """Return a request stream whose items are decoded as the handler reads them."""

    def read(item: Any) -> Any:
        try:
            return decode_with(decoder, item)
        except BadRequest as error:
            blame_caller(error)
            raise

    async def read_next() -> Any:
        return read(await anext(items))

    return RequestReader(read_next) if isinstance(items, AsyncIterator) else map(read, items)


def _annotated(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the callable that carries the annotations: the function itself, or an object's `__call__`."""
    is_direct = inspect.isroutine(function) or isinstance(function, type | functools.partial)
    return function if is_direct else getattr(function, "__call__", function)  # noqa: B004
