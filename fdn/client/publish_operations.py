"""The operations with which a client publishes events, and sends casts with acknowledged delivery. No I/O.

An event is published in one of three ways:

- If a durable stream stores its subject, it gets a deduplication id, and is resent until a node acknowledges it.
- Otherwise, with at-least-once or effectively-once `delivery`, it is resent in the same way, without that id.
  `fdn.client.kept_messages` keeps such an event or cast until its node has delivered it.
- Otherwise it is only queued, and `flush` reports a possible loss.

The client caches the streams' subjects in `_is_stored`. The cache is current while `_stored_as_of` equals
`Core.stream_changes`, which rises when a node announces a change, and when `events` connects to a node with streams.

`fdn.client.client_operations` describes the type `Steps`, and the fast paths `try_*` and `begin_*`.
"""

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.client.bodies import plain
from fdn.client.call_retries import RETRY_BACKOFF_S
from fdn.client.client_link import ClientLink
from fdn.client.client_operations import ClientOperations, Steps, node_timeout_s
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, Meta, encode, headers_of, valid_target
from fdn.client.handshake import DELIVERY_REPORTS
from fdn.client.pending import Pending
from fdn.client.scopes import has_own_expiry
from fdn.client.signals import Wait
from fdn.errors import BadRequest, DeadlineExceeded, Error, NotFound, Unreachable, VersionMismatch, may_have_run
from fdn.messages.published import Published, reused_id_error
from fdn.messages.subject_matching import PatternTrie, valid_event_id, valid_subject
from fdn.values.durations import Duration
from fdn.values.type_notes import always_note

if TYPE_CHECKING:
    from fdn.client.kept_messages import KeptMessage, KeptMessages

__all__ = ("PublishOperations",)

_USUAL_ACK_S: Final = 0.25  # an event that stays unacknowledged for longer may wait for a full receiver
_DELIVERIES: Final = ("at_most_once", "at_least_once", "effectively_once")
# The payload of `fdn.stream.subjects`. It requests a map that also says whether the list is complete.
_DETAILED: Final = {"detailed": True}
_SUBJECTS_MAX: Final = 1024  # the size of the cache of which subjects a durable stream stores
_SEQUENCE_MASK: Final = 2**63 - 1


