"""The event methods of a node: `publish`, `subscribe`, and `flush` for acknowledged delivery.

The class is a mixin of `Node`, whose components, such as `_events` and `_acked_delivery`, do the work. When the node
starts, `_enable_publish` binds `publish` to the shortest code path. *Interceptors* are the user's middleware around
each send, and *observers* only watch messages.
"""

from collections.abc import Awaitable, Callable, Mapping
from threading import get_ident
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from fdn.errors import ConfigError, DeadlineExceeded
from fdn.events.delivery.guarantees import DeliveryClass, DeliveryGuarantees, delivery_guarantees
from fdn.events.handler_options import OrderedBy, SubscribeOptions, check_latest, limited_handler
from fdn.events.queue import Gap
from fdn.events.subscriptions import Event, Subscription
from fdn.handlers.injection import inject
from fdn.handlers.pool_options import subscription_pool_limits
from fdn.messages.binding import signature_of
from fdn.messages.interceptors import Outgoing, compose_one_way, compose_send
from fdn.messages.observers import observed, observed_eagerly
from fdn.messages.payloads import PLAIN, decoder_for, event_decoder
from fdn.messages.published import Published
from fdn.messages.subject_matching import valid_event_id
from fdn.runner.ownership import OwnedReceiver, current_owner
from fdn.runtime.data.send_options import NO_OPTIONS, Key, SendOptions
from fdn.scopes.context import with_headers
from fdn.transports.buffer_ownership import in_sockets
from fdn.values.argument_notes import payload_of
from fdn.values.durations import Duration, to_seconds
from fdn.verbs.notebook_handlers import note_on_node
from fdn.verbs.options import T, WhenFull, check_timeout, send_options
from fdn.verbs.pool_owner import PoolOwner

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.events.publications import PayloadCheck
    from fdn.services.streams.consumers.moments import Moment
    from fdn.services.streams.consumers.subscription import DurableSubscription

__all__ = ("NodeEventMethods",)

_SOCKET_POLL_S = 0.001


class _NodeSubscribeOptions(SubscribeOptions, total=False):
    processes: int | str
    memory: int | str | None
    recycle_after: int | None


