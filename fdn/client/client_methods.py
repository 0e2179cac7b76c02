"""The public methods that `fdn.Client` and `fdn.sync.Client` share: locks, streams, subscriptions and more.

Each client implements `call`, `cast` and `publish` itself, for speed.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import contextvars
import functools
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, Never, TypeVar, Unpack, cast, overload

from fdn.client.awaitables import resolved
from fdn.client.child_runs import end_with_child
from fdn.client.client_operations import Steps, node_timeout_s
from fdn.client.codec import Meta
from fdn.client.decoded import UNTYPED, Decoded
from fdn.client.driver import Driver, decode_as
from fdn.client.pending import Pending
from fdn.client.scopes import meta_of, remaining_s, within_deadline
from fdn.client.shared_methods import SharedCoordinationMethods
from fdn.errors import ConfigError, Error, NotFound
from fdn.messages.retries_argument import valid_retries
from fdn.parts import resolve
from fdn.system_requests.api_variants import add_handles
from fdn.values.argument_notes import payload_of
from fdn.values.durations import Duration, positive_seconds, to_seconds

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.calls.retry import Retry
    from fdn.client.claim_service import ClientClaimService
    from fdn.client.client_lock import (
        Acquisition,
        ClientClaim,  # noqa: F401  # a base class names it
    )
    from fdn.client.kv import ClientKv
    from fdn.client.port import ClientPort
    from fdn.client.streams import ClientStream, ClientSubscription
    from fdn.events.handler_options import OrderedBy, SubscribeOptions
    from fdn.face_types import ClientHandles
    from fdn.runtime.membership.view import Member
    from fdn.services.streams.consumers.moments import Moment
    from fdn.services.streams.consumers.subscription import DurableSubscription
    from fdn.settings.policy import Policy
    from fdn.verbs.options import WhenFull
else:
    # For type checkers, `ClientHandles` declares the members that `add_handles` adds at the end of this module.
    ClientHandles = object

__all__ = ("ClientMethods", "CoordinationDriver", "DeclaredHandler")

_Claim = TypeVar("_Claim")
_T = TypeVar("_T")


class DeclaredHandler:
    """Marks an app's handler for `subscribe`. It takes the payload by default, and waits for its durable stream."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function