class PublishOperations:
    """Publishes the events of one client, and knows which subjects the durable streams store."""

    def __init__(self, operations: ClientOperations, clock: Callable[[], float]) -> None:
        self._operations = operations
        self._core = operations.core
        self._connection = operations.core.connection
        self._clock = clock
        self._is_stored = _matcher(())  # validates a subject, and returns whether a durable stream stores it
        self._stored_patterns: set[str] = set()
        self._stored_as_of = 0  # the value of `core.stream_changes` for which `_is_stored` is current

    def try_publish(self, subject: str, payload: Any, headers: Any, send_options: Mapping[int, Any]) -> bool:
        """Queue an event that no stream stores, if that needs no wait.

        Otherwise return False, and the caller must use `publish`.
        """
        core = self._core
        if type(subject) is not str or not self._operations.can_send_now("events", subject) or core.failover.due_at:
            return False
        if self._stored_as_of != core.stream_changes or self._is_stored(subject):
            return False
        core.publish(subject, encode(payload, core.may_note), headers and headers_of(headers), send_options)
        return True

    def publish(
        self,
        subject: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None = None,
        retry_id: str = "",
    ) -> Steps[None]:
        """Publish an event at most once. If a durable stream stores the subject, wait until the event is stored.

        A caller that may repeat the event passes `retry_id`, by which that stream deduplicates it.
        """
        valid_subject(subject)
        body, headers = encode(payload, always_note), headers_of(headers)
        if self._core.failover.due_at:
            yield from self._leave_cut_off_node()
        if not self._operations.can_send_now("events", subject):
            yield from self._operations.wait_sendable_one_way("events", subject)
        if (
            not self._core.stream_changes
            # No id. None means that no stream stores the subject.
            or (yield from self._store(subject, body, headers, send_options, None, retry_id)) is None
        ):
            if self._connection.links["events"].fences:  # the client has moved while it asked for the streams
                yield from self._operations.wait_sendable_one_way("events", subject)
            self._core.publish(subject, body, headers, send_options)

    def _leave_cut_off_node(self) -> Steps[None]:
        """Wait briefly for a move, if a partition has cut the node off from subscribers."""
        failover, since = self._core.failover, self._clock()
        while self._clock() < (until := failover.on_one_way(since, self._clock())):
            yield Wait(failover.changed, until)
            self._operations.check_open()

    def begin_storing(
        self, subject: str, payload: Any, send_options: Mapping[int, Any], retry_id: str = "", timeout_s: float = 0.0
    ) -> Pending | None:
        """Queue an event of a known durable stream, if that needs no wait. Otherwise return None.

        This fast path avoids the generators of `publish`. After None, use `publish`. If the result fails, go on with
        `finish_storing`. `publish` describes `retry_id`. A `timeout_s` of 0 is the client's timeout.
        """
        if not self._is_stored(subject) or self._stored_as_of != self._core.stream_changes:
            return None
        if not self._operations.can_send_now("events", subject) or not self._connection.links["events"].has_streams:
            return None
        pending = self._new_event(subject)
        if timeout_s:
            pending.deadline_at = self._clock() + timeout_s
        meta = {**send_options, Meta.DEDUP_ID: retry_id or self._id_of(pending)}
        self._send_event(pending, encode(payload, self._core.may_note), None, meta)
        return pending

    def finish_storing(self, pending: Pending, send_options: Mapping[int, Any]) -> Steps[None]:
        """Finish publishing an event from `begin_storing` that has not succeeded at once."""
        assert pending.outgoing is not None
        body, meta = pending.outgoing.body, pending.outgoing.meta or {}
        # No stream is demanded: if the stream was deleted, publish a plain event.
        if (yield from self._send_to_stream(pending, body, None, meta, False)) is None:
            self._core.publish(pending.target, body, None, send_options)

    def publish_acknowledged(
        self,
        subject: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        delivery: str | None,
        id: str | None = None,
        durable: bool = False,
        confirm: bool = False,
    ) -> Steps[Published | None]:
        """Publish an event with an acknowledgement, and retry at other nodes until one has accepted it.

        Return a `Published` receipt if `id` or `durable` is given, and otherwise None.
        """
        valid_subject(subject)
        # From here on, None demands no stream, and "" demands a stream without giving an id.
        id = valid_event_id(id) if id is not None else "" if durable else None
        send_options = self._with_delivery(send_options, delivery, confirm)
        if Meta.DELIVERY not in send_options and id is None:
            yield from self.publish(subject, payload, headers, send_options)
            return None
        body, headers = encode(payload, always_note), headers_of(headers)
        deadline_at = yield from self._wait_for_receiver("events", subject)
        published = yield from self._store(subject, body, headers, send_options, id)
        if published is None:
            pending = Pending(subject, "events", self._core.new_number(), deadline_at)
            yield from self._send_until_acknowledged(pending, body, headers, send_options)
        if id is None or published is None:
            return None
        if any(published[2:3]):  # only a node of 0.6.0 sends this element
            raise reused_id_error(subject)
        return Published(published[0], published[1] if id else False)

    def begin_acknowledged(
        self, subject: str, payload: Any, send_options: Mapping[int, Any], timeout_s: float
    ) -> "Steps[tuple[KeptMessages, KeptMessage]]":
        """Queue one attempt of an at-least-once event, for a caller that awaits many ACKs and repeats by itself."""
        deadline_at = yield from self._wait_for_receiver("events", subject)
        pending = Pending(subject, "events", self._core.new_number(), deadline_at + timeout_s)
        meta = self._core.meta_of(None, self._with_delivery(send_options, "at_least_once", confirm=False))
        kept, message = self._keep(pending, encode(payload, always_note), meta)
        yield from self._wait_for_turn(kept, message, "events", deadline_at)
        kept.send(message, pending)
        pending.signal.add(functools.partial(kept.end_attempt, message))
        return kept, message

    def is_stored(self, subject: str) -> Steps[bool]:
        """Return whether a durable stream stores a subject, as far as the node knows."""
        if self._stored_as_of != self._core.stream_changes:
            yield from self._fetch_stream_subjects(subject)
        return self._is_stored(subject)

    def cast_acknowledged(
        self,
        target: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any],
        delivery: str | None,
        confirm: bool,
    ) -> Steps[None]:
        """Send a cast with an acknowledgement, and retry at other nodes until one has accepted it."""
        send_options = self._with_delivery(send_options, delivery, confirm)
        if Meta.DELIVERY not in send_options:
            yield from self._operations.cast(target, payload, headers, send_options)
            return
        valid_target(target)
        if Meta.MATCH in send_options:
            raise BadRequest("match= cannot be combined with acknowledged delivery", hint="omit one of them")
        body, headers = self._operations.body_of(target, payload), headers_of(headers)
        deadline_at = yield from self._wait_for_receiver("data", target)
        pending = Pending(target, "data", self._core.new_number(), deadline_at)
        yield from self._send_until_acknowledged(pending, body, headers, send_options)

    def flush(self, timeout: Duration | None) -> Steps[int]:
        """Act as `ClientOperations.flush`, and wait until the receivers have acknowledged the kept messages.

        Return the number of copies that were given up since the last flush.
        """
        deadline_at = self._operations.deadline_at(timeout)
        for channel, kept in list(self._core.kept.items()):
            while True:
                yield from self._wait_for_turn(kept, None, channel, deadline_at)
                try:
                    for link in [it for it in kept.links() if it.ready]:
                        yield from self._wait_for_receivers(link, deadline_at)
                except Unreachable:
                    if not self._core.reconnects:
                        raise
                if not kept.is_repeating:
                    break
        yield from self._operations.flush(
            max(deadline_at - self._clock(), _USUAL_ACK_S) if self._core.kept else timeout
        )
        abandoned = 0
        for kept in self._core.kept.values():
            abandoned += kept.abandoned
            kept.abandoned = 0
        return abandoned

    def _wait_for_receivers(self, link: ClientLink, deadline_at: float) -> Steps[None]:
        ping = self._core.confirm(link, "acknowledged")
        ping.deadline_at = deadline_at
        try:
            yield from self._operations.wait_for_reply(ping)
        except DeadlineExceeded:
            raise DeadlineExceeded(
                f"not acknowledged in time by the receivers of {link.endpoint}",
                hint="the messages are still kept and retransmitted; allow more time, or see `fdn members` for a "
                "stalled node",
            ) from None
        finally:
            self._core.forget(ping)

    def _with_delivery(
        self, send_options: Mapping[int, Any] | None, delivery: str | None, confirm: bool
    ) -> Mapping[int, Any]:
        """Add the meta that requests acknowledged delivery, unless the message goes at most once."""
        if delivery is not None and delivery not in _DELIVERIES:
            raise BadRequest(f"delivery={delivery!r}", hint=f"expected {', '.join(_DELIVERIES)}")
        if delivery == _DELIVERIES[0] and confirm:
            raise BadRequest("confirm=True with delivery='at_most_once'", hint="ask for 'at_least_once'")
        if delivery in (None, _DELIVERIES[0]) and not confirm:
            return send_options or {}
        meta = {**(send_options or {}), Meta.DELIVERY: [int(bool(confirm))]}
        if Meta.LATEST in meta:
            raise BadRequest(
                f"latest={meta[Meta.LATEST]!r} cannot be combined with acknowledged delivery",
                hint="omit latest=: a superseded message never arrives",
            )
        if not has_own_expiry():  # as on a node, an inherited deadline expires no such message
            meta.pop(Meta.EXPIRES_MS, None)
        if delivery == _DELIVERIES[2]:
            # Every node gets the same origin and number, from 1 to 2**63 - 1, so that a duplicate is recognised.
            meta[Meta.ORIGIN] = self._core.node
            meta[Meta.SEQUENCE] = self._core.new_number() & _SEQUENCE_MASK or 1
        return meta

    def _wait_for_receiver(self, channel: str, target: str) -> Steps[float]:
        """Wait until an acknowledged message may be sent. Return the deadline for its ACK."""
        operations = self._operations
        if self._core.failover.due_at:
            yield from self._leave_cut_off_node()
        if operations.can_send_now(channel, target) and not self._connection.links[channel].allowances.left:
            return operations.deadline_at(None)
        yield from operations.wait_unfenced(channel, target)
        deadline_at = operations.deadline_at(None)
        yield from operations.wait_sendable(channel, deadline_at, target, is_one_way=True, is_acknowledged=True)
        # The wait for a receiver that makes progress leaves the acknowledgement its time.
        return operations.deadline_at(None) if operations.current_progress_timeout_s() else deadline_at

    def _store(
        self,
        subject: str,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        id: str | None,
        retry_id: str = "",
    ) -> Steps[Sequence[Any] | None]:
        """Publish an event if a durable stream stores its subject, and wait until it is stored.

        An `id` other than None demands a stream; it may be empty.

        Returns:
            The number of receivers, and whether the event was a duplicate. None for a subject without a stream.
        """
        is_known = self._is_stored(subject)
        # The client may have moved to a node that knows no stream, or may not know of a new stream yet.
        is_in_doubt = not self._connection.links["events"].has_streams if is_known else id is not None
        if is_in_doubt or self._stored_as_of != self._core.stream_changes:
            refusal = yield from self._fetch_stream_subjects(subject)
            is_known = self._is_stored(subject)
            if refusal is not None and (id is not None or is_known):
                # No value of `stream_changes` matches, so the next event fetches the subjects again.
                self._stored_as_of = -1
                raise refusal
        if not is_known:
            if id is None:
                return None
            demand = "id=" if id else "durable=True"
            raise NotFound(f"no stream stores {subject!r}, and {demand} needs one", hint="run `fdn stream create`")
        pending = self._new_event(subject)
        send_options = {**(send_options or {}), Meta.DEDUP_ID: id or retry_id or self._id_of(pending)}
        return (yield from self._send_to_stream(pending, body, headers, send_options, id is not None))

    def _new_event(self, subject: str) -> Pending:
        return Pending(subject, "events", self._core.new_number(), self._operations.deadline_at(None))

    def _id_of(self, pending: Pending) -> str:
        """Return a deduplication id for an event without one. A stored event needs it, because it may be retried."""
        return f"{self._core.node}/{pending.number:x}"

    def _send_to_stream(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any],
        demands_stream: bool,
    ) -> Steps[Sequence[Any] | None]:
        """Send an event to its stream, and return the receipt.

        Return None if the stream has just been deleted, unless `demands_stream` is set.
        """
        try:
            receipt: Sequence[Any] = yield from self._send_until_acknowledged(pending, body, headers, send_options)
        except NotFound:
            yield from self._fetch_stream_subjects(pending.target)
            if demands_stream or self._is_stored(pending.target):
                raise
            return None  # the stream has just been deleted
        return receipt

    def _fetch_stream_subjects(self, subject: str) -> Steps[Error | None]:
        """Fetch the subjects of the durable streams.

        Return an error if the node cannot know whether a stream stores `subject`, or else None. The client forgets a
        known subject only after a complete list, from a node that knows the cluster's streams.
        """
        changes, deadline_at, reply = self._core.stream_changes, self._operations.deadline_at(None), None
        while reply is None:
            try:
                reply = yield from self._operations.call(
                    "fdn.stream.subjects", _DETAILED, timeout=None, headers=None, retry=None, channel="coordination"
                )
            except Unreachable:
                if not self._core.reconnects or self._clock() + RETRY_BACKOFF_S >= deadline_at:
                    raise
                yield from self._operations.back_off(RETRY_BACKOFF_S)
        self._stored_patterns = {*reply["subjects"], *(() if reply["complete"] else self._stored_patterns)}
        self._is_stored, self._stored_as_of = _matcher(self._stored_patterns), changes
        # With `cut_off`, the node cannot know any subject. With `unsure`, only a known subject may be published.
        if not reply.get("cut_off") and (not reply.get("unsure") or self._is_stored(subject)):
            return None
        cut_off = f"{self._connection.endpoint} has not met its cluster, so it cannot know which subjects are stored"
        if reply.get("cut_off"):
            self._core.notices.warn_once(cut_off)
        return Unreachable(cut_off, hint="nothing was published; start the nodes that store the streams")

    def _send_until_acknowledged(
        self, pending: Pending, body: bytes, headers: Mapping[str, str] | None, send_options: Mapping[int, Any]
    ) -> Steps[Any]:
        """Send a cast or event, unless it is queued already, and retry at other nodes until one has acknowledged it."""
        # `sent` says whether an earlier attempt has left the client.
        sent, deadline_at, channel = False, pending.deadline_at, pending.channel
        kept = message = None
        if Meta.DELIVERY in send_options:
            kept, message = self._keep(pending, body, self._core.meta_of(headers, send_options))
        while True:
            try:
                if kept is not None and message is not None:
                    yield from self._send_kept(kept, message, pending)
                    deadline_at = pending.deadline_at
                elif pending.outgoing is None:
                    yield from self._operations.wait_sendable("events", deadline_at)
                    self._send_event(pending, body, headers, send_options)
                receipt = plain((yield from self._operations.wait_for_reply(pending)))
                # After a retry, "duplicate" is unknown: the stream may have the id from this call's first attempt.
                return (receipt[0], None, *receipt[2:]) if sent and receipt and receipt[1] else receipt
            except Error as error:
                # Mark `error` in place: an earlier attempt may have published the event.
                if sent:
                    may_have_run(error)
                # The fact `nodes` names the receivers that have not confirmed the message.
                if not isinstance(error, Unreachable) or "nodes" in error.facts:
                    raise
                sent = sent or pending.sent  # the connection is lost, and the node may have the event
                if not self._core.reconnects or self._clock() + RETRY_BACKOFF_S >= deadline_at:
                    raise
            finally:
                if kept is not None and message is not None:
                    kept.end_attempt(message)
                self._core.forget(pending)
            yield from self._operations.back_off(RETRY_BACKOFF_S)
            pending = Pending(pending.target, channel, self._core.new_number(), deadline_at)

    def _keep(self, pending: Pending, body: bytes, meta: dict[int, Any]) -> "tuple[KeptMessages, KeptMessage]":
        if (kept := self._core.kept.get(pending.channel)) is None:
            from fdn.client.kept_messages import KeptMessages

            kept = self._core.kept[pending.channel] = KeptMessages(self._core, pending.channel)
        return kept, kept.new_message(pending.target, body, meta)

    def _send_kept(self, kept: "KeptMessages", message: "KeptMessage", pending: Pending) -> Steps[None]:
        """Send one attempt, and wait for the node's answer while the receivers make progress."""
        yield from self._wait_for_turn(kept, message, pending.channel, pending.deadline_at)
        link = self._connection.links[pending.channel]
        if DELIVERY_REPORTS not in link.features and (pending.channel == "data" or message.meta[Meta.DELIVERY][0]):
            raise VersionMismatch(
                f"the node at {link.endpoint} takes no confirm= and no cast with delivery= from a client",
                hint="nothing was sent; upgrade the node",
            )
        kept.send(message, pending)
        yield Wait(pending.signal, min(pending.deadline_at, self._clock() + _USUAL_ACK_S))
        if not pending.over:
            timeout_s = self._operations.current_progress_timeout_s()
            yield from self._operations.flow_waits.for_acknowledgement(self._core.link_of(pending), pending, timeout_s)

    def _wait_for_turn(
        self, kept: "KeptMessages", message: "KeptMessage | None", channel: str, deadline_at: float
    ) -> Steps[None]:
        """Wait for the channel, until no earlier message could arrive behind a new one."""
        while True:
            if not self._operations.can_send_now(channel, ""):
                yield from self._operations.wait_sendable(channel, deadline_at)
            if not (kept.is_repeating if message is None else kept.holds(message)):
                return
            if self._clock() >= deadline_at:
                raise DeadlineExceeded(
                    "earlier messages, from a node that this client has left, are not delivered yet",
                    hint="nothing was sent; allow more time. `fdn problems` names a receiver that hangs",
                )
            yield Wait(kept.changed, deadline_at)
            self._operations.check_open()

    def _send_event(
        self, pending: Pending, body: bytes, headers: Mapping[str, str] | None, send_options: Mapping[int, Any]
    ) -> None:
        """Queue an event for its stream. The node gets a slightly earlier deadline, so its error names the cause."""
        now, meta = self._clock(), self._core.meta_of(headers, send_options)
        deadline_at = now + node_timeout_s(pending.deadline_at - now)
        outgoing = QueuedEnvelope(Kind.EVENT, pending.target, pending.number, body, deadline_at, meta, pending.on_sent)
        self._core.send_acknowledged(pending, outgoing)


def _matcher(patterns: Iterable[str]) -> Callable[[str], bool]:
    """Return a cached function that checks whether any pattern matches a subject.

    For an invalid subject, the function raises as `valid_subject` does.
    """
    known: PatternTrie[bool] = PatternTrie()
    for pattern in patterns:
        known.add(pattern, True)
    return functools.lru_cache(_SUBJECTS_MAX)(lambda subject: bool(known.matching(valid_subject(subject))))
