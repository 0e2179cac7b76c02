"""Interceptors: one ordered chain around every send and every dispatch.

An interceptor may wait, change a message or refuse it, so it turns the inline path off. An empty chain costs nothing.
Code that only watches belongs in `fdn.messages.observers`.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Self

import msgspec

from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import PLAIN
from fdn.runtime.data.send_options import SendOptions
from fdn.scopes.context import Context
from fdn.values import annotations
from fdn.values.argument_notes import Arguments
from fdn.values.unset_marks import has_json_mark, with_json_mark

__all__ = (
    "Dispatch",
    "FunctionRun",
    "Incoming",
    "Interceptor",
    "Outgoing",
    "RunKind",
    "Send",
    "compose_dispatch",
    "compose_one_way",
    "compose_send",
    "sees_messages",
)


@dataclass(slots=True)
class Outgoing:
    """A call, cast or event about to be sent. An interceptor may change it.

    Attributes:
        target: The called name or the subject.
        is_call: Whether the sender waits for a reply.
        payload: The payload before encoding.
        timeout_s: The caller's timeout in seconds; None for the default.
        is_event: Whether the message is an event.
        is_stream: Whether the call streams its request or reply. `proceed` then returns the opened call; return that
            unchanged.
        options: The key, priority and other send options, or None.
    """

    target: str
    payload: Any
    is_call: bool
    timeout_s: float | None
    is_event: bool = False
    is_stream: bool = False
    options: SendOptions | None = None


@dataclass(slots=True)
class Incoming:
    """A call, cast or event about to be handled. An interceptor may change its arguments.

    Attributes:
        target: The called name or the subject.
        arguments: The decoded arguments of the handler.
        is_call: Whether the sender waits for a reply.
        context: The sender, deadline, trace and headers.
        handler: The function that will run.
        is_event: Whether the message is an event. Interceptors wrap subscription handlers, not iterators.
    """

    target: str
    arguments: tuple[Any, ...]
    is_call: bool
    context: Context
    handler: Callable[..., Any]
    is_event: bool = False


RunKind = Literal["service", "subscription", "timer", "task", "workflow", "step", "actor", "child", "model"]


class FunctionRun(msgspec.Struct, frozen=True, dict=True):
    """One run of a user's function, as `Interceptor.on_run` sees it.

    Attributes:
        kind: `service`, `subscription`, `timer`, `task`, `workflow`, `step`, `actor`, `child` or `model`.
        name: The declared name, such as `cart.add`. For a subscription, its pattern.
        id: A task's or workflow's id, a step's stable key, an actor's key or a child's path. Otherwise empty.
        attempt: The number of a task's or a step's run, from 1. Otherwise 1.
        headers: The headers of the caller, publisher, submitter or spawner.
        trace_id: The trace id as 32 hex digits, or empty.
    """

    kind: RunKind
    name: str
    id: str = ""
    attempt: int = 1
    headers: Mapping[str, str] = {}
    trace_id: str = ""

    # The following values are no fields, so that a hook which logs or encodes its run reveals no payload. They are
    # *notes* in the instance's dict, which the code that runs the function stores with `_note`: `call` (function, args
    # and kwargs), `supplied` (the parameters that fdn supplies), `rule` (the retry rule), and `returned` or `raised`.
    # `bound` caches `arguments`.

    @property
    def arguments(self) -> Mapping[str, Any]:
        """The passed arguments by parameter name, without those that fdn supplies to a task or a step."""
        notes = vars(self)
        if "bound" not in notes and notes.get("call") is not None:
            function, args, kwargs = notes["call"]
            try:
                bound = annotations.signature(function).bind_partial(*args, **kwargs).arguments
            except TypeError, ValueError:  # a built-in function, or a decorator with other parameters
                bound = {"args": args, **kwargs}
            notes["bound"] = {key: it for key, it in bound.items() if key not in notes.get("supplied", ())}
        return dict(notes.get("bound", {}))

    @property
    def result(self) -> Any:
        """The function's return value after the hook's `yield`; otherwise None."""
        return vars(self).get("returned")

    @property
    def is_last_attempt(self) -> bool:
        """Whether a task or a step has no retry left, or has raised a final error. True for other kinds."""
        if (rule := vars(self).get("rule")) is None:
            return True
        raised = vars(self).get("raised")
        return not (rule.has_retries if raised is None else rule.should_retry(raised))

    def __reduce__(self) -> tuple[Any, ...]:
        notes = vars(self) and {**vars(self), "bound": self.arguments, "call": None}  # a worker has its own function
        return type(self), msgspec.structs.astuple(self), notes or None

    def _note(self, **notes: Any) -> Self:
        """Store the values behind the properties.

        An existing value stays, because the outer caller's takes precedence.
        """
        vars(self).update(notes | vars(self))
        return self

    def _copy(self, **fields: Any) -> Self:
        """Return a copy with its notes. All runs of a handler share one original."""
        return msgspec.structs.replace(self, **fields)._note(**vars(self))


Send = Callable[[Outgoing], Awaitable[Any]]
Dispatch = Callable[[Incoming], Awaitable[Any]]


class Interceptor:
    """Middleware around sends and handlers. Override any of `on_send`, `on_dispatch` and `on_run`.

    In the first two, await `proceed` once with the message, changed or not, and return its result. Raise an
    `fdn.Error` to refuse the message.
    """

    async def on_send(self, outgoing: Outgoing, proceed: Send) -> Any:
        """Wrap a send. Return a call's result, None for a cast, or an event's number of receivers.

        For a stream, `proceed` returns the open call.
        """
        return await proceed(outgoing)

    async def on_dispatch(self, incoming: Incoming, proceed: Dispatch) -> Any:
        """Wrap a handler on the serving node, in the handler's task and context.

        `proceed` returns the handler's result, or None for a stream.
        """
        return await proceed(incoming)

    def on_run(self, run: FunctionRun) -> Iterator[None]:
        """Wrap each run of a user's function, where it runs: on the loop, on its thread or in its worker process.

        Write a generator that yields once. The function's exception is raised at the `yield`, and cannot be swallowed.
        A worker process gets a copy of the interceptor. After a timeout or the death of a worker process, the node
        enters the hook once more on its loop, and raises that error at the `yield`.
        """
        yield


def sees_messages(interceptor: Interceptor) -> bool:
    """Return whether an interceptor belongs in the chains. One that only wraps runs leaves the inline path on."""
    overridden = [
        name
        for name in ("on_send", "on_dispatch", "on_run")
        if getattr(getattr(interceptor, name, None), "__func__", None) is not vars(Interceptor)[name]
    ]
    # An interceptor that overrides nothing stays in the chains too.
    return overridden != ["on_run"]


def compose_send(interceptors: Sequence[Interceptor], last: Send) -> Send:
    """Return `last` wrapped in each interceptor's `on_send`, the first interceptor outermost."""

    def marking(out: Outgoing) -> Any:
        return last(dataclasses.replace(out, payload=msgspec.Raw(with_json_mark(encode_inline(out.payload)))))

    def send(out: Outgoing) -> Any:
        if type(given := out.payload) is Arguments:
            around = compose_send(
                interceptors, lambda it: last(dataclasses.replace(it, payload=given.replaced(it.payload)))
            )
            return around(dataclasses.replace(out, payload=given.value))
        # The gateway's payload is encoded already. The interceptors get its value.
        if type(out.payload) is msgspec.Raw and has_json_mark(out.payload):
            return marking_chain(dataclasses.replace(out, payload=PLAIN.decode(out.payload)))
        return chain(out)

    chain: Send = last
    marking_chain: Send = marking
    for interceptor in reversed(interceptors):
        chain = _around_send(interceptor, chain)
        marking_chain = _around_send(interceptor, marking_chain)
    return send if interceptors else last


def compose_one_way(
    interceptors: Sequence[Interceptor], send: Callable[..., Any], send_with: Callable[..., Any]
) -> Send:
    """Put the interceptors before a cast or an event. A message without options leaves through the faster `send`."""

    def last(out: Outgoing) -> Any:
        return send(out.target, out.payload) if out.options is None else send_with(out.target, out.payload, out.options)

    return compose_send(interceptors, last)


def compose_dispatch(interceptors: Sequence[Interceptor], last: Dispatch) -> Dispatch:
    """Return `last` wrapped in each interceptor's `on_dispatch`, the first interceptor outermost."""
    chain = last
    for interceptor in reversed(interceptors):
        chain = _around_dispatch(interceptor, chain)
    return chain


def _around_send(interceptor: Interceptor, proceed: Send) -> Send:
    return lambda outgoing: interceptor.on_send(outgoing, proceed)


def _around_dispatch(interceptor: Interceptor, proceed: Dispatch) -> Dispatch:
    return lambda incoming: interceptor.on_dispatch(incoming, proceed)
