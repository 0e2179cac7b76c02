"""To one node that offers it: `call`, `cast`, `stream`, and a service as an object."""

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from threading import get_ident
from typing import Any, overload

import msgspec

from fdn.assembly import Assembly
from fdn.calls.proxy import make_proxy
from fdn.calls.retry import Retry
from fdn.calls.stream_calls import Items, OpenCall
from fdn.calls.streams import Stream
from fdn.context import deadline
from fdn.durations import Duration, to_seconds
from fdn.errors import BadRequest
from fdn.events.delivery.classes import DeliveryClass, Promise, promise
from fdn.messages.interceptors import Outgoing, compose_send
from fdn.messages.observers import observed, observed_eagerly
from fdn.messages.payloads import PLAIN, decode, decoder_for
from fdn.runtime.send_options import NO_OPTIONS, Key, SendOptions
from fdn.services.registry.matching import match_of
from fdn.settings.policy import Policy
from fdn.verbs.options import T, WhenFull, check_timeout, send_options, with_headers

__all__ = ("RequestVerbs",)


_Call = Callable[
    [str, Any, float | None, "msgspec.msgpack.Decoder[Any]", Retry | None, SendOptions | None], Coroutine[Any, Any, Any]
]  # target, payload, timeout, decoder of the result, tries, options


