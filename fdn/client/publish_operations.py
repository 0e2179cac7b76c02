"""The operations with which a client publishes events. No I/O.

An event is published in one of three ways:

- If a durable stream stores its subject, it gets a deduplication id, and is resent until a node acknowledges it.
- Otherwise, with at-least-once or effectively-once `delivery`, it is resent in the same way, without that id.
- Otherwise it is only queued, and `flush` reports a possible loss.

The client caches the streams' subjects in `_is_stored`. The cache is current while `_stored_as_of` equals
`Core.stream_changes`, which rises when a node announces a change, and when `events` connects to a node with streams.

`fdn.client.client_operations` describes the type `Steps`, and the fast paths `try_*` and `begin_*`.
"""

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from fdn.client.bodies import plain
from fdn.client.call_retries import RETRY_BACKOFF_S
from fdn.client.client_operations import ClientOperations, Steps, node_timeout_s
from fdn.client.codec import Meta, encode, headers_of
from fdn.client.pending import Pending
from fdn.client.signals import Wait
from fdn.errors import BadRequest, Error, NotFound, Unreachable, may_have_run
from fdn.messages.published import Published
from fdn.messages.subject_matching import PatternTrie, valid_event_id, valid_subject
from fdn.values.type_notes import always_note

__all__ = ("PublishOperations",)

_USUAL_ACK_S: Final = 0.25  # an event that stays unacknowledged for longer may wait for a full receiver
_DELIVERIES: Final = ("at_most_once", "at_least_once", "effectively_once")
# The payload of `fdn.stream.subjects`. It requests a map that also says whether the list is complete.
_DETAILED: Final = {"detailed": True}
_SUBJECTS_MAX: Final = 1024  # the size of the cache of which subjects a durable stream stores
_SEQUENCE_MASK: Final = 2**63 - 1