class NodeEventMethods(PoolOwner):
    """The methods of a node that publish and subscribe."""

    __slots__ = ()
    # `_publish` sends without options, and `_publish_with` with them
    _publish: Callable[..., Awaitable[int]]
    _publish_is_direct: bool  # whether `_publish` leads to `Publisher.publish`, and so takes headers and a key
    _publish_with: Callable[[str, Any, SendOptions], Awaitable[int]]

    @overload
    def publish(self, subject: str, payload: Any = ...) -> Awaitable[int]: ...

    @overload
    def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = None,
        causal: str | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        headers: Mapping[str, str] | None = None,
        id: str,
        durable: bool = False,
        copy: bool = True,
    ) -> Awaitable[Published]: ...

    @overload
    def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = None,
        causal: str | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        headers: Mapping[str, str] | None = None,
        id: str | None = None,
        durable: Literal[True],
        copy: bool = True,
    ) -> Awaitable[Published]: ...

    @overload
    def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = None,
        causal: str | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        headers: Mapping[str, str] | None = None,
        id: str | None = None,
        durable: bool = False,
        copy: bool = True,
    ) -> Awaitable[int]: ...

    def publish(self, subject: str, payload: Any = ..., **options: Any) -> Awaitable[int]:
        """Publish an event to all subscribers of `subject`. The default delivery is at most once.

        If a durable stream has the subject, the call returns once a majority of the stream's copies has the event on
        disk. Subscribers get the event after that.

        One task's events reach each subscription in sending order, at any size, unless they differ in `priority`.

        A full subscription with `policy="wait"` makes the publisher wait while it makes progress. The other nodes get
        the event first.

        Args:
            subject: Tokens joined by dots, such as `orders.eu.created`.
            payload: Plain values, a dataclass or a `msgspec.Struct`.
            delivery: `at_least_once` buffers the event on this node, and returns. The node resends it until each
                current subscriber handles it or dies, or the deadline passes. `effectively_once` adds deduplication.
                See docs/explanation/delivery.md.
            causal: A label for causal order. The event follows every event with this label that this node has received
                or published. Implies at-least-once delivery.
            confirm: Wait until every receiver has queued the message. Implies at-least-once delivery.
            key: A partition key. Events with one key stay in order. They reach one node of a consumer group while the
                group is stable.
            priority: -4 to 4. Higher priorities leave the send queue first, without starving lower priorities.
            latest: A conflation name. The message replaces an unsent message with this name and the same destination.
            when_full: `wait` or `refuse` when a send queue is full. None waits. With `delivery`, it concerns the resend
                buffer, and None uses `delivery.when_full`.
            headers: Baggage for the handler and for every message that the handler sends.
            id: Stores the event once within the stream's `dedup_window`. The subject must belong to a durable stream.
            durable: Raise an error unless a stream stores the event.
            copy: False lends the payload's arrays and buffers to the node, which saves one copy. Do not change them
                before `flush`. By default, the receiver gets them as they were when the send returned.

        Returns:
            The number of receiving nodes, including this node; 0 without subscribers. With `delivery`, members of
            consumer groups count too. With `id` or `durable`, the number is an `fdn.Published`, whose `duplicate` says
            whether the stream has dropped the event.

        Raises:
            BadRequest: An argument is invalid, or the payload cannot be encoded, or `App.publishes` refuses it.
            DeadlineExceeded: Back-pressure, confirmation or storing outlasted the deadline.
            NotFound: No stream stores the subject, although `id`, `durable` or a declaration demands one.
            Overloaded: A queue is full, and `when_full` is `refuse`. The other receivers have the event, except with
                `delivery`. Also raised when the stream's disks are full.
            Unreachable: With `confirm`, receivers were lost before they accepted the event. The error names them.
                The node has met none of the nodes that its settings name, or with `id` or `durable` not its cluster.
        """
        if get_ident() != self._thread:
            self._check_running()
        if payload is None or payload is ...:
            payload = payload_of(subject, payload)
        if options:  # not named parameters, whose defaults would cost each message as much as building its envelope
            headers = options.pop("headers", None) or None
            if self._publish_is_direct:
                if not options or (len(options) == 1 and "key" in options):
                    key = options.get("key")
                    return self._publish(subject, payload, headers, None if key is None else SendOptions(key))
                return self._events.publisher.defer(headers, self._publish_by_options, subject, payload, **options)
            if headers:
                return with_headers(headers, self._publish_by_options, subject, payload, **options)
            return self._publish_by_options(subject, payload, **options)
        publish = self._publish  # CPython calls a local faster than a function that is an attribute
        return publish(subject, payload)

    async def flush(self, timeout: Duration | None = None) -> int:
        """Wait until every message sent with `delivery=` is acknowledged or abandoned.

        It does not wait for the copies that the node keeps for a silent or wedged member. After casts, it waits up to
        0.75 s for their receivers to accept the arguments.

        Afterwards, the sender may change the arrays and buffers that it has lent with `copy=False`.

        Args:
            timeout: The time limit. None uses `calls.timeout_s`.

        Returns:
            The number of copies abandoned since the last flush, because a receiver died, or stayed silent, or a
            deadline passed. `DeliveryGivenUp` facts give the details. A cast counts too if no instance has accepted its
            arguments, and the log gives the reason.

        Raises:
            DeadlineExceeded: Receivers did not acknowledge in time, or a socket still reads a lent buffer.
        """
        timeout = check_timeout(timeout)
        self._check_running()
        ends_at = self._acked_delivery.ends_at(self.settings.calls.timeout_s if timeout is None else timeout)
        for link in self._data.links.all_links():
            link.copy_lent()  # a slow receiver must not make this sender wait
        # weak references to the lent buffers that ZeroMQ has not sent yet
        lent = in_sockets()
        # each weak reference dies when its socket has sent the buffer
        while lent := [buffer for buffer in lent if buffer() is not None]:
            if self._loop.time() >= ends_at:
                raise DeadlineExceeded(
                    f"a socket still reads {len(lent)} buffer(s) that copy=False has lent",
                    hint="flush again before you change them, pass a longer timeout, or omit copy=False",
                )
            await self._caller.sleep(_SOCKET_POLL_S)
        # This comes after the wait that may raise, because it resets the count.
        abandoned = await self._acked_delivery.flush(max(0.0, ends_at - self._loop.time()))
        return abandoned + await self._barrier.flush_casts(ends_at)

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        policy: Literal["wait"] = "wait",
        **options: Unpack[_NodeSubscribeOptions],
    ) -> Subscription[Event[T]]: ...

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        policy: str,
        **options: Unpack[_NodeSubscribeOptions],
    ) -> Subscription[Event[T] | Gap]: ...

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        policy: str = "wait",
        durable: str,
        since: "Moment | None" = None,
        backoff: Duration | None = None,
        **options: Unpack[_NodeSubscribeOptions],
    ) -> "DurableSubscription[T]": ...

    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: "TypeForm[T] | None" = None,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
        durable: str = "",
        since: "Moment | None" = None,
        backoff: Duration | None = None,
        processes: int | str = 0,
        threads: int = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        handler_timeout: Duration | None = None,
        latest: bool = False,
    ) -> "Subscription[Any] | DurableSubscription[T]":
        """Subscribe to a subject or pattern. Iterate over the result, or pass `handler`.

        The call returns when all reachable members know of the subscription, so later events arrive. The result's
        `unaware` names the members that did not confirm.

        Args:
            pattern: A subject. `*` matches one token, and a final `>` matches one or more tokens.
            handler: Runs for each event, with the payload decoded by its annotation. A plain `def` runs inline on the
                event loop.
            payload: The payload type for iteration. None yields plain values. Events of another type are logged and
                dropped.
            queue: A consumer group. Each event reaches one member of the group in the whole cluster.
            policy: The action when the queue is full: `wait`, `drop_oldest` or `drop_newest`. `wait` makes the
                publishers of the matching subjects wait. Other subjects go on.
            queue_max: The queue's capacity in events. None uses `events.queue_max`.
            concurrency: The number of concurrent runs of an `async def` handler. Above 1, events start in order and may
                finish in any order.
            ordered_by: Keeps events with one key sequential under `concurrency`. Pass the name of a payload field or
                handler parameter, or a function of the handler's arguments.
            retries: The number of reruns after the handler raises. The pauses double from 0.1 s to 5 s, unless it
                raises `fdn.RetryAfter`. None is 5 for an at-least-once or durable event, and otherwise 0.
            timeout: The time limit for the members' confirmations. None uses the node's `events.subscribe_timeout_s`; 0
                does not wait.
            durable: The name of a durable group on the streams that store `pattern`. Its consumers share the events,
                and its position survives every restart. After `retries` redeliveries, a failing event becomes a dead
                letter. See docs/how-to/durable-streams.md.
            since: Where a new durable group starts: `"now"`, or a moment as in `replay`. None is the oldest event.
            backoff: A durable subscription's first pause after a failure; the pauses double. None is 0.5 s.
            processes: The number of worker processes that run the handler, or "auto" for one on each core. It also
                becomes the `concurrency`, unless that is above 1. See docs/how-to/use-all-cores.md.
            threads: The number of threads that run a plain `def` handler, instead of `processes`.
            memory: The limit of a worker process's memory, such as "512MiB".
            recycle_after: The number of events after which a worker process is replaced.
            handler_timeout: The time limit of one run. A run beyond it fails with `WorkerTimeout`. A plain `def` needs
                `threads` or `processes`. See docs/how-to/slow-receivers.md.
            latest: Keep only the newest waiting event of each subject, and never slow a publisher of at-most-once
                events. Acknowledged events are not replaced. A durable subscription refuses the option.

        Raises:
            ConfigError: The pattern, the handler or an option is invalid.
            Overloaded: The node has too many subscriptions, or their names exceed its record.
            NotFound: With `durable`, no stream stores `pattern`.
            Conflict: The durable group exists with another `pattern` or `ordered_by`.
        """
        check_latest(latest, is_durable=bool(durable))
        given_handler = handler
        # `pool` holds only the limits, or None without `processes` and `threads`
        if pool := subscription_pool_limits(
            pattern, handler, processes, threads, handler_timeout, memory, recycle_after
        ):
            self._check_running()
            concurrency = pool.size if concurrency == 1 else concurrency
            pooled = self._pooled_handler(pattern, handler, pool, concurrency)
            # the node subscribes a stub with the handler's signature, which awaits the pool
            handler = inject(pooled.make_stub(), self._injected)
        elif (handler := limited_handler(pattern, handler, handler_timeout)) is not None:
            handler = self._runner.wrap_for_loop("subscription", pattern, handler, has_node=False)
        if handler is not None and payload is not None:
            self._check_payload_option(pattern, handler, payload)
        subscription: Subscription[Any] | DurableSubscription[Any]
        # `since` and `backoff` are options of durable subscriptions only
        if durable or since is not None or backoff is not None:
            subscription = await self._subscribe_durably(
                pattern,
                handler,
                payload=payload,
                timeout=timeout,
                queue=queue,
                retries=retries,
                durable=durable,
                since=since,
                backoff=backoff,
                policy=policy,
                queue_max=queue_max,
                concurrency=concurrency,
                ordered_by=ordered_by,
            )
        else:
            timeout_s = to_seconds("timeout", timeout, error=ConfigError)
            self._check_running()
            subscription = self._events.add(
                pattern,
                handler,
                queue=queue,
                policy=policy,
                queue_max=queue_max,
                concurrency=concurrency,
                ordered_by=ordered_by,
                retries=retries,
                latest=latest,
                decoder=PLAIN if payload is None else event_decoder(payload, self._kernel.identity.may_note),
            )
        note_on_node(self, f"the subscription to {pattern}", given_handler, subscription, lambda it: not it.closed)
        if (owner := current_owner()) is not None:
            owner.add(self._subscription_as_receiver(subscription, has_handler=handler is not None))
        if isinstance(subscription, Subscription):
            await self._events.announced(subscription, timeout_s)
        if pool:
            self._pools.close_with(subscription, pooled)
        return subscription

    def _subscription_as_receiver(self, subscription: Any, *, has_handler: bool) -> OwnedReceiver:
        """Return the means to end a subscription of a child's run. A draining node ends its handlers by itself."""
        if not has_handler:
            return OwnedReceiver(lambda: not subscription.closed, subscription.close)
        return OwnedReceiver(
            lambda: self._state == "running" and not self._draining and not subscription.closed,
            subscription.drain,
            subscription._abort,
            subscription._leave if isinstance(subscription, Subscription) else None,
        )

    def _check_payload_option(self, pattern: str, handler: Callable[..., Any], payload: Any) -> None:
        """Raise `ConfigError` if `payload=` differs from the type in the handler's annotation."""
        # the handler's single payload parameter, or None
        declared = signature_of(f"of {pattern}", handler, selects=True).single
        if declared is None or declared.type != decoder_for(payload).type:
            raise ConfigError(
                f"the subscription to {pattern} has payload=, and a handler with another annotation",
                hint="omit payload=, and annotate the handler's parameter with that type",
            )

    async def _subscribe_durably(
        self, pattern: str, handler: Any, timeout: Duration | None, **options: Any
    ) -> "DurableSubscription[Any]":
        self._check_running()
        part, timeout_s = await self._parts.load("consumers"), to_seconds("timeout", timeout, error=ConfigError)
        subscription: DurableSubscription[Any] = await part.subscribe(pattern, handler, timeout_s, **options)
        return subscription

    # -- the send path

    def _enable_publish(self, check: "PayloadCheck | None" = None) -> None:
        """Bind `publish` to the shortest code path that the settings, observers, interceptors and `check` allow."""
        # both wrappers report to the observer; the eager one adds no coroutine to a send that ends at once
        publish = observed_eagerly(self._observer, "event.out", self._events.publisher.publish)
        publish_with = observed(self._observer, "event.out", self._events.publisher.publish_with)
        self._send_acked_event = observed(
            self._observer,
            "event.out",
            self._recorder.timed("event.out", lambda *event: self._acked.get().publish(*event)),
        )
        is_direct = publish == self._events.publisher.publish
        if check is not None:
            publish = check.before(publish)
            publish_with = check.before(publish_with)
            self._send_acked_event = check.before(self._send_acked_event)
        self._publish, self._publish_with = publish, publish_with
        if self.settings.events.parallelism > 1:
            # only the path with options chooses among the parallel connections to a peer
            self._publish = lambda subject, payload: publish_with(subject, payload, NO_OPTIONS)
        if self._interceptors:
            self._send_event = compose_one_way(self._interceptors, publish, publish_with)
            self._publish = self._publish_with = self._publish_intercepted
        self._publish_is_direct = is_direct and self._publish is publish

    def _disable_publish(self) -> None:
        """Make `publish` raise, because the node is not running."""
        self._publish = self._publish_with = self._refuse_send
        self._publish_is_direct = False

    def _publish_by_options(
        self,
        subject: str,
        payload: Any,
        *,
        delivery: DeliveryClass | None = None,
        causal: str | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        id: str | None = None,
        durable: bool = False,
        copy: bool = True,
    ) -> Awaitable[int]:
        """Publish an event that has options. It selects acknowledged delivery or the at-most-once path."""
        # None makes no demand; an empty id demands a durable stream, without deduplication
        id = valid_event_id(id) if id is not None else "" if durable else None
        if delivery is not None or causal is not None or confirm:
            options = send_options(key, priority, latest, when_full, self.settings.delivery.when_full)
            guarantees = delivery_guarantees(delivery, causal, confirm, options if id is None else options.with_id(id))
            # None means at-most-once
            if guarantees is not None:
                return self._publish_acked(subject, payload, guarantees)
        if key is None and priority is None and latest is None and when_full is None and id is None and copy:
            return self._publish(subject, payload)
        options = send_options(key, priority, latest, when_full, "wait", copy=copy)
        return self._publish_with(subject, payload, options if id is None else options.with_id(id))

    async def _publish_acked(self, subject: str, payload: Any, guarantees: DeliveryGuarantees) -> int:
        """Publish an event with acknowledged delivery, through the interceptors if there are any."""
        self._check_running()
        if not self._interceptors:
            return await self._send_acked_event(subject, payload, guarantees)
        send = compose_send(self._interceptors, lambda out: self._send_acked_event(out.target, out.payload, guarantees))
        sent: int = await send(Outgoing(subject, payload, is_call=False, timeout_s=None, is_event=True))
        return sent

    async def _publish_intercepted(self, subject: str, payload: Any, options: SendOptions | None = None) -> int:
        """Publish an at-most-once event through the interceptors."""
        if options is None and self.settings.events.parallelism > 1:
            options = NO_OPTIONS
        # `is_call` is False, and an event has no `timeout_s`
        sent: int = await self._send_event(Outgoing(subject, payload, False, None, is_event=True, options=options))
        return sent