class RequestVerbs(Assembly):
    """A node as far as it asks others for something."""

    __slots__ = ()
    _call: _Call
    _last_call: _Call  # behind the interceptors
    _cast: Callable[[str, Any], Awaitable[None]]
    _cast_with: Callable[[str, Any, SendOptions], Awaitable[None]]

    @overload
    def cast(self, target: str, payload: Any = None) -> Awaitable[None]: ...

    @overload
    def cast(
        self,
        target: str,
        payload: Any = None,
        *,
        delivery: DeliveryClass | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Awaitable[None]: ...

    def cast(self, target: str, payload: Any = None, **options: Any) -> Awaitable[None]:
        """Await it to send without waiting for an answer. See `fdn.calls.caller.Caller.cast`.

        At most once, unless `delivery` says more. Casts from one task to one node arrive in order, as long as there is
        one lane (`data.parallelism`), nobody gives a priority and none is so large that it goes in pieces
        (`data.chunk_bytes`); those of one key and one priority always do. It waits while the receiver grants no credit.

        Args:
            target: As for `call`.
            payload: As for `call`.
            delivery: As for `publish`: with `at_least_once` one of the nodes that offer `target` gets it, and another
                one when that dies or leaves before it has handled it.
            confirm: As for `publish`.
            key: Messages of one key go to the same node, as long as the nodes that offer `target` stay the same, and
                arrive there in the order of sending.
            priority: -4 to 4. Higher leaves the queue to the node first; lower ones are not starved.
            latest: Takes the place of the cast of this name to the same target and node that has not left yet: for
                values of which only the newest counts.
            when_full: `wait` for room in the queue to the node, or `refuse`; None takes `data.when_full`, or with
                `delivery` what `delivery.when_full` says.
            match: As for `call`; not with `delivery`.

        Raises:
            NotFound: Nobody offers `target`.
            Unreachable: Nobody that offers it can be reached.
            BadRequest: The payload cannot be sent.
            Overloaded: There is no room, and it should not wait.
        """
        if get_ident() != self._thread:
            raise self._out_of_place()
        if options:  # not parameters of their own, whose defaults would cost every message as much as its envelope
            if headers := options.pop("headers", None):
                return with_headers(headers, self._cast_as, target, payload, **options)
            return self._cast_as(target, payload, **options)
        return self._cast(target, payload)

    def call(
        self,
        target: str,
        payload: Any = None,
        *,
        returns: type[T] | None = None,
        timeout: Duration | None = None,
        retry: Retry | int | None = None,
        items: Items | None = None,
        key: Key | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        policy: Policy | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Coroutine[Any, Any, T]:
        """Call `service.method`, or a plain function by its service's name, on one of the nodes that offer it.

        Nodes take turns. `@node` behind the target picks one by name or id.

        Args:
            target: `math.add`, `math.add@n2`.
            payload: The argument; a map or list for a handler that takes several.
            returns: The type of the result; None gives plain values.
            timeout: Seconds for everything; None takes `calls.timeout_s`. A tighter `fdn.deadline` wins.
            retry: Further tries elsewhere after errors that may pass; the call may then run more than once. With a
                policy they take the place of its `retries`, and keep to its budget.
            items: A request stream: any iterable or async iterable, taken as fast as the handler reads, and closed in
                the end if it is a generator. A plain iterable that blocks holds up the loop. If it raises, so does this
                call, and the handler is cancelled. Such a call is made once, whatever `retry` says.
            key: As for `cast`; the first try only, if there are several.
            priority: As for `cast`.
            when_full: As for `cast`.
            match: Only instances of which this is true are asked: `gpu & version>=1.2 & zone=eu`. See `Registry.find`.
            policy: How the service is treated, in place of what the settings say of it. Not for a request stream.

        Raises:
            DeadlineExceeded: No answer in time; the work is cancelled over there.
            RemoteError: The handler raised; the remote traceback is shown as a note.
            NotFound: Nobody offers `target`.
            Unreachable: Nobody that offers it can be reached, or the node was lost meanwhile.
            Overloaded: Too much is waiting, there or here.
            BadRequest: The payload or the result does not fit its type.
        """
        if get_ident() != self._thread:
            raise self._out_of_place()
        if timeout is not None:
            timeout = check_timeout(timeout)
        decoder = PLAIN if returns is None else decoder_for(returns)  # type: ignore[arg-type]
        tries = Retry(retry) if isinstance(retry, int) else retry
        options = self._no_options
        if key is not None or priority is not None or when_full is not None or match is not None:
            options = send_options(key, priority, None, when_full, self.settings.data.when_full, match)
        if headers:
            if items is not None:
                return with_headers(headers, self._call_with_items, target, payload, decoder, timeout, items, options)
            return with_headers(headers, self._send_call, target, payload, timeout, decoder, tries, options, policy)
        if items is not None:
            return self._call_with_items(target, payload, decoder, timeout, items, options)
        if policy is not None:
            return self._send_call(target, payload, timeout, decoder, tries, options, policy)
        return self._call(target, payload, timeout, decoder, tries, options)  # not awaited here: one coroutine less

    def stream(
        self,
        target: str,
        payload: Any = None,
        *,
        items: Items | None = None,
        returns: type[T] | None = None,
        timeout: Duration | None = None,
        key: Key | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Stream[T]:
        """Iterate over the streamed reply of a handler that is an async generator; see `Stream`.

        ```python
        async for n in node.stream("math.countdown", 3, returns=int): ...
        ```

        Nothing is sent before it is first read. A handler with one answer is a stream of one.

        Args:
            target: As for `call`.
            payload: As for `call`.
            items: A request stream as for `call`, sent while the reply is read.
            returns: The type of the items; None gives plain values.
            timeout: The longest silence, in seconds, before the first item and between two; None takes
                `calls.timeout_s`. `fdn.deadline` bounds the whole.
            key: As for `cast`. The items of both directions go the same way.
            priority: As for `cast`, of the call itself.
            when_full: As for `cast`, of the call itself.
            match: As for `call`.

        Raises (when it is read):
            As `call`; and `DeadlineExceeded` when nothing came for that long.
        """
        timeout = check_timeout(timeout)
        self._check_running()
        decoder = PLAIN if returns is None else decoder_for(returns)  # type: ignore[arg-type]
        timeout_s = self.settings.calls.timeout_s if timeout is None else timeout
        options = self._no_options
        if key is not None or priority is not None or when_full is not None or match is not None:
            options = send_options(key, priority, None, when_full, self.settings.data.when_full, match)
        opener = functools.partial(self._open_call, target, payload, items, timeout_s, options)
        if headers:
            opener = functools.partial(with_headers, headers, opener)
        return Stream(target, opener, decoder, timeout_s, self._loop)

    def proxy(
        self,
        protocol: Callable[..., T],
        name: str,
        *,
        retry: Retry | int | None = None,
        timeout: Duration | None = None,
        balance: str | None = None,
        policy: Policy | None = None,
        match: str | None = None,
    ) -> T:
        """A service as an object: what `protocol` declares is called at `name`, and typed as it says there.

        ```python
        class Math(Protocol):
            async def add(self, a: int, b: int) -> int: ...
            def countdown(self, n: int) -> AsyncIterator[int]: ...


        math = node.proxy(Math, "math")
        assert await math.add(2, 3) == 5
        async for n in math.countdown(3): ...
        ```

        A method that returns an `AsyncIterator` is a `stream`, and one that takes an `AsyncIterator` sends a request
        stream. A Protocol with `__call__` is for a service that is a function. Nothing is sent before a call.

        Args:
            protocol: A Protocol, or any class with annotated methods.
            name: The service; `math@n2` asks that node only.
            retry: As for `call`.
            timeout: As for `call` and `stream`.
            balance: Who is asked next, as in `Policy`, where that is all that is to be different.
            policy: As for `call`.
            match: As for `call`.

        Raises:
            BadRequest: The match cannot be read.
            ConfigError: The protocol has something that cannot be called from afar, or the balance is none.
        """
        return self._proxy(self, protocol, name, retry, timeout, balance, policy, match)

    def _proxy(
        self,
        verbs: Any,
        protocol: Callable[..., T],
        name: str,
        retry: Retry | int | None = None,
        timeout: Duration | None = None,
        balance: str | None = None,
        policy: Policy | None = None,
        match: str | None = None,
    ) -> T:
        blocking = verbs is not self
        if match is not None:
            match_of(match)
        if balance is not None:
            held = policy or self.settings.services.get(name.partition("@")[0]) or self.settings.services.get("*")
            policy = dataclasses.replace(held or Policy(), balance=balance)
        # Not `type[T]`: to mypy a Protocol is no concrete class, and it would refuse to hand one over.
        proxy: T = make_proxy(verbs, protocol, name, retry, to_seconds("timeout", timeout), policy, match, blocking)  # type: ignore[arg-type]
        return proxy

    # -- how they leave

    def _open_requests(self) -> None:
        """Bind each verb to the shortest way that the settings and interceptors leave it."""
        cast = observed_eagerly(self._observer, "cast.out", self._caller.cast)
        cast_with = observed(self._observer, "cast.out", self._caller.cast_with)
        self._cast_kept = observed(self._observer, "cast.out", self._recorder.timed("cast.out", self._courier.cast))
        self._last_call = self._resilience.call if self.settings.services else self._caller.call
        self._call, self._cast, self._cast_with = self._last_call, cast, cast_with
        if self.settings.data.parallelism > 1:
            self._cast = lambda target, payload: cast_with(target, payload, NO_OPTIONS)
        if self._interceptors:
            self._send = compose_send(
                self._interceptors,
                lambda out: (
                    cast_with(out.target, out.payload, out.options)
                    if out.options is not None
                    else cast(out.target, out.payload)
                ),
            )
            self._cast = self._cast_with = self._send_cast
            self._call = self._send_call

    def _shut_requests(self) -> None:
        self._cast = self._cast_with = self._refuse_cast
        self._call = self._refuse_call

    def _cast_as(
        self,
        target: str,
        payload: Any,
        *,
        delivery: DeliveryClass | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
    ) -> Awaitable[None]:
        if delivery is not None or confirm:
            if match is not None:
                raise BadRequest(f"match={match!r} with delivery", hint="leave out one of the two")
            options = send_options(key, priority, latest, when_full, self.settings.delivery.when_full)
            asked = promise(delivery, None, confirm, options)
            if asked is not None:
                return self._cast_surely(target, payload, asked)
        if key is None and priority is None and latest is None and when_full is None and match is None:
            return self._cast(target, payload)
        options = send_options(key, priority, latest, when_full, self.settings.data.when_full, match)
        return self._cast_with(target, payload, options)

    async def _cast_surely(self, target: str, payload: Any, asked: Promise) -> None:
        self._check_running()
        if not self._interceptors:
            await self._cast_kept(target, payload, asked)
            return
        send = compose_send(self._interceptors, lambda out: self._cast_kept(out.target, out.payload, asked))
        await send(Outgoing(target, payload, is_call=False, timeout_s=None))

    async def _send_cast(self, target: str, payload: Any, options: SendOptions | None = None) -> None:
        await self._send(Outgoing(target, payload, False, None, options=options or self._no_options))

    async def _send_call(
        self,
        target: str,
        payload: Any,
        timeout: float | None,
        decoder: "msgspec.msgpack.Decoder[Any]",
        tries: Retry | None,
        options: SendOptions | None,
        policy: Policy | None = None,
    ) -> Any:
        self._check_running()
        call: Callable[..., Awaitable[Any]] = self._last_call
        if policy is not None:
            call = functools.partial(self._resilience.call, policy=policy)
        return await compose_send(
            self._interceptors,
            lambda out: call(out.target, out.payload, out.timeout_s, decoder, tries, out.options),
        )(Outgoing(target, payload, is_call=True, timeout_s=timeout, options=options))

    async def _open_call(
        self, target: str, payload: Any, items: Items | None, timeout_s: float, options: SendOptions | None
    ) -> OpenCall:
        self._check_running()
        if not self._interceptors:
            return await self._streams.open(target, payload, items, timeout_s, (), options)
        opened: list[OpenCall] = []
        chosen: OpenCall | None = None

        async def last(out: Outgoing) -> OpenCall:
            opened.append(await self._streams.open(out.target, out.payload, items, timeout_s, (), out.options))
            return opened[-1]

        outgoing = Outgoing(target, payload, True, timeout_s, is_stream=True, options=options)
        try:
            chosen = await compose_send(self._interceptors, last)(outgoing)
        finally:  # an interceptor may fail, or be cancelled, behind `proceed`
            for call in opened:
                if call is not chosen:
                    call.close()
        return chosen

    async def _call_with_items(
        self,
        target: str,
        payload: Any,
        decoder: "msgspec.msgpack.Decoder[Any]",
        timeout: float | None,
        items: Items,
        options: SendOptions | None,
    ) -> Any:
        timeout_s = self.settings.calls.timeout_s if timeout is None else timeout
        with deadline(timeout_s):
            call = await self._open_call(target, payload, items, timeout_s, options)
            try:
                return decode(await call.only_body(timeout_s), decoder)
            finally:
                call.close()
                await call.wait_closed()

    async def _refuse_cast(self, target: str, payload: Any, options: SendOptions | None = None) -> None:
        self._check_running()
        raise AssertionError("unreachable: a running node casts")

    async def _refuse_call(self, target: str, *_: Any) -> Any:
        self._check_running()
        raise AssertionError("unreachable: a running node calls")
