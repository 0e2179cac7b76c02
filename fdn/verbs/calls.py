"""The methods of a node that call services: `call`, `call_all`, `cast`, `stream` and `proxy`.

The class is a mixin of `Node`. Its base `Assembly` holds the components that do the work, such as `_caller`.
*Interceptors* are the user's middleware around each send, and *observers* only watch messages. A *lane* is one of
several parallel connections to a peer.

These are hot paths, so they test no configuration. They call the attributes `_call`, `_cast` and `_cast_with`, which
are bound to the shortest code path:

- While the node is not running, all three raise (`_disable_calls`).
- With interceptors, `_enable_calls` binds them to `_call_intercepted` and `_cast_intercepted`.
- Otherwise they go straight to `_caller`, with an observer's wrapper around casts. If the settings have policies,
  `_call` goes to the resilient caller.

Streams, acknowledged casts, and calls with `headers`, `policy`, `wait` or `items` bypass these attributes. Each of
those paths must itself call `_check_running` and apply the interceptors.
"""

import contextlib
import functools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from threading import get_ident
from typing import TYPE_CHECKING, Any, overload

import msgspec

from fdn.assembly.builder import Assembly
from fdn.calls.readiness import place_in_line, require_healthy, wait_turn
from fdn.calls.reply_stream import Stream
from fdn.calls.retry import Retry
from fdn.calls.stream_calls import Items, OpenCall
from fdn.client.decoded import UNTYPED
from fdn.errors import BadRequest, Error
from fdn.events.delivery.guarantees import DeliveryClass, DeliveryGuarantees, delivery_guarantees
from fdn.messages.interceptors import Outgoing, compose_one_way, compose_send
from fdn.messages.observers import observed, observed_eagerly
from fdn.messages.payloads import PLAIN, decode, decoder_for
from fdn.runtime.data.send_options import NO_OPTIONS, Key, SendOptions
from fdn.scopes.context import Scope, joined, nested, scope_var, with_headers
from fdn.scopes.scope_blocks import ScopeBlock
from fdn.settings.policy import Policy, with_balance
from fdn.transports.buffer_ownership import owned_parcel
from fdn.transports.parcel import Parcel
from fdn.values.argument_notes import Arguments, payload_of
from fdn.values.arrays import plain_integer
from fdn.values.durations import Duration, positive_seconds, to_seconds
from fdn.values.replies import Reply, value_type_of
from fdn.verbs.options import T, WhenFull, check_timeout, send_options

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.client.call_attempts import CallAttempts

__all__ = ("NodeCallMethods",)


_Call = Callable[
    [str, Any, float | None, "msgspec.msgpack.Decoder[Any]", Retry | None, SendOptions | None], Coroutine[Any, Any, Any]
]  # target, payload, timeout, result decoder, retry, options
_retry_of = functools.lru_cache(maxsize=16)(Retry)  # a plain number is the number of retries