class CoordinationDriver(Driver, Generic[_Claim]):
    """The base of both clients: their locks and claims, and the port through which handles send requests.

    On `fdn.sync.Client`, the coroutines of this class never suspend.
    """

    _BLOCKS = True

    if TYPE_CHECKING:

        def call(
            self, target: str, payload: Any = ..., *, timeout: Duration | None = None, channel: str = "data"
        ) -> Any:
            """Call a service. Each client implements this method."""

    def _wrap_claim(self, acquisition: Acquisition, timeout: Duration | None) -> _Claim:
        """Wrap an acquisition in this client's claim class, which is asynchronous or blocking."""
        raise NotImplementedError

    def lock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
        shared: bool = False,
        delay: Duration = 0.0,
    ) -> _Claim:
        """Return a cluster-wide lock for `with` or `async with`. `fdn.Lock` describes the guarantees.

        Args:
            name: The cluster-wide name.
            ttl: The length of the lease. The client loses the lock after this much silence. None is 15 s.
            timeout: The longest wait for the lock. None uses the client's timeout.
            shared: Take a read lock, which other readers may hold too.
            delay: The lock delay: the time for which the lock stays unavailable after its lease expires.
        """
        return self.claim("lock", name, ttl=ttl, timeout=timeout, shared=shared, delay=delay)

    def claim(
        self, kind: str, name: str, *, ttl: Duration | None = 15.0, timeout: Duration | None = None, **fields: Any
    ) -> _Claim:
        """Return a low-level claim. Prefer `lock`, `semaphore`, `election`, `barrier` and `queue`.

        Args:
            kind: `lock`, `semaphore`, `election`, `barrier` or `queue`.
            name: The cluster-wide name.
            ttl: The length of the lease. The client loses the lock after this much silence.
            timeout: The longest wait for the lock. None uses the client's timeout.
            **fields: The fields of the system request `fdn.line.enter`. A queue also takes `tries`.
        """
        from fdn.client.client_lock import Acquisition

        return self._wrap_claim(Acquisition(self._port, kind=kind, name=name, ttl=ttl, **fields), timeout)

    @functools.cached_property
    def _port(self) -> ClientPort:
        from fdn.client.port import ClientPort

        return ClientPort(self)

    def _proxy(
        self,
        protocol: Any,
        name: str,
        retry: Any,
        timeout: Duration | None,
        balance: str | None,
        policy: Policy | None,
        match: str | None,
    ) -> Any:
        from fdn.client.typed import make_proxy, parse_match
        from fdn.settings.policy import with_balance

        if match is not None:
            parse_match(match)
        timeout_s, policy = to_seconds("timeout", timeout), with_balance(policy, balance)
        return make_proxy(self, protocol, name, retry, timeout_s, policy, match, self._BLOCKS)  # type: ignore[arg-type]

    async def _send_to_node(self, request: str, payload: dict[str, Any], timeout: float | None) -> Any:
        """Send a system request to the connected node. Only a request whose name ends in `.read` is retried."""
        payload["timeout_s"] = node_timeout_s(self.timeout if timeout is None else timeout)
        return await self._port.send_untyped(
            request, payload, "read" if request.endswith(".read") else "never", timeout
        )

    async def _members(self, only: str = "") -> Any:
        """Fetch the members from the connected node. `only` names a boolean field that each must have set."""
        from fdn.client.typed import members_of

        rows = await self._port.send_untyped("fdn.node.members", None, "read")
        return members_of([row for row in rows if not only or row[only]])

    @functools.cached_property
    def _claim_service(self) -> ClientClaimService:
        from fdn.client.claim_service import ClientClaimService

        return ClientClaimService(self._port)

    @functools.cached_property
    def _store(self) -> Any:
        """The key-value store with coroutine methods, also on the blocking client. Counters and latches use it."""
        from fdn.client.kv import ClientKv

        return ClientKv(self._port)


