"""Puts an app's interceptors around a client's sends and its subscriptions' handlers.

A client without interceptors never imports this module, so its fast paths have no test for them.
"""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from fdn.events.event_handlers import AnnotatedHandler, Receiver
from fdn.events.queue import Gap
from fdn.messages.interceptors import Dispatch, Incoming, Interceptor, Outgoing, compose_dispatch, compose_send
from fdn.messages.own_buffers import with_own_buffers
from fdn.runtime.data.send_options import SendOptions
from fdn.scopes.context import context_of, get_scope, headers
from fdn.values.argument_notes import payload_of
from fdn.values.durations import to_seconds

__all__ = ("InterceptedHandler", "InterceptedSends", "dispatch_through")

_OPTIONS = ("key", "priority", "latest", "match")


def dispatch_through(interceptors: Sequence[Interceptor]) -> Dispatch:
    """Return the chain of `on_dispatch` that ends in the message's handler."""

    async def invoke(incoming: Incoming) -> Any:
        result = incoming.handler(*incoming.arguments)
        # An interceptor may suspend while it holds the result, and the handler's next call may refill the buffers.
        return with_own_buffers(await result if inspect.isawaitable(result) else result)

    return compose_dispatch(interceptors, invoke)


class InterceptedSends:
    """The sending methods that replace those of one client."""

    def __init__(self, client: Any, interceptors: Sequence[Interceptor]) -> None:
        self._client = client
        self._interceptors = interceptors
        for name in ("call", "call_all", "stream", "cast", "cast_many", "publish"):
            setattr(client, name, getattr(self, name))

    async def call(self, target: str, payload: Any = ..., **options: Any) -> Any:
        """Intercept a call. As on a node, the requests of handles such as `kv` pass by."""
        if options.get("channel", "data") != "data":
            return await self._plain("call", target, payload, **options)
        outgoing = Outgoing(target, payload, True, None, is_stream=options.get("items") is not None)
        return await self._send(functools.partial(self._plain, "call"), outgoing, options)

    async def call_all(self, target: str, payload: Any = ..., **options: Any) -> Any:
        """Intercept the calls of all instances as one call."""
        send = functools.partial(self._plain, "call_all")
        return await self._send(send, Outgoing(target, payload, True, None), options)

    def stream(self, target: str, payload: Any = ..., **options: Any) -> Any:
        """Return a stream whose first read passes the interceptors."""
        stream = self._plain("stream", target, payload, **options)

        async def begin(*arguments: Any, **changed: Any) -> Any:
            stream._start = self._plain("stream", *arguments, **changed)._start
            return await stream._send()

        stream._open = functools.partial(
            self._send, begin, Outgoing(target, payload, True, None, is_stream=True), options
        )
        return stream

    async def cast(self, target: str, payload: Any = ..., **options: Any) -> None:
        """Intercept a cast."""
        await self._send(functools.partial(self._plain, "cast"), Outgoing(target, payload, False, None), options)

    async def cast_many(self, target: str, payloads: Iterable[Any]) -> None:
        """Intercept each cast."""
        for payload in payloads:
            await self.cast(target, payload)

    async def publish(self, subject: str, payload: Any = ..., **options: Any) -> Any:
        """Intercept an event."""
        outgoing = Outgoing(subject, payload, False, None, is_event=True)
        return await self._send(functools.partial(self._plain, "publish"), outgoing, options)

    def _plain(self, method: str, /, *arguments: Any, **options: Any) -> Any:
        return getattr(type(self._client), method)(self._client, *arguments, **options)

    async def _send(self, send: Callable[..., Awaitable[Any]], outgoing: Outgoing, options: dict[str, Any]) -> Any:
        """Pass a message through the chain. Its last step turns the message back into a method's arguments."""
        if outgoing.payload is None or outgoing.payload is ...:
            outgoing.payload = payload_of(outgoing.target, outgoing.payload)
        if outgoing.is_call:
            outgoing.timeout_s = to_seconds("timeout", options.pop("timeout", None))
        if given := {name: value for name in _OPTIONS if (value := options.pop(name, None)) is not None}:
            outgoing.options = SendOptions(**given)

        def last(out: Outgoing) -> Awaitable[Any]:
            changed = {name: it for name in _OPTIONS if (it := getattr(out.options, name, None))}
            if out.is_call:
                changed["timeout"] = out.timeout_s
            return send(out.target, out.payload, **options, **changed)

        # The interceptors see the message's headers in their scope, as on a node.
        with headers(added) if (added := options.pop("headers", None)) else contextlib.nullcontext():
            return await compose_send(self._interceptors, last)(outgoing)


class InterceptedHandler(AnnotatedHandler):
    """The handler of a subscription, behind the interceptors.

    Args:
        bound: The binding of `function`, or None if `function` takes the subscription's own events.
        run: Runs a coroutine function on the loop of a blocking client, and waits for it. None on asyncio.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        bound: AnnotatedHandler | None,
        receiver: Receiver,
        dispatch: Dispatch,
        run: Callable[[Callable[[], Any]], Any] | None,
    ) -> None:
        vars(self).update(vars(bound) if bound else {"_function": function, "_receiver": receiver})
        self._is_bound = bound is not None
        self._dispatch = dispatch
        self._run = run

    def __call__(self, event: Any) -> Any:
        if isinstance(event, Gap):
            return self._function(event)
        fields = {name: getattr(event, name) for name in ("missed", "stream", "sequence") if hasattr(event, name)}
        context = context_of(self._receiver(), get_scope(), event.origin, event.subject, event.attempt, **fields)
        arguments, handler = (event,), self._function
        if self._is_bound:
            signature = self.signature
            arguments = event.payload if signature.event_class is None else (signature.as_annotated(event),)
            if signature.context_name is not None:
                handler = functools.partial(handler, **{signature.context_name: context})
        incoming = Incoming(event.subject, arguments, is_call=False, context=context, handler=handler, is_event=True)
        if self._run is None:
            return self._intercept(incoming)
        incoming.handler = functools.partial(asyncio.to_thread, handler)
        return self._run(functools.partial(self._intercept, incoming))

    async def _intercept(self, incoming: Incoming) -> Any:
        return await self._dispatch(incoming)