class NodeCallMethods(Assembly):
    """The methods of a node that call services."""

    __slots__ = ()
    _call: _Call
    _inner_call: _Call  # the call that follows the interceptors
    # `_cast` sends without options, and `_cast_with` with them
    _cast: Callable[[str, Any], Awaitable[None]]
    _cast_with: Callable[[str, Any, SendOptions], Awaitable[None]]

    @overload
    def cast(self, target: str, payload: Any = ...) -> Awaitable[None]: ...

    @overload
    def cast(
        self,
        target: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
        copy: bool = True,
    ) -> Awaitable[None]: ...

    def cast(self, target: str, payload: Any = ..., **options: Any) -> Awaitable[None]:
        """Send a one-way message to one instance of a service. The default delivery is at most once.

        One task's casts to one service begin in sending order, whatever their size, unless they differ in `priority`.
        The sender waits under back-pressure.

        Args:
            target: `service.method`, or the name of a function service. Append `@NAME` to pick a node or client.
            payload: The handler's argument. Pass a dict or list to a handler with several parameters. Omit it for
                the handler's defaults; None arrives as None.
            delivery: `at_most_once`, `at_least_once` or `effectively_once`. The last two redeliver an unhandled cast to
                another instance when its receiver dies or leaves.
            confirm: Wait until every receiver has queued the message. Implies at-least-once delivery.
            key: A partition key. Messages with one key reach one instance in order, while the set of instances is
                stable.
            priority: -4 to 4. Higher priorities leave the send queue first, without starving lower priorities.
            latest: A conflation name. The message replaces an unsent message with this name and the same destination.
            when_full: `wait` or `refuse` when the send queue is full. None uses `data.when_full`, or
                `delivery.when_full` with `delivery`.
            match: Selects instances, such as `gpu & zone=eu`. Do not combine it with `delivery`.
            headers: Baggage for the handler and for every message that the handler sends.
            copy: False lends the payload's arrays and buffers to the node, which saves one copy. Do not change them
                before `flush`. By default, the receiver gets them as they were when the send returned.

        Raises:
            NotFound: No node offers `target`.
            Unreachable: No instance is reachable, or the chosen node was lost.
            BadRequest: An argument is invalid, or the payload cannot be encoded.
            Overloaded: The send queue is full, and `when_full` is `refuse`.
        """
        if get_ident() != self._thread:
            self._check_running()
        if payload is None or payload is ...:
            payload = payload_of(target, payload)
        if options:  # not named parameters, whose defaults would cost each message as much as building its envelope
            if headers := options.pop("headers", None):
                return with_headers(headers, self._cast_by_options, target, payload, **options)
            return self._cast_by_options(target, payload, **options)
        cast = self._cast  # CPython calls a local faster than a function that is an attribute
        return cast(target, payload)

    async def cast_many(self, target: str, payloads: Iterable[Any]) -> None:
        """Cast each payload in order, as a loop over `cast` would, but with less work for each message.

        The handler gets one payload at a time. The node's loop reads `payloads`, and stops under back-pressure.

        Raises:
            Error: As `cast` raises it. The payloads before the failed one were sent.
        """
        self._check_running()
        # true only if `_enable_calls` has wrapped nothing around the cast
        if self._cast == self._caller.cast:
            await self._caller.cast_many(target, payloads, self.cast)
        else:  # interceptors, observers and the choice of a lane must see each message
            for payload in payloads:
                await self.cast(target, payload)

    def call(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: "TypeForm[T]" = UNTYPED,
        timeout: Duration | None = None,
        retry: Retry | int | None = None,
        wait: bool | Duration = False,
        items: Items | None = None,
        key: Key | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        policy: Policy | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Coroutine[object, None, T]:
        """Call a service on one of its instances, and return the result. Calls are load-balanced.

        Args:
            target: `service.method`, or the name of a function service. Append `@NAME` to pick a node or client.
            payload: The handler's argument. Pass a dict or list to a handler with several parameters. Omit it for
                the handler's defaults; None arrives as None.
            returns: The type of the result. None returns plain values. `fdn.Reply[T]` also tells the instance.
            timeout: The time limit for all attempts together. None uses `calls.timeout_s`. An earlier `fdn.deadline`
                wins.
            retry: Retries on other instances after transient errors. The handler may then run more than once. The value
                replaces a policy's `retries`, within the policy's budget.
            wait: Wait while no healthy instance serves `target`. True waits within `timeout`. A duration waits that
                long before `timeout` begins. An earlier `fdn.deadline` wins. Waiting uses up no retry.
            items: A request stream: an iterable or async iterable, read as fast as the handler reads. A generator is
                closed at the end. A blocking iterable blocks the loop. An exception from `items` fails the call and
                cancels the handler. A call with `items` is never retried.
            key: A partition key. Messages with one key reach one instance in order, while the set of instances is
                stable. Retries ignore the key.
            priority: -4 to 4. Higher priorities leave the send queue first, without starving lower priorities.
            when_full: `wait` or `refuse` when the send queue is full. None uses `data.when_full`.
            match: Selects instances, such as `gpu & version>=1.2 & zone=eu`. `fdn.Registry.find` describes the syntax.
            policy: Overrides the fields that it states of the service's configured policy.
            headers: Baggage for the handler and for every message that the handler sends.

        Raises:
            DeadlineExceeded: No reply came in time. The handler is cancelled.
            RemoteError: The handler raised. A note holds the remote traceback.
            NotFound: No node offers `target`, or `wait` has ended without a healthy instance.
            Unreachable: No instance is reachable, or the chosen node was lost.
            Overloaded: A queue on the sender or receiver is full.
            BadRequest: An argument, the payload or the result is invalid.
        """
        if get_ident() != self._thread:
            self._check_running()
        if payload is None or payload is ...:
            payload = payload_of(target, payload)
        if timeout is not None:
            timeout = check_timeout(timeout)
        if retry is not None and type(retry) is not int:
            retry = plain_integer(retry)
        tries = _retry_of(retry) if isinstance(retry, int) else retry
        options = self._no_options
        if key is not None or priority is not None or when_full is not None or match is not None:
            options = send_options(key, priority, None, when_full, self.settings.data.when_full, match)
        served_by: list[str] | None = None  # the instance that has replied, if the caller wants to know it
        if returns is not None and getattr(returns, "__origin__", returns) is Reply:
            returns, served_by = value_type_of(returns), []
            options = (options or send_options(None, None, None, None, self.settings.data.when_full)).reporting(
                served_by.append
            )
        decoder = PLAIN if returns is None else decoder_for(returns)  # type: ignore[arg-type]
        if items is not None:
            if tries is not None and tries.retries:
                raise BadRequest(
                    f"the call of {target} has retry= and items=", hint="omit retry=: items cannot be sent twice"
                )
            arguments = target, payload, decoder, timeout, items, options, policy, wait
            send = self._call_with_items
            called = with_headers(headers, send, *arguments) if headers else send(*arguments)
        elif headers:
            called = with_headers(
                headers, self._call_intercepted, target, payload, timeout, decoder, tries, options, policy, wait
            )
        elif policy is not None or wait is not False:
            called = self._call_intercepted(target, payload, timeout, decoder, tries, options, policy, wait)
        else:
            call = self._call
            called = call(target, payload, timeout, decoder, tries, options)  # not awaited, which saves one coroutine
        return called if served_by is None else _as_reply(called, served_by)

    async def call_all(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: "TypeForm[T]" = UNTYPED,
        timeout: Duration | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> dict[str, T | Error]:
        """Call every instance of a service at once, also each serving client. Return each reply or error.

        Args:
            target: `service.method`, or the name of a function service.
            payload: The handler's argument.
            returns: The type of each reply. None returns plain values.
            timeout: The time limit for all calls together. None uses `calls.timeout_s`.
            match: Selects instances, such as `gpu & zone=eu`. `fdn.Registry.find` describes the syntax.
            headers: Baggage for the handlers and for every message that they send.

        Returns:
            Each instance's reply or `fdn.Error`, by the name of its node or the id of its serving client.

        Raises:
            NotFound: No instance offers `target`, or none matches.
            BadRequest: An argument or the payload is invalid.
        """
        from fdn.assembly.fan_out import FanOut
        from fdn.client.codec import valid_target
        from fdn.values.raw_values import refuse_empty

        self._check_running()
        timeout_s = self.settings.calls.timeout_s if (timeout := check_timeout(timeout)) is None else timeout
        valid_target(target)
        refuse_empty(match=match)
        body = self._caller.checked_body(target, payload_of(target, payload))
        results: dict[str, T | Error] = {}

        async def call(pinned: str, left_s: float) -> T:
            # interceptors must see the payload; without them, all calls share one encoding
            sent = payload if self._interceptors or body is None else body
            return await self.call(pinned, sent, returns=returns, timeout=left_s)

        async def report(name: str, result: T | Error) -> None:
            results[name] = result

        await with_headers(headers or {}, FanOut(self._kernel, target, match, timeout_s, call, report).run)
        return dict(sorted(results.items()))

    def stream(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Items | None = None,
        returns: "TypeForm[T] | None" = None,
        timeout: Duration | None = None,
        first_timeout: Duration | None = None,
        retry: Retry | int | None = None,
        wait: bool | Duration = False,
        key: Key | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        policy: Policy | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Stream[T]:
        """Call an async generator handler, and iterate over its items.

        ```python
        async for n in node.stream("math.countdown", 3, returns=int): ...
        ```

        The first read sends the call. Reads raise the errors of `call`. A handler with a single reply yields one item.

        Args:
            target: `service.method`, or the name of a function service. Append `@NAME` to pick a node or client.
            payload: The handler's argument. Pass a dict or list to a handler with several parameters. Omit it for
                the handler's defaults; None arrives as None.
            items: A request stream, which is sent while the reply is read.
            returns: The type of each item. None yields plain values.
            timeout: The longest wait for each item. None uses `calls.timeout_s`. Use `fdn.deadline` to limit the whole
                stream.
            first_timeout: The longest wait for the first item, over all attempts. It includes the wait for one of the
                service's `concurrency` slots. None uses `timeout`.
            retry: Retries after transient errors, until the first item has arrived. The handler may then begin more
                than once. A stream with `items` refuses the option.
            wait: Wait while no healthy instance serves `target`. True waits within `first_timeout`. A duration waits
                that long before `first_timeout` begins. A read then raises `NotFound`.
            key: A partition key. Messages with one key reach one instance in order, while the set of instances is
                stable.
            priority: -4 to 4. Higher priorities leave the send queue first, without starving lower priorities.
            when_full: `wait` or `refuse` when the send queue is full. None uses `data.when_full`.
            match: Selects instances, such as `gpu & version>=1.2 & zone=eu`. `fdn.Registry.find` describes the syntax.
            policy: As for `call`. The stream counts as one call while it is open, and the policy never repeats it.
            headers: Baggage for the handler and for every message that the handler sends.
        """
        timeout = check_timeout(timeout)
        self._check_running()
        decoder = PLAIN if returns is None else decoder_for(returns)  # type: ignore[arg-type]
        timeout_s = self.settings.calls.timeout_s if timeout is None else timeout
        first_s = timeout_s if first_timeout is None else positive_seconds("first_timeout", first_timeout)
        attempts = None
        if wait is not False or retry is not None:
            attempts = self._attempts_of(target, wait, retry, first_s, items)
        options = self._no_options
        if key is not None or priority is not None or when_full is not None or match is not None:
            options = send_options(key, priority, None, when_full, self.settings.data.when_full, match)
        # the `Stream` adds each instance on which it gives up, and the next opening avoids those
        tried: list[str] = []
        opener = functools.partial(
            self._open_call, target, payload_of(target, payload), items, first_s, options, policy, attempts, tried
        )
        if headers:
            opener = functools.partial(with_headers, headers, opener)
        if (scope := scope_var.get()) is not None:
            opener = functools.partial(_open_in, scope, opener)

        def has_other(error: Error) -> bool:
            return self._caller.after_refusal(error, target, "", (options or NO_OPTIONS).avoiding(*tried)) is not None

        return Stream(
            target,
            opener,
            decoder,
            timeout_s=timeout_s,
            first_timeout_s=first_s,
            attempts=attempts,
            loop=self._loop,
            tried=tried,
            has_other=has_other,
            address_of=self._caller.address_of,
        )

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
        """Return a typed proxy whose methods call the service `name`.

        ```python
        class Math(Protocol):
            async def add(self, a: int, b: int) -> int: ...
            def countdown(self, n: int) -> AsyncIterator[int]: ...


        math = node.proxy(Math, "math")
        assert await math.add(2, 3) == 5
        async for n in math.countdown(3): ...
        ```

        A method that returns an `AsyncIterator` streams its reply. A parameter of that type sends a request stream.
        Declare `__call__` for a function service. Creating a proxy sends nothing.

        Args:
            protocol: A Protocol, or any class with annotated methods.
            name: The service. Append `@NAME` to pick a node or client.
            retry: Retries on other instances after transient errors. The handler may then run more than once. The value
                replaces a policy's `retries`, within the policy's budget.
            timeout: The time limit for each call or stream item. None uses `calls.timeout_s`.
            balance: The load balancing strategy. It overrides the policy's `balance`.
            policy: Overrides the fields that it states of the service's configured policy.
            match: Selects instances, such as `gpu & version>=1.2 & zone=eu`. `fdn.Registry.find` describes the syntax.

        Raises:
            BadRequest: `match` has a syntax error.
            ConfigError: A member of `protocol` cannot be called remotely, or `balance` is unknown.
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
        """Build a proxy that sends through `verbs`, which is this node or its blocking form."""
        from fdn.calls.proxy import make_proxy
        from fdn.registry.match_expressions import parse_match

        blocking = verbs is not self
        if match is not None:
            parse_match(match)
        timeout_s, policy = to_seconds("timeout", timeout), with_balance(policy, balance)
        # `protocol` is not a `type[T]`, because mypy refuses a Protocol where it expects a concrete class.
        proxy: T = make_proxy(verbs, protocol, name, retry, timeout_s, policy, match, blocking)  # type: ignore[arg-type]
        return proxy

    # -- the send path

    def _enable_calls(self) -> None:
        """Bind `call` and `cast` to the shortest code paths that the settings, observers and interceptors allow."""
        # both wrappers report to the observer; the eager one adds no coroutine to a send that ends at once
        cast = observed_eagerly(self._observer, "cast.out", self._caller.cast)
        cast_with = observed(self._observer, "cast.out", self._caller.cast_with)
        self._send_acked_cast = observed(
            self._observer, "cast.out", self._recorder.timed("cast.out", lambda *cast: self._acked.get().cast(*cast))
        )
        if self._has_rate_limits:
            cast, cast_with = self._paced(cast), self._paced(cast_with)
            self._send_acked_cast = self._paced(self._send_acked_cast)
        # `settings.services` holds the policies by service, which only the resilient caller applies
        self._inner_call = self._resilient.get().call if self.settings.services else self._caller.call
        self._call, self._cast, self._cast_with = self._inner_call, cast, cast_with
        # only the path with options chooses a lane; `_no_options` is therefore `NO_OPTIONS` with several lanes, and
        # otherwise None
        if self.settings.data.parallelism > 1:
            self._cast = lambda target, payload: cast_with(target, payload, NO_OPTIONS)
        if self._interceptors:
            self._send = compose_one_way(self._interceptors, cast, cast_with)
            self._cast = self._cast_with = self._cast_intercepted
            self._call = self._call_intercepted

    def _paced(self, send: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        """Wrap a cast, so that it waits for the `rate_max` of its service."""
        pace, refuses = self._resilient.get().pace, self.settings.data.when_full == "refuse"

        async def send_after(turn: Awaitable[None], *cast: Any) -> None:
            await turn
            await send(*cast)

        def cast(target: str, payload: Any, *options: Any) -> Awaitable[None]:
            turn = pace(target, options[0].refuse if options else refuses)
            return send(target, payload, *options) if turn is None else send_after(turn, target, payload, *options)

        return cast

    def _disable_calls(self) -> None:
        """Make `call` and `cast` raise, because the node is not running."""
        self._cast = self._cast_with = self._call = self._refuse_send

    def _cast_by_options(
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
        copy: bool = True,
    ) -> Awaitable[None]:
        """Send a cast that has options. It selects acknowledged delivery or the at-most-once path."""
        if delivery is not None or confirm:
            if match is not None:
                raise BadRequest(f"match={match!r} with delivery", hint="leave out one of the two")
            options = send_options(key, priority, latest, when_full, self.settings.delivery.when_full)
            # a cast has no causal label; the result is None for at-most-once
            guarantees = delivery_guarantees(delivery, None, confirm, options)
            if guarantees is not None:
                return self._cast_acked(target, payload, guarantees)
        if key is None and priority is None and latest is None and when_full is None and match is None and copy:
            return self._cast(target, payload)
        options = send_options(key, priority, latest, when_full, self.settings.data.when_full, match, copy)
        return self._cast_with(target, payload, options)

    async def _cast_acked(self, target: str, payload: Any, guarantees: DeliveryGuarantees) -> None:
        """Send a cast with acknowledged delivery, through the interceptors if there are any."""
        self._check_running()
        if not self._interceptors:
            await self._send_acked_cast(target, payload, guarantees)
            return
        send = compose_send(self._interceptors, lambda out: self._send_acked_cast(out.target, out.payload, guarantees))
        await send(Outgoing(target, payload, is_call=False, timeout_s=None))

    async def _cast_intercepted(self, target: str, payload: Any, options: SendOptions | None = None) -> None:
        """Send an at-most-once cast through the interceptors."""
        # `is_call` is False, and a cast has no `timeout_s`
        await self._send(Outgoing(target, payload, False, None, options=options or self._no_options))

    async def _call_intercepted(
        self,
        target: str,
        payload: Any,
        timeout: float | None,
        decoder: "msgspec.msgpack.Decoder[Any]",
        tries: Retry | None,
        options: SendOptions | None,
        policy: Policy | None = None,
        wait: bool | Duration = False,
    ) -> Any:
        """Send a call through the interceptors, under `policy` if it is given. They enclose its whole `wait`."""
        self._check_running()
        call: Callable[..., Awaitable[Any]] = self._inner_call
        if policy is not None:
            call = functools.partial(self._resilient.get().call, policy=policy)

        def send(out: Outgoing) -> Awaitable[Any]:
            if wait is False:
                return call(out.target, out.payload, out.timeout_s, decoder, tries, out.options)
            attempts = self._attempts_of(out.target, wait, tries, out.timeout_s or self.settings.calls.timeout_s, None)
            once = tries and _retry_of(0)  # `attempts` makes the retries
            body = self._body_for(attempts, out.target, out.payload)
            return self._repeat(
                attempts,
                out.target,
                out.options,
                lambda: call(out.target, body, attempts.left_s(), decoder, once, out.options),
            )

        outgoing = Outgoing(target, payload, is_call=True, timeout_s=timeout, options=options)
        return await compose_send(self._interceptors, send)(outgoing)

    def _attempts_of(
        self, target: str, wait: bool | Duration, retry: Retry | int | None, timeout_s: float, items: Items | None
    ) -> "CallAttempts":
        from fdn.client.call_attempts import CallAttempts

        return CallAttempts(
            target,
            wait=wait,
            retry=retry,
            timeout_s=timeout_s,
            has_items=items is not None,
            clock=self._loop.time,
            sleep=self._caller.sleep,
            rand=self._caller.rng.random,
        )

    def _body_for(self, attempts: "CallAttempts", target: str, payload: Any) -> Any:
        """Return what each attempt sends. While an encoding could lose type notes, that is a copy of the payload."""

        def encode(value: Any) -> Any:
            body = self._caller.checked_body(target, value)
            return owned_parcel(body) if type(body) is Parcel else body

        def copy(value: Any) -> Any:
            from fdn.workers.snapshots import snapshot  # imported late: only an unconfirmed upgrade needs it

            if type(value) is Arguments:
                return Arguments(snapshot(value.value), value.shape, value.kind)
            return snapshot(value)

        return attempts.body_of(payload, encode if self._caller.may_note() else copy)

    async def _repeat(
        self, attempts: "CallAttempts", target: str, options: SendOptions | None, send: Callable[[], Awaitable[T]]
    ) -> T:
        """Repeat `send` as `attempts` allows. Waiting calls of one key make their first sends in order."""

        async def attempt() -> T:
            self._check_running()
            if attempts.waits:
                require_healthy(self._caller, target, options)
                if not turn.is_set():
                    await wait_turn(turn, target, attempts.left_s())
                    return await attempt()
            place.close()
            return await send()

        with contextlib.ExitStack() as place:
            if attempts.waits:
                turn = place.enter_context(place_in_line(self._caller, target, options))
            return await attempts.run(attempt)

    async def _open_call(
        self,
        target: str,
        payload: Any,
        items: Items | None,
        timeout_s: float,
        options: SendOptions | None,
        policy: Policy | None,
        attempts: "CallAttempts | None",
        tried: Sequence[str] = (),
    ) -> OpenCall:
        """Open a streaming call through the interceptors. Close each opened call that they do not return."""
        self._check_running()

        def open_once(target: str, payload: Any, options: SendOptions | None) -> Awaitable[OpenCall]:
            left_s = timeout_s if attempts is None else attempts.left_s()
            send = functools.partial(
                self._streams.open, target, payload, items, left_s, tried, options, fails_over=True
            )
            if policy is None and not self.settings.services:
                return send()
            return self._resilient.get().open(target, send, options, policy)

        def open_one(target: str, payload: Any, options: SendOptions | None) -> Awaitable[OpenCall]:
            if attempts is None:
                return open_once(target, payload, options)
            send = functools.partial(open_once, target, self._body_for(attempts, target, payload), options)
            return self._repeat(attempts, target, options, send)

        if not self._interceptors:
            return await open_one(target, payload, options)
        opened: list[OpenCall] = []
        chosen: OpenCall | None = None

        async def open_stream(out: Outgoing) -> OpenCall:
            opened.append(await open_one(out.target, out.payload, out.options))
            return opened[-1]

        # True is `is_call`
        outgoing = Outgoing(target, payload, True, timeout_s, is_stream=True, options=options)
        try:
            chosen = await compose_send(self._interceptors, open_stream)(outgoing)
        finally:  # an interceptor may fail, or be cancelled, after `proceed` has opened a call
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
        policy: Policy | None,
        wait: bool | Duration,
    ) -> Any:
        """Make a call with a request stream, and return its single reply."""
        timeout_s = self.settings.calls.timeout_s if timeout is None else timeout
        outer = nested(scope_var.get())
        attempts = None if wait is False else self._attempts_of(target, wait, None, timeout_s, items)
        ends_at = self._loop.time() + timeout_s + (0.0 if attempts is None else attempts.wait_s)
        # Unlike `fdn.deadline`, a timeout gives no expiry to the casts and events of the handler and of `items`.
        with ScopeBlock(scope_var, outer, nested(outer, until=min(ends_at, outer.until or ends_at))):
            call = await self._open_call(target, payload, items, timeout_s, options, policy, attempts)
            try:
                body = await call.single_reply(timeout_s if attempts is None else attempts.left_s())
                if options is not None and options.on_reply is not None:
                    options.on_reply(self._caller.address_of(call.instance))
                return decode(body, decoder)
            finally:
                call.close()
                await call.wait_closed()


async def _as_reply(called: Awaitable[Any], served_by: list[str]) -> Any:
    """Return a call's result with its instance. There is none if an interceptor has replied in its place."""
    return Reply(await called, served_by[-1] if served_by else "")


async def _open_in(scope: Scope, opener: Callable[[], Awaitable[OpenCall]]) -> OpenCall:
    """Open a stream under the headers and the deadline of the code that has made it."""
    if scope is scope_var.get():
        return await opener()
    with joined(scope):
        return await opener()