class ClientMethods(CoordinationDriver["ClientClaim"], SharedCoordinationMethods, ClientHandles):
    """The shared methods of `fdn.Client`. `fdn.sync.Client` generates its blocking forms from this class."""

    if TYPE_CHECKING:
        # Each client sets these two to the `module:name` of its stream and subscription classes.
        _STREAM: str
        _SUBSCRIPTION: str

        def _note_handler(self, place: str, handler: Any, owner: Any, is_open: Callable[[Any], bool]) -> None: ...
        def _subscribe_durably(self, pattern: str, handler: Any, **options: Any) -> Any: ...

    async def call_all(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: TypeForm[Decoded] = UNTYPED,
        timeout: Duration | None = None,
        match: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> dict[str, Decoded | Error]:
        """Call every instance of a service at once, also each serving client. Return each reply or error.

        Args:
            target: `service.method`, or the name of a function service.
            payload: The handler's argument.
            returns: The type of each reply. None returns plain values.
            timeout: The time limit for all calls together. None uses the client's timeout.
            match: Selects instances, such as `gpu & zone=eu`. `fdn.Registry.find` describes the syntax.
            headers: Baggage for the handlers and for every message that they send.

        Returns:
            Each instance's reply or `fdn.Error`, by the name of its node or the id of its serving client.

        Raises:
            NotFound: No instance offers `target`, or none matches.
            BadRequest: An argument or the payload is invalid.
            Unreachable: The connection was lost. Any of the handlers may have run.
        """
        from fdn.client.call_all import call_all, decoded
        from fdn.values.raw_values import refuse_empty

        refuse_empty(match=match)
        decode = decode_as(returns)
        timeout = within_deadline(target, timeout, self._operations.timeout_s)
        payload = payload_of(target, payload)
        steps = call_all(self, target, payload, timeout, headers, meta_of(self, None, 0, match))
        return {name: decoded(it, decode) for name, it in (await self._await_steps(steps)).items()}

    def stream(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Iterable[Any] | AsyncIterable[Any] | None = None,
        timeout: Duration | None = None,
        first_timeout: Duration | None = None,
        retry: Retry | int | None = None,
        wait: bool | Duration = False,
        headers: Mapping[str, str] | None = None,
        key: str | bytes | None = None,
        priority: int | None = None,
        when_full: WhenFull | None = None,
        match: str | None = None,
        policy: Policy | None = None,
        returns: TypeForm[Decoded] | None = None,
    ) -> ClientStream[Decoded]:
        """Call a streaming handler, and iterate over its items: `async for item in client.stream(...)`.

        Args:
            target: `service.method`, or the name of a function service. Append `@NAME` to pick a node or client.
            payload: The handler's argument: plain values, a dataclass, a `msgspec.Struct` or a pydantic model.
            items: A request stream, which a task or thread sends while the reply is read.
            timeout: The longest wait for each item. None uses the client's timeout.
            first_timeout: The longest wait for the first item, over all attempts. It includes the wait for one of the
                service's `concurrency` slots. None uses `timeout`.
            retry: Retries after transient errors, until the first item has arrived. The handler may then begin more
                than once. A stream with `items` refuses the option.
            wait: Wait while no healthy instance serves `target`. True waits within `first_timeout`. A duration waits
                that long before `first_timeout` begins. A read then raises `NotFound`.
            headers: Baggage for the handler and for every message that the handler sends.
            key: A partition key. Messages with one key reach one instance in order, while the set of instances is
                stable.
            priority: -4 to 4. Higher priorities leave the connected node first. The client itself sends in order.
            when_full: `wait` or `refuse` when the send queue or the receiver is full. None waits.
            match: Selects instances, such as `gpu & version>=1.2 & zone=eu`. `fdn.Registry.find` describes the syntax.
            policy: As for `call`. The stream counts as one call while it is open, and the policy never repeats it.
            returns: The type of each item. None yields plain values.
        """
        from fdn.client.stream_start import StreamStart

        if when_full is not None:
            self._check_room("data", target, when_full)
        payload = payload_of(target, payload)
        meta = meta_of(self, key, priority, match, None, policy)
        first = timeout if first_timeout is None else positive_seconds("first_timeout", first_timeout)
        ends_at = None if (left_s := remaining_s(target)) is None else self._clock() + left_s
        attempts = None
        if wait is not False or retry is not None:
            first_s = self._operations.timeout_s if first is None else positive_seconds("timeout", first)
            attempts = self._attempts_of(target, wait, retry, first_s, items, meta)
            attempts.begin()  # takes the deadline of this code, which need not be the reader
            if attempts.waits:
                meta[Meta.WAITS] = True

        def open_call() -> Steps[Pending]:
            return self._operations.open(
                target,
                payload if attempts is None else self._body_for(attempts, target, payload),
                timeout=first if attempts is None else attempts.left_s(),
                headers=headers,
                streams_reply=True,
                streams_request=items is not None,
                send_options=meta,
                total_timeout_s=None if ends_at is None else ends_at - self._clock(),
            )

        start = StreamStart(open_call, first, attempts)
        stream: ClientStream[Decoded] = resolve(self._STREAM)(self, start, items, timeout, decode_as(returns), target)
        return stream

    async def cast_many(self, target: str, payloads: Iterable[Any]) -> None:
        """Cast each payload in order, as a loop over `cast` would. A list or tuple leaves in batches.

        Raises:
            Error: As `cast` raises it. The payloads before the failed one were sent.
        """
        # Any other iterable runs user code, which may block or use this client. So its payloads go one at a time.
        # `zip` wraps each payload in a batch of one.
        for batch in [payloads] if type(payloads) in (list, tuple) else zip(payloads):
            await self._await_steps(self._operations.cast_each(target, batch, meta_of(self, None, 0)))

    async def flush(self, timeout: Duration | None = None) -> int:
        """Wait until the node has received every event that this client has published.

        It also waits for the earlier casts, but raises no error for a late or lost cast. The node waits up to 0.75 s
        for the receivers to accept their arguments. Messages with `delivery` are awaited until their receivers have
        acknowledged them, as in `fdn.Node.flush`.

        Returns:
            The number of copies of such messages that were given up since the last flush.

        Raises:
            DeadlineExceeded: The node or a receiver has not answered in time.
            NotFound: No instance has offered the target of a cast since the last flush.
            Unreachable: Since the last flush, no instance was ready for a cast, or the connection was lost.
            Denied: The node has refused an event or cast since the last flush.
            BadRequest: Since the last flush, no instance has accepted the arguments of a cast, or a named node has
                lacked its target.
        """
        # `_run_steps` returns a coroutine on `fdn.Client`, and the result on `fdn.sync.Client`. `resolved` accepts
        # both, so this equals `_await_steps`.
        abandoned: int = await resolved(self._run_steps(self._publishing.flush(timeout)))
        return abandoned

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: TypeForm[Decoded] | None = None,
        policy: str | None = None,
        on_gap: Callable[[], object] | None = None,
        **options: Unpack[SubscribeOptions],
    ) -> ClientSubscription[Decoded]: ...

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: TypeForm[Decoded] | None = None,
        durable: str,
        since: Moment | None = None,
        backoff: Duration | None = None,
        **options: Unpack[SubscribeOptions],
    ) -> DurableSubscription[Decoded]: ...

    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: Any = None,
        queue: str = "",
        policy: str | None = None,
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
        durable: str = "",
        since: Moment | None = None,
        backoff: Duration | None = None,
        handler_timeout: Duration | None = None,
        on_gap: Callable[[], object] | None = None,
        latest: bool = False,
        threads: int = 0,
        **refused: Never,
    ) -> ClientSubscription | DurableSubscription[Any]:
        """Subscribe to a subject or pattern. Iterate over the result, or pass `handler`.

        Args:
            pattern: A subject. `*` matches one token, and a final `>` matches one or more tokens.
            handler: A `def` or `async def` that runs for each event in turn. Its annotations ask for the payload, an
                event or `fdn.Context`, as on a node. Without any, it receives the event. Its exceptions are logged. On
                `fdn.sync.Client`, it is a `def`, and runs on its own thread.
            payload: The type of each event's payload. None yields plain values. Events of another type are logged and
                dropped.
            queue: A consumer group. Each event reaches one member of the group in the whole cluster.
            policy: What a full queue does, as on a node: `wait`, `drop_oldest` or `drop_newest`. The next event's
                `missed` counts the drops. With None, publishers wait for a `queue` and for at-least-once events. Any
                other slow reader then loses its oldest events.
            queue_max: The number of unread events at which the queue is full. The node queues as many again, at most
                its `events.queue_max`. With this option, the default policy is `wait`.
            concurrency: The number of concurrent runs of the handler, in tasks or on threads. Above 1, events start in
                order and may finish in any order.
            ordered_by: Keeps events with one key sequential under `concurrency`. Pass the name of a payload field, or
                a function of the handler's arguments.
            retries: The number of reruns after the handler raises. The pauses double from 0.1 s to 5 s.
                None is 0, or 5 with `durable`.
            timeout: The time limit for the members' confirmations. None uses the node's `events.subscribe_timeout_s`; 0
                does not wait.
            durable: The name of a durable group on the streams that store `pattern`. See `fdn.Node.subscribe`.
            since: Where a new durable group starts. None is the oldest stored event.
            backoff: A durable subscription's first pause after a failure. None is 0.5 s.
            handler_timeout: The time limit of one run. A run beyond it fails with `WorkerTimeout`. `fdn.Client` cancels
                its `async def`; on `fdn.sync.Client`, the thread goes on beside the next run.
            on_gap: A function without arguments that runs as soon as events may have been missed, for example to clear
                a cache. After a lost connection, it runs at once, and again when the subscription is restored.
            latest: Keep only the newest waiting event of each subject, and never slow a publisher of at-most-once
                events. Acknowledged events are not replaced. A durable subscription refuses the option.
            threads: The number of threads that run a plain `def` handler. It limits `concurrency`, or replaces its
                default.
            **refused: The options of worker processes, which only a member has.

        Raises:
            ConfigError: The pattern, the handler or an option is invalid.
            Overloaded: The node has too many subscriptions, or their names exceed its record.
        """
        from fdn.events.handler_options import (
            check_client_queue,
            check_concurrency,
            check_latest,
            event_key,
            has_annotations,
            limited_handler,
        )

        check_latest(latest, is_durable=bool(durable))
        check_client_queue(policy, queue_max, is_durable=bool(durable))
        self._refuse_options("subscribe", f"the subscription to {pattern}", refused)
        is_durable = bool(durable) or since is not None or backoff is not None
        given: object = handler
        is_declared = isinstance(given, DeclaredHandler)
        handler = given.function if isinstance(given, DeclaredHandler) else handler
        if threads:
            concurrency = threads if concurrency == 1 else min(threads, concurrency)
        bound = None
        if is_declared or threads or (handler is not None and (self._interceptors or has_annotations(handler))):
            from fdn.client.subscription_handlers import bind_handler  # imports msgspec

            handler, bound = bind_handler(
                self, pattern, handler, payload, concurrency, threads, handler_timeout, is_durable, is_declared
            )
        else:
            handler = limited_handler(pattern, handler, handler_timeout, max(1, concurrency) if self._BLOCKS else 0)
        concurrency_options: dict[str, Any] = {"concurrency": concurrency, "ordered_by": ordered_by}
        if is_durable:
            if on_gap is not None:
                raise ConfigError("on_gap= with a durable subscription", hint="omit it: the stream keeps the events")
            options = {"queue": queue, "retries": retries, "durable": durable, "since": since, "backoff": backoff}
            concurrency_options["queue_max"] = queue_max
            if is_declared:
                options["waits_for_stream"] = True
            function, payload = (handler, payload) if bound is None else bound.for_stored_events()
            opening = self._subscribe_durably(
                pattern, function, payload=payload, timeout=timeout, **options, **concurrency_options
            )
            subscription = await resolved(opening)
            self._note_handler(f"the subscription to {pattern}", handler, subscription, lambda it: not it.closed)
            if not self._BLOCKS:
                abort = None if handler is None else subscription._abort
                end_with_child(lambda: not subscription.closed, subscription.close, abort)
            return cast("DurableSubscription[Any]", subscription)
        check_concurrency(handler, concurrency, ordered_by)
        valid_retries(retries)
        if bound is None:
            decode = decode_as(payload, self._core.may_note)
        else:
            from fdn.client.typed import decoding

            decode = decoding(bound.decode)
            ordered_by = bound.key_of(ordered_by, pattern)
        notify: Callable[[], object] = bool
        if on_gap is not None:
            from fdn.client.gap_notices import GapNotices

            notify = GapNotices(self, pattern, on_gap).notify
        steps = self._operations.subscribe(pattern, queue, timeout, notify, latest, policy, queue_max)
        inbox = await resolved(self._run_steps(steps))
        inbox.has_handler = handler is not None
        self._note_handler(
            f"the subscription to {pattern}", handler, inbox, lambda it: not (it.closed or it.is_draining)
        )
        live: ClientSubscription[Any] = resolve(self._SUBSCRIPTION)(self, inbox, decode)
        live._retries = retries
        if queue:
            self._group_readers.add(live)
        if handler is not None:
            may_outlive = self._BLOCKS and handler_timeout is not None
            live._consume(bound or handler, retries, concurrency, event_key(ordered_by), may_outlive)
        if not self._BLOCKS:
            endings = (live.close, None) if handler is None else (live.drain, live.close)
            end_with_child(lambda: not inbox.closed, *endings)
        return live

    async def drain(self) -> None:
        """End all services, workers and subscriptions without loss. Return when their handlers have finished.

        Unlike `close`, it has no time limit. Iterators can still read their queued events, and the client can send.
        A handler cannot wait for itself, so its call returns at once. A loop over a job queue ends after its item.
        """

        async def drain_all() -> None:
            if claims := vars(self).get("_claim_service"):
                await claims.end_loops()
            for subscription in list(self._durable_subscriptions):
                await resolved(subscription.drain())
            await self._await_steps(self._stops.drain_all())
            if claims:
                await claims.wait_loop_bodies()

        if self._is_in_handler():
            contextvars.Context().run(self._in_background, drain_all)
        else:
            await drain_all()

    async def withdraw(self, name: str) -> None:
        """Stop serving `name`, as `withdraw` of its service does.

        Raises:
            NotFound: This client does not serve `name`.
        """
        if (service := self._core.receivers.services.get(name)) is None:
            raise NotFound(f"this client does not serve {name!r}", hint="pass the name that `serve` has got")
        self._run_soon(self._core.receivers.withdraw, service)

    async def wait_stopped(self) -> None:
        """Wait until the client is closed, as a worker's main function does.

        Raises:
            Error: An app's lifespan ended by itself, or the client has lost its node and has `reconnect=False`.
        """
        await self._await_steps(self._operations.wait_closed())
        if self._app_run is not None and self._app_run.failure is not None:
            raise self._app_run.failure

    async def ping(self, channel: str = "data", timeout: Duration | None = None) -> float:
        """Return the round-trip time to the connected node on one channel, in seconds."""
        return float(await resolved(self._run_steps(self._operations.ping(channel, timeout))))

    @functools.cached_property
    def kv(self) -> ClientKv:
        """The cluster's key-value store: `client.kv.put("color", "red")`."""
        return cast("ClientKv", self._store)

    def once(
        self,
        name: str,
        work: Callable[[], Awaitable[bytes | str | None] | bytes | str | None],
        *,
        ttl: Duration | None = None,
        timeout: Duration = 60.0,
    ) -> Coroutine[object, None, bytes]:
        """Run `work` once in the cluster, and return its stored result. See `fdn.Node.once`."""
        from fdn.coordination.locks.lock import Lock
        from fdn.coordination.locks.run_once import once

        lock = Lock(self._claim_service, f"fdn.once/{name}", ttl=ttl, timeout=timeout)
        return once(self._store, lock, name, lambda: resolved(work()))

    def members(self) -> Coroutine[object, None, tuple[Member, ...]]:
        """Ask the connected node for all members that it remembers. Return `fdn.Member` objects, sorted by name."""
        return self._members()

    def reachable(self) -> Coroutine[object, None, tuple[Member, ...]]:
        """Ask the connected node for the members that it can reach."""
        return self._members("reachable")

    def neighbours(self) -> Coroutine[object, None, tuple[Member, ...]]:
        """Ask the connected node for the members to which it has direct links."""
        return self._members("neighbour")

    def proxy(
        self,
        protocol: Callable[..., _T],
        name: str,
        *,
        retry: Retry | int | None = None,
        timeout: Duration | None = None,
        balance: str | None = None,
        policy: Policy | None = None,
        match: str | None = None,
    ) -> _T:
        """Return a typed proxy of the service `name`. See `fdn.Node.proxy`."""
        proxy: _T = self._proxy(protocol, name, retry, timeout, balance, policy, match)
        return proxy


add_handles(ClientMethods, functools.cached_property)