class PublishOperations:
    """Publishes the events of one client, and knows which subjects the durable streams store.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, operations: ClientOperations, clock: Callable[[], float]) -> None:
        self._operations = operations
        self._core = operations.core
        self._connection = operations.core.connection
        self._clock = clock
        # the validated headers of the last event; a burst usually repeats them
        self._checked_headers: Mapping[str, str] = {}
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
        body = encode(payload, core.may_note)
        if headers and headers != self._checked_headers:
            self._checked_headers = {**headers_of(headers)}
        core.publish(subject, body, headers and self._checked_headers, send_options)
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
        if not self._operations.can_send_now("events", subject):
            yield from self._operations.wait_sendable_one_way("events", subject)
        if (
            not self._core.stream_changes
            # No id and no redelivery. None means that no stream stores the subject.
            or (yield from self._store(subject, body, headers, send_options, None, False, retry_id)) is None
        ):
            if self._connection.links["events"].fences:  # the client has moved while it asked for the streams
                yield from self._operations.wait_sendable_one_way("events", subject)
            self._core.publish(subject, body, headers, send_options)
            if self._core.failover.due_at:
                self._warn_if_cut_off()

    def _warn_if_cut_off(self) -> None:
        """Warn that an event outside a stream misses some subscribers, if a partition has cut off the node."""
        if lost := self._core.failover.lost_members:
            from fdn.warnings.messages import PUBLISHED_WHILE_CUT_OFF

            detail = f"the node is cut off, so subscribers on {lost} lost member(s) miss the events"
            self._operations.warnings.warn(
                PUBLISHED_WHILE_CUT_OFF, f"publish through {self._connection.endpoint}", detail
            )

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
        self._send_event(pending, encode(payload, self._core.may_note), None, meta, False)
        return pending

    def finish_storing(self, pending: Pending, send_options: Mapping[int, Any]) -> Steps[None]:
        """Finish publishing an event from `begin_storing` that has not succeeded at once."""
        assert pending.outgoing is not None
        body, meta = pending.outgoing.body, pending.outgoing.meta or {}
        # No redelivery, and no stream is demanded: if the stream was deleted, publish a plain event.
        if (yield from self._send_to_stream(pending, body, None, meta, False, False)) is None:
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
    ) -> Steps[Published | None]:
        """Publish an event with an acknowledgement, and retry at other nodes until one has accepted it.

        Return a `Published` receipt if `id` or `durable` is given, and otherwise None.
        """
        valid_subject(subject)
        delivery = _DELIVERIES[0] if delivery is None else delivery
        # From here on, None demands no stream, and "" demands a stream without giving an id.
        id = valid_event_id(id) if id is not None else "" if durable else None
        if delivery not in _DELIVERIES:
            raise BadRequest(f"delivery={delivery!r}", hint=f"expected {', '.join(_DELIVERIES)}")
        if delivery == _DELIVERIES[0] and id is None:
            yield from self.publish(subject, payload, headers, send_options)
            return None
        body, headers = encode(payload, always_note), headers_of(headers)
        # every node gets the same origin and sequence number, so that a duplicate is recognised
        if delivery == _DELIVERIES[2]:
            # A number from 1 to 2**63 - 1.
            sequence = self._core.new_number() & _SEQUENCE_MASK or 1
            send_options = {**(send_options or {}), Meta.ORIGIN: self._core.node, Meta.SEQUENCE: sequence}
        yield from self._operations.wait_unfenced("events", subject)
        deadline_at = self._operations.deadline_at(None)
        yield from self._operations.wait_sendable("events", deadline_at, subject, is_one_way=True, is_acknowledged=True)
        if (
            self._operations.current_progress_timeout_s()
        ):  # the wait for the receiver leaves the acknowledgement its time
            deadline_at = self._operations.deadline_at(None)
        # The last argument, `redelivers`, requests at-least-once delivery. The result is None if no stream stores the
        # subject.
        published = yield from self._store(subject, body, headers, send_options, id, delivery != _DELIVERIES[0])
        if published is None:
            pending = Pending(subject, "events", self._core.new_number(), deadline_at)
            yield from self._send_until_acknowledged(pending, body, headers, send_options, True)
            self._warn_if_cut_off()
        if id is None or published is None:
            return None
        if any(published[2:3]):  # the receipt's third element says that another subject has used the id
            from fdn.warnings.state import report_reused_id

            report_reused_id(self._operations.warnings, subject)
        return Published(published[0], published[1] if id else False)

    def _store(
        self,
        subject: str,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        id: str | None,
        redelivers: bool,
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
        return (yield from self._send_to_stream(pending, body, headers, send_options, redelivers, id is not None))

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
        redelivers: bool,
        demands_stream: bool,
    ) -> Steps[Sequence[Any] | None]:
        """Send an event to its stream, and return the receipt.

        Return None if the stream has just been deleted, unless `demands_stream` is set.
        """
        try:
            receipt: Sequence[Any] = yield from self._send_until_acknowledged(
                pending, body, headers, send_options, redelivers
            )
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
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        redelivers: bool,
    ) -> Steps[Any]:
        """Send an event, unless it is queued already, and retry at other nodes until one has acknowledged it."""
        # `sent` says whether an earlier attempt has left the client.
        sent, deadline_at = False, pending.deadline_at
        while True:
            try:
                if pending.outgoing is None:
                    yield from self._operations.wait_sendable("events", deadline_at)
                    self._send_event(pending, body, headers, send_options, redelivers)
                if redelivers and not pending.over:
                    yield Wait(pending.signal, min(deadline_at, self._clock() + _USUAL_ACK_S))
                if redelivers and not pending.over:
                    link = self._core.link_of(pending)
                    yield from self._operations.flow_waits.for_acknowledgement(
                        link, pending, self._operations.current_progress_timeout_s()
                    )
                    deadline_at = pending.deadline_at
                receipt = plain((yield from self._operations.wait_for_reply(pending)))
                # After a retry, "duplicate" is unknown: the stream may have the id from this call's first attempt.
                return (receipt[0], None, *receipt[2:]) if sent and receipt and receipt[1] else receipt
            except Error as error:
                # Mark `error` in place: an earlier attempt may have published the event.
                if sent:
                    may_have_run(error)
                if not isinstance(error, Unreachable):
                    raise
                sent = sent or pending.sent  # the connection is lost, and the node may have the event
                if not self._core.reconnects or self._clock() + RETRY_BACKOFF_S >= deadline_at:
                    raise
            finally:
                self._core.forget(pending)
            yield from self._operations.back_off(RETRY_BACKOFF_S)
            pending = Pending(pending.target, "events", self._core.new_number(), deadline_at)

    def _send_event(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        redelivers: bool,
    ) -> None:
        self._core.publish_acknowledged(pending, body, headers, send_options, redelivers)
        # a slightly earlier deadline for the node, whose error then names the cause
        if not redelivers and pending.outgoing is not None:
            now = self._clock()
            pending.outgoing.deadline_at = now + node_timeout_s(pending.deadline_at - now)


def _matcher(patterns: Iterable[str]) -> Callable[[str], bool]:
    """Return a cached function that checks whether any pattern matches a subject.

    For an invalid subject, the function raises as `valid_subject` does.
    """
    known: PatternTrie[bool] = PatternTrie()
    for pattern in patterns:
        known.add(pattern, True)
    return functools.lru_cache(_SUBJECTS_MAX)(lambda subject: bool(known.matching(valid_subject(subject))))
