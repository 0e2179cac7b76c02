"""To everybody who wants it: `publish`, `subscribe`, and `flush` for what is to be acknowledged."""

from collections.abc import Awaitable, Callable, Mapping
from threading import get_ident
from typing import Any, Literal, overload

from fdn.assembly import Assembly
from fdn.durations import Duration, to_seconds
from fdn.errors import ConfigError
from fdn.events.delivery.classes import DeliveryClass, Promise, promise
from fdn.events.handlers import OrderedBy
from fdn.events.queue import Gap
from fdn.events.subscriptions import Event, Subscription
from fdn.messages.interceptors import Outgoing, compose_send
from fdn.messages.observers import observed, observed_eagerly
from fdn.messages.payloads import PLAIN, decoder_for
from fdn.runtime.send_options import NO_OPTIONS, Key, SendOptions
from fdn.verbs.options import T, WhenFull, check_timeout, send_options, with_headers

__all__ = ("EventVerbs",)


class EventVerbs(Assembly):
    """A node as far as it publishes and subscribes."""

    __slots__ = ()
    _publish: Callable[[str, Any], Awaitable[int]]
    _publish_with: Callable[[str, Any, SendOptions], Awaitable[int]]

    @overload
    def publish(self, subject: str, payload: Any = None) -> Awaitable[int]: ...

    @overload
    def publish(
        self,
        subject: str,
        payload: Any = None,
        *,
        delivery: DeliveryClass | None = None,
        causal: str | None = None,
        confirm: bool = False,
        key: Key | None = None,
        priority: int | None = None,
        latest: str | None = None,
        when_full: WhenFull | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Awaitable[int]: ...

    def publish(self, subject: str, payload: Any = None, **options: Any) -> Awaitable[int]:
        """Await it to send to every node that wants the subject: at most once, unless `delivery` says more.

        Events from one task to one subscription arrive in order, as long as there is one lane (`events.parallelism`),
        nobody gives a priority and none goes in pieces (`data.chunk_bytes`); those of one key and one priority always
        do. It waits while a receiver grants no credit, which is while a subscription there that waits
        (`policy="wait"`) is full; the others have got the event before that.

        Args:
            subject: Tokens joined by dots: `orders.eu.created`.
            payload: As for `call`.
            delivery: `at_most_once`; `at_least_once`: kept here, and sent again, until every node that wants it
                now has handled it, or is dead, or the deadline has passed; `effectively_once`: and handed over there
                once. It returns when it is kept. See docs/explanation/delivery.md for what that promises, and what not.
            causal: A label: handed over behind every event of the label that this node had been handed, or had
                published, before. At least once.
            confirm: Return only when all receivers have queued it. At least once.
            key: Events of one key arrive in the order of publishing; within a queue group they go to the same node, as
                long as the group's nodes stay the same.
            priority: As for `cast`.
            latest: As for `cast`: the event of this name and subject that has not left yet is replaced.
            when_full: `wait` for room in the queues to the nodes, or `refuse`; None waits, with `delivery` it takes
                `delivery.when_full`: that is about what waits for its acknowledgement here.

        Returns:
            To how many nodes it was sent, this one included; 0, and no error, if nobody is interested. With `delivery`
            to how many nodes and members of queue groups.

        Raises:
            BadRequest: The subject is none, or the payload cannot be sent.
            DeadlineExceeded: A receiver granted no credit in time; with `confirm`: not all have accepted it in time.
            Overloaded: There is no room to a receiver, and it should not wait; the others have got it. With `delivery`:
                nobody has.
            Unreachable: With `confirm`: some were lost, and had not accepted it; it names them.
        """
        if get_ident() != self._thread:
            raise self._out_of_place()
        if options:  # not parameters of their own, whose defaults would cost every message as much as its envelope
            if headers := options.pop("headers", None):
                return with_headers(headers, self._publish_as, subject, payload, **options)
            return self._publish_as(subject, payload, **options)
        return self._publish(subject, payload)

    async def flush(self, timeout: Duration | None = None) -> int:
        """Return when all that was sent with `delivery=` is acknowledged, or was given up.

        Args:
            timeout: Seconds; None takes `calls.timeout_s`.

        Returns:
            How many copies of messages were given up since the last flush, because their nodes died or their deadlines
            had passed; `DeliveryGivenUp` facts tell more.

        Raises:
            DeadlineExceeded: Some have not acknowledged in time; it names them.
        """
        timeout = check_timeout(timeout)
        self._check_running()
        return await self._courier.flush(timeout)

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: type[T] | None = None,
        queue: str = "",
        policy: Literal["wait"] = "wait",
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int = 0,
        timeout: Duration | None = None,
    ) -> Subscription[Event[T]]: ...

    @overload
    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: type[T] | None = None,
        queue: str = "",
        policy: str,
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int = 0,
        timeout: Duration | None = None,
    ) -> Subscription[Event[T] | Gap]: ...

    async def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = None,
        *,
        payload: type[T] | None = None,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int = 0,
        timeout: Duration | None = None,
    ) -> Subscription[Any]:
        """Get the events of a subject, or of all that match a pattern; `async for event in subscription`.

        When it returns, every member that can be reached knows of it, so that what is published anywhere from then on
        arrives; those that do not know are named in its `unaware`.

        Args:
            pattern: A subject; `*` stands for one token, `>` at the end for the rest, at least one.
            handler: Run it for each event, instead of iterating: its payload typed by its annotation, as a service's.
                A plain `def` runs where the event arrives, an `async def` one event after the other.
            payload: The type of the payload, for an iterator; None gives plain values.
            queue: A queue group: one member of it in the whole cluster gets each event.
            policy: When `queue_max` events wait: `wait` (the publishers' nodes wait, for everything that they publish
                to this node), `drop_oldest` or `drop_newest`.
            queue_max: None takes `events.queue_max`.
            concurrency: Events that an `async def` handler may work on at once; above 1 they only begin in order.
            ordered_by: Then those with the same key are still handled one after the other: the name of an attribute of
                the payload (or of a key, where it is a map; or of one of several parameters), or a function of the
                handler's arguments.
            retries: How often a handler that raises runs again, after pauses that double from 0.1 s to 5 s.
            timeout: Seconds to wait for the members; None takes `events.subscribe_timeout_s`, 0 does not wait.

        Raises:
            ConfigError: The pattern, policy, group or handler is not possible.
            Overloaded: There are too many subscriptions, or their names do not fit into the node's record.
        """
        timeout = to_seconds("timeout", timeout, error=ConfigError)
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
            decoder=PLAIN if payload is None else decoder_for(payload),  # type: ignore[arg-type]
        )
        await self._events.announced(subscription, timeout)
        return subscription

    # -- how they leave

    def _open_events(self) -> None:
        """Bind `publish` to the shortest way that the settings and interceptors leave it."""
        publish = observed_eagerly(self._observer, "event.out", self._events.publisher.publish)
        publish_with = observed(self._observer, "event.out", self._events.publisher.publish_with)
        self._publish_kept = observed(
            self._observer, "event.out", self._recorder.timed("event.out", self._courier.publish)
        )
        self._publish, self._publish_with = publish, publish_with
        if self.settings.events.parallelism > 1:
            self._publish = lambda subject, payload: publish_with(subject, payload, NO_OPTIONS)
        if self._interceptors:
            self._send_event = compose_send(
                self._interceptors,
                lambda out: (
                    publish_with(out.target, out.payload, out.options)
                    if out.options is not None
                    else publish(out.target, out.payload)
                ),
            )
            self._publish = self._publish_with = self._send_publish

    def _shut_events(self) -> None:
        self._publish = self._publish_with = self._refuse_publish

    def _publish_as(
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
    ) -> Awaitable[int]:
        if delivery is not None or causal is not None or confirm:
            options = send_options(key, priority, latest, when_full, self.settings.delivery.when_full)
            asked = promise(delivery, causal, confirm, options)
            if asked is not None:
                return self._publish_surely(subject, payload, asked)
        if key is None and priority is None and latest is None and when_full is None:
            return self._publish(subject, payload)
        return self._publish_with(subject, payload, send_options(key, priority, latest, when_full, "wait"))

    async def _publish_surely(self, subject: str, payload: Any, asked: Promise) -> int:
        self._check_running()
        if not self._interceptors:
            return await self._publish_kept(subject, payload, asked)
        send = compose_send(self._interceptors, lambda out: self._publish_kept(out.target, out.payload, asked))
        sent: int = await send(Outgoing(subject, payload, is_call=False, timeout_s=None, is_event=True))
        return sent

    async def _send_publish(self, subject: str, payload: Any, options: SendOptions | None = None) -> int:
        if options is None and self.settings.events.parallelism > 1:
            options = NO_OPTIONS
        sent: int = await self._send_event(Outgoing(subject, payload, False, None, is_event=True, options=options))
        return sent

    async def _refuse_publish(self, subject: str, payload: Any, options: SendOptions | None = None) -> int:
        self._check_running()
        raise AssertionError("unreachable: a running node publishes")
