"""A client's operations without I/O: generators that connect, call, publish, subscribe and serve.

An operation has the type `Steps`. It changes the `Core`, and yields a `Wait` whenever it has to wait. The driver
resumes it when the signal fires or the time is up, and the operation checks which of the two has happened. The
generator's result or exception is that of the operation. If the caller is cancelled, the driver closes the generator,
whose `finally` blocks clean up.

The `try_*` and `begin_*` methods are fast paths without a generator, for a connection that needs no waiting. Each must
validate and queue as its general operation does, or decline before it has queued anything.

An event is published in one of three ways:

- If a durable stream stores its subject, it gets a deduplication id, and is resent until a node acknowledges it.
- Otherwise, with at-least-once or effectively-once `delivery`, it is resent in the same way, without that id.
- Otherwise it is only queued, and `flush` reports a possible loss.

The client caches the streams' subjects in `_is_stored`. The cache is current while `_stored_as_of` equals
`Core.stream_changes`, which rises when a node announces a change, and when `events` connects to a node with streams.

A *move* is the client's switch to the larger side of a network partition; see `fdn.client.partition_failover`. A call
that the partition has certainly kept from running waits for the move, and is then sent again without using up a retry.

An *allowance* is the number of further messages that the node accepts for a full receiver. A *job* is one incoming call
or cast.
"""

import functools
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from fdn.client.codec import Encoded, Meta, encode, headers_of, valid_target
from fdn.client.connection import CHANNELS, ClientLink, Phase
from fdn.client.core import Core, closed_meanwhile
from fdn.client.inbox import ClientEvent, Inbox
from fdn.client.latest_inbox import LatestInbox
from fdn.client.pending import Pending, ReplyStream
from fdn.client.scopes import has_deadline
from fdn.client.serving import ClientJob, ServedName
from fdn.client.signals import Signal, Wait
from fdn.errors import (
    BadRequest,
    DeadlineExceeded,
    Error,
    NotFound,
    Unreachable,
    VersionMismatch,
    may_have_run,
    retry_needs_s,
)
from fdn.messages.payload_samples import PayloadSamples
from fdn.messages.published import Published
from fdn.messages.subject_matching import PatternTrie, valid_event_id, valid_pattern, valid_queue, valid_subject
from fdn.metrics.error_share import blame_caller, blame_handler
from fdn.values.backoff import Backoff
from fdn.values.durations import NO_LIMIT_S, Duration, to_seconds

if TYPE_CHECKING:
    from fdn.client.flow_waits import FlowWaits
    from fdn.warnings.log import WarningLog

__all__ = ("END", "FOREVER", "ClientOperations", "Steps", "node_timeout_s", "resolved")

T = TypeVar("T")
Steps: TypeAlias = Generator[Wait, None, T]

END: Final = object()  # the sentinel after the last item or event
FOREVER: Final = float("inf")
_READY: Final = Phase.READY  # a member of an enum is slow to look up
_SUBSCRIBE_S: Final = 5.0  # longer than a node waits for its members' confirmations by default
_IN_FLIGHT_S: Final = 2.0  # the longest wait for a ping that back-pressure may hold up
_PING: Final = "fdn.node.ping"
_REJOIN_S: Final = 1.0  # the wait after a partition has healed, because the lost members return one by one
_RETRY_BACKOFF_S: Final = 0.02  # the backoff before the second retry, as in `fdn.Retry`; the first retry is immediate
_RETRY_BACKOFF_S_MAX: Final = 1.0
_MOVE_BACKOFF_S: Final = 0.2  # the wait after a refusal by a stopping node
_USUAL_ACK_S: Final = 0.25  # an event that stays unacknowledged for longer may wait for a full receiver
_REDIAL_S: Final = 0.2  # the mean pause of `connect(wait=)` between two rounds
_DELIVERIES: Final = ("at_most_once", "at_least_once", "effectively_once")
# The payload of `fdn.stream.subjects`. It requests a map that also says whether the list is complete.
_DETAILED: Final = {"detailed": True}
_NODE_FRACTION: Final = 0.9  # the node's fraction of a timeout, so that its error arrives before the client gives up
_NODE_TIMEOUT_S_MAX: Final = 3600.0  # older nodes refuse a longer timeout
_SUBJECTS_MAX: Final = 1024  # the size of the cache of which subjects a durable stream stores
_SEQUENCE_MASK: Final = 2**63 - 1


class ClientOperations:
    """The operations of one client, as generators.

    Args:
        core: The protocol state on which the operations act.
        clock: Returns monotonic seconds.
        rand: Returns a random number from 0 to 1.
        timeout_s: The default timeout.
        is_strict: Whether to refuse a request that would cause a warning.
        warnings_off: The ids of the warnings to ignore.
        sender: Returns an identity of the current task or thread.

    Attributes:
        progress_timeout_s: How long a cast or event waits after its receiver's last progress. 0 fixes its timeout.
    """

    def __init__(
        self,
        core: Core,
        clock: Callable[[], float],
        rand: Callable[[], float],
        timeout_s: float,
        is_strict: bool = False,
        warnings_off: Sequence[str] = (),
        # `bool()` is constant, so by default all senders count as one.
        sender: Callable[[], object] = bool,
    ) -> None:
        self._sender = sender
        self._is_strict = is_strict
        self._warnings_off = warnings_off
        self.write_warning: Callable[[str], object] | None = None  # takes the warnings in place of their logger
        # Inspects the first payloads to each target for lossy values. After that, the target is `settled`.
        self._samples = PayloadSamples()
        # the validated headers of the last event; a burst usually repeats them
        self._checked_headers: Mapping[str, str] = {}
        self.core = core
        self.timeout_s = timeout_s
        self.progress_timeout_s = 0.0
        self._clock = clock
        self.closed = False  # true from the user's `close` until an operation dials again
        # by owner, the operations that `ClientStops.confirm_goodbye` runs before the client disconnects
        self.close_hooks: dict[object, Callable[[], Steps[None]]] = {}
        self._rand = rand
        self._events_ping: Pending | None = None
        self._connection = core.connection
        self._is_stored = _matcher(())  # validates a subject, and returns whether a durable stream stores it
        self._stored_patterns: set[str] = set()
        self._stored_as_of = 0  # the value of `core.stream_changes` for which `_is_stored` is current

    @functools.cached_property
    def warnings(self) -> "WarningLog":
        """The client's warnings."""
        from fdn.warnings.log import WarningLog  # imported late, because `logging` would slow the start of a script

        return WarningLog(is_strict=self._is_strict, off=self._warnings_off, write=self.write_warning)

    @functools.cached_property
    def _flow_waits(self) -> "FlowWaits":
        from fdn.client.flow_waits import FlowWaits

        return FlowWaits(self.core, self._clock, self._sender)

    def _progress_timeout_s(self) -> float:
        """Return `progress_timeout_s`, or 0 if the running code has a deadline."""
        return 0.0 if has_deadline() else self.progress_timeout_s

    def _warn(self, kind: Any, place: str, detail: str) -> None:
        """Log a warning. Passing this method as a callback does not yet import the warning log."""
        self.warnings.warn(kind, place, detail)

    def connect(self, wait: Duration = 0.0) -> Steps[None]:
        """Wait until the handshake with a node has succeeded. Dial unreachable seeds again for the time `wait`."""
        wait_s = to_seconds("wait", wait, required=True)
        if wait_s < 0:
            raise BadRequest(f"wait={wait!r}", hint="expected seconds, not below 0")
        ends_at = self._clock() + wait_s
        while True:
            try:
                yield from self._wait_sendable("coordination", self._deadline_at(None))
                return
            except Unreachable:
                if self._clock() >= ends_at:
                    raise
            yield from self._back_off(min(_REDIAL_S * (0.5 + self._rand()), ends_at - self._clock()))

    # -- calls

    def begin_call(
        self,
        target: str,
        payload: Any,
        timeout: Duration | None,
        headers: Any,
        channel: str,
        send_options: Mapping[int, Any],
    ) -> Pending | None:
        """Queue a call without retries, if that needs no wait. Otherwise return None.

        This fast path avoids the generators of `call`. Unless the call succeeds, pass the result to `call` as `begun`.
        """
        if channel not in CHANNELS or not self._can_send_now(channel, target) or Meta.MATCH in send_options:
            return None
        valid_target(target)
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        body, core = encode(payload), self.core
        pending = Pending(target, channel, core.new_number(), self._deadline_at(timeout))
        # With this count, `call` can tell whether the client has moved since the attempt began.
        pending.moves = core.failover.moves
        core.call(pending, body, headers=headers and headers_of(headers), send_options=send_options)
        return pending

    def call(
        self,
        target: str,
        payload: Any,
        *,
        timeout: Duration | None,
        headers: Mapping[str, str] | None,
        retry: Any,
        channel: str,
        send_options: Mapping[int, Any] | None = None,
        begun: Pending | None = None,
    ) -> Steps[Any]:
        """Make a call with its retries, and return its single reply. `begun` is a first attempt from `begin_call`."""
        valid_target(target)
        if channel not in CHANNELS:
            raise BadRequest(f"channel={channel!r}", hint=f"expected one of {', '.join(CHANNELS)}")
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        body = begun.outgoing.body if begun and begun.outgoing else encode(payload)
        headers = headers_of(headers)
        deadline_at = begun.deadline_at if begun else self._deadline_at(timeout)
        retries = _CallRetries(retry, self._rand)
        while True:
            pending, begun = begun, None
            moves = pending.moves if pending else self.core.failover.moves
            try:
                if pending is None:
                    link = yield from self._wait_sendable(channel, deadline_at, target)
                    if send_options and Meta.MATCH in send_options:
                        _check_match(link)
                    pending = Pending(target, link.name, self.core.new_number(), deadline_at)
                    self.core.call(pending, body, headers=headers, send_options=retries.with_retries_left(send_options))
                try:
                    return (yield from self.wait_for_reply(pending))
                finally:
                    self.core.forget(pending)
            except Error as error:
                may_wait = yield from self._report_failure(error, target, channel, deadline_at)
                if may_wait and (yield from self._wait_for_failover(moves, deadline_at)):
                    continue
                backoff_s = retries.backoff_after(error)
                if backoff_s is None or self._clock() + backoff_s + retry_needs_s(error) >= deadline_at:
                    raise
                yield from self._back_off(backoff_s)

    def request_if_open(self, name: str, payload: Any, timeout_s: float | None) -> Steps[Any]:
        """Make a system request for background work, which must not reopen a closed client."""
        self._check_open()
        return (
            yield from self.call(name, payload, timeout=timeout_s, headers=None, retry=None, channel="coordination")
        )

    def _report_failure(self, error: Error, target: str, channel: str, deadline_at: float) -> Steps[bool]:
        """Report an error to the partition failover. Return whether the request may be retried after a move."""
        failover, members, now = self.core.failover, self.core.members_request, self._clock()
        may_wait = failover.on_failed(error, target, now)
        if not may_wait or members is None or members.over or not members.sent or channel == members.channel:
            return may_wait
        # A new client learns of a partition from the member list, which a refusal on another channel can overtake.
        yield Wait(members.signal, min(members.deadline_at, (now + deadline_at) / 2))
        return failover.on_failed(error, target, self._clock())

    def _wait_for_failover(self, moves: int, deadline_at: float) -> Steps[bool]:
        """Wait while the failover searches for a larger side of a network partition.

        Return whether to retry the request, because the client has moved or the partition has healed.
        """
        failover, since, connected = self.core.failover, self._clock(), self._connection.connected
        if not failover.due_at:  # the refusal itself may have freed the client to move
            return failover.moves > moves and not self.closed
        was_found = False
        while self._clock() < (until := failover.hold_until(since, deadline_at)):
            was_found = was_found or bool(failover.found)
            yield Wait(failover.changed, until)
        if self._connection.phase is Phase.READY and self._connection.connected == connected:
            # The connection is unchanged. Retry only if a larger side was found and then forgotten, as happens when the
            # partition heals.
            if failover.found or not was_found:
                return False
            yield from self._back_off(min(_REJOIN_S, (deadline_at - self._clock()) / 2))
        return not self.closed

    def wait_for_reply(self, pending: Pending) -> Steps[Any]:
        """Wait for a pending call's reply, and return its payload. Raise its error, or `DeadlineExceeded`."""
        while not pending.over:
            if self._clock() >= pending.deadline_at:
                known = "whether it was carried out is not known" if pending.sent else "it was not sent"
                raise DeadlineExceeded(
                    f"no answer to {pending.target} from {self._connection.endpoint} before the deadline",
                    hint=f"{known}; allow more time, or see `fdn members` for a stalled node",
                )
            yield Wait(pending.signal, pending.deadline_at)
        return pending.result()

    def ping(self, channel: str, timeout: Duration | None) -> Steps[float]:
        """Ping the node on one channel, and return the round-trip time in seconds."""
        yield from self._wait_sendable(channel if channel in CHANNELS else "data", self._deadline_at(timeout))
        started = self._clock()
        yield from self.call(_PING, None, timeout=timeout, headers=None, retry=None, channel=channel)
        return self._clock() - started

    def try_cast(self, target: str, payload: Any, headers: Any, send_options: Mapping[int, Any]) -> bool:
        """Queue a cast, if that needs no wait. Otherwise return False, and the caller must use `cast`."""
        if not self._can_send_now("data", target) or Meta.MATCH in send_options:
            return False
        valid_target(target)
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        self.core.cast(target, encode(payload), headers and headers_of(headers), send_options)
        return True

    def cast(
        self,
        target: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None = None,
    ) -> Steps[None]:
        """Queue a cast, after waiting for the connection and for space in the send queue."""
        valid_target(target)
        if target not in self._samples.settled and type(payload) is not Encoded:
            self._samples.inspect(target, payload, self._warn)
        body, headers = encode(payload), headers_of(headers)
        link = yield from self._wait_sendable_one_way("data", target)
        if send_options and Meta.MATCH in send_options:
            _check_match(link)
        self.core.cast(target, body, headers, send_options)

    def cast_each(self, target: str, payloads: Iterable[Any], send_options: Mapping[int, Any]) -> Steps[None]:
        """Queue a cast for each payload. The driver sends when the queue is full, and at the end."""
        for payload in payloads:
            if not self.try_cast(target, payload, None, send_options):
                yield from self.cast(target, payload, None, send_options)

    # -- streams

    def open(
        self,
        target: str,
        payload: Any,
        *,
        timeout: Duration | None,
        headers: Mapping[str, str] | None,
        streams_reply: bool,
        streams_request: bool,
        send_options: Mapping[int, Any] | None = None,
        total_timeout_s: float | None = None,
    ) -> Steps[Pending]:
        """Send a CALL with a request stream, a reply stream or both. The caller must `Core.forget` the result.

        `total_timeout_s` is the time limit of a whole reply stream, in seconds; None sets no limit.
        """
        valid_target(target)
        body, headers = encode(payload), headers_of(headers)
        deadline_at = self._deadline_at(timeout)
        link = yield from self._wait_sendable("data", deadline_at, target)
        if send_options and Meta.MATCH in send_options:
            _check_match(link)
        made = ReplyStream if streams_reply else Pending
        pending = made(target, "data", self.core.new_number(), deadline_at)
        if streams_reply:  # `timeout` limits only the wait for each item; a caller ends the stream by closing it
            pending.deadline_at = self._clock() + (NO_LIMIT_S if total_timeout_s is None else total_timeout_s)
            # A handler with a single reply must know when this caller gives up, to report its own error in time.
            send_options = {**(send_options or {}), Meta.REPLY_MS: int(1000 * min(self._timeout(timeout), NO_LIMIT_S))}
        self.core.call(pending, body, headers=headers, streams=streams_request, send_options=send_options)
        return pending

    def next_item(self, stream: ReplyStream, timeout: Duration | None) -> Steps[Any]:
        """Return the next item of a reply stream, or `END`."""
        silent_at = self._deadline_at(timeout)
        while not len(stream.reply):
            if stream.over:
                if stream.reply.error is not None:
                    raise stream.reply.error
                return END
            if self._clock() >= silent_at:
                raise DeadlineExceeded(
                    f"{stream.target} does not answer: no reply and no item in {self._timeout(timeout):g} s",
                    hint="allow more time with timeout= or --timeout; for a stream, it limits the wait for each item",
                )
            yield Wait(stream.signal, silent_at)
        return self.core.take_item(stream)

    def put_item(self, pending: Pending, value: Any) -> Steps[bool]:
        """Send one item of a request stream, after waiting for credit.

        Return False if the call has ended, or its deadline has passed.
        """
        body = encode(value)
        send_queue = self.core.link_of(pending).send_queue
        while not pending.over and not (pending.request.may_send and not send_queue.full):
            if self._clock() >= pending.deadline_at:
                return False
            yield Wait(send_queue.space_freed if pending.request.may_send else pending.signal, pending.deadline_at)
        if pending.over:
            return False
        self.core.send_item(pending, body)
        return True

    # -- events

    def try_publish(self, subject: str, payload: Any, headers: Any, send_options: Mapping[int, Any]) -> bool:
        """Queue an event that no stream stores, if that needs no wait.

        Otherwise return False, and the caller must use `publish`.
        """
        core = self.core
        if type(subject) is not str or not self._can_send_now("events", subject) or core.failover.due_at:
            return False
        if self._stored_as_of != core.stream_changes or self._is_stored(subject):
            return False
        body = encode(payload)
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
    ) -> Steps[None]:
        """Publish an event at most once. If a durable stream stores the subject, wait until the event is stored."""
        valid_subject(subject)
        body, headers = encode(payload), headers_of(headers)
        if not self._can_send_now("events", subject):
            yield from self._wait_sendable_one_way("events", subject)
        if (
            not self.core.stream_changes
            # No id and no redelivery. None means that no stream stores the subject.
            or (yield from self._store(subject, body, headers, send_options, None, False)) is None
        ):
            if self._connection.links["events"].fences:  # the client has moved while it asked for the streams
                yield from self._wait_sendable_one_way("events", subject)
            self.core.publish(subject, body, headers, send_options)
            if self.core.failover.due_at:
                self._warn_if_cut_off()

    def _warn_if_cut_off(self) -> None:
        """Warn that an event outside a stream misses some subscribers, if a partition has cut off the node."""
        if lost := self.core.failover.lost_members:
            from fdn.warnings.messages import PUBLISHED_WHILE_CUT_OFF

            detail = f"the node is cut off, so subscribers on {lost} lost member(s) miss the events"
            self.warnings.warn(PUBLISHED_WHILE_CUT_OFF, f"publish through {self._connection.endpoint}", detail)

    def begin_storing(self, subject: str, payload: Any, send_options: Mapping[int, Any]) -> Pending | None:
        """Queue an event of a known durable stream, if that needs no wait. Otherwise return None.

        This fast path avoids the generators of `publish`. After None, use `publish`. If the result fails, go on with
        `finish_storing`.
        """
        if not self._is_stored(subject) or self._stored_as_of != self.core.stream_changes:
            return None
        if not self._can_send_now("events", subject) or not self._connection.links["events"].has_streams:
            return None
        pending = self._new_event(subject)
        self._send_event(pending, encode(payload), None, {**send_options, Meta.DEDUP_ID: self._id_of(pending)}, False)
        return pending

    def finish_storing(self, pending: Pending, send_options: Mapping[int, Any]) -> Steps[None]:
        """Finish publishing an event from `begin_storing` that has not succeeded at once."""
        assert pending.outgoing is not None
        body, meta = pending.outgoing.body, pending.outgoing.meta or {}
        # No redelivery, and no stream is demanded: if the stream was deleted, publish a plain event.
        if (yield from self._send_to_stream(pending, body, None, meta, False, False)) is None:
            self.core.publish(pending.target, body, None, send_options)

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
        body, headers = encode(payload), headers_of(headers)
        # every node gets the same origin and sequence number, so that a duplicate is recognised
        if delivery == _DELIVERIES[2]:
            # A number from 1 to 2**63 - 1.
            sequence = self.core.new_number() & _SEQUENCE_MASK or 1
            send_options = {**(send_options or {}), Meta.ORIGIN: self.core.node, Meta.SEQUENCE: sequence}
        yield from self._wait_unfenced("events", subject)
        deadline_at = self._deadline_at(None)
        yield from self._wait_sendable("events", deadline_at, subject, is_one_way=True, is_acknowledged=True)
        if self._progress_timeout_s():  # the wait for the receiver leaves the acknowledgement its time
            deadline_at = self._deadline_at(None)
        # The last argument, `redelivers`, requests at-least-once delivery. The result is None if no stream stores the
        # subject.
        published = yield from self._store(subject, body, headers, send_options, id, delivery != _DELIVERIES[0])
        if published is None:
            pending = Pending(subject, "events", self.core.new_number(), deadline_at)
            yield from self._send_until_acknowledged(pending, body, headers, send_options, True)
            self._warn_if_cut_off()
        if id is None or published is None:
            return None
        if any(published[2:3]):  # the receipt's third element says that another subject has used the id
            from fdn.warnings.state import report_reused_id

            report_reused_id(self.warnings, subject)
        return Published(published[0], published[1] if id else False)

    def _store(
        self,
        subject: str,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        id: str | None,
        redelivers: bool,
    ) -> Steps[Sequence[Any] | None]:
        """Publish an event if a durable stream stores its subject, and wait until it is stored.

        An `id` other than None demands a stream; it may be empty.

        Returns:
            The number of receivers, and whether the event was a duplicate. None for a subject without a stream.
        """
        is_known = self._is_stored(subject)
        # The client may have moved to a node that knows no stream, or may not know of a new stream yet.
        is_in_doubt = not self._connection.links["events"].has_streams if is_known else id is not None
        if is_in_doubt or self._stored_as_of != self.core.stream_changes:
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
        send_options = {**(send_options or {}), Meta.DEDUP_ID: id or self._id_of(pending)}
        return (yield from self._send_to_stream(pending, body, headers, send_options, redelivers, id is not None))

    def _new_event(self, subject: str) -> Pending:
        return Pending(subject, "events", self.core.new_number(), self._deadline_at(None))

    def _id_of(self, pending: Pending) -> str:
        """Return a deduplication id for an event without one. A stored event needs it, because it may be retried."""
        return f"{self.core.node}/{pending.number:x}"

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
            # An empty acknowledgement becomes a receipt with 0 receivers, in which "duplicate" is unknown.
            return (yield from self._send_until_acknowledged(pending, body, headers, send_options, redelivers)) or (
                0,
                None,
            )
        except NotFound:
            yield from self._fetch_stream_subjects(pending.target)
            if demands_stream or self._is_stored(pending.target):
                raise
            return None  # the stream has just been deleted

    def _fetch_stream_subjects(self, subject: str) -> Steps[Error | None]:
        """Fetch the subjects of the durable streams.

        Return an error if the node cannot know whether a stream stores `subject`, or else None. The client forgets a
        known subject only after a complete list, from a node that knows the cluster's streams.
        """
        changes, deadline_at, reply = self.core.stream_changes, self._deadline_at(None), None
        while reply is None:
            try:
                reply = yield from self.call(
                    "fdn.stream.subjects", _DETAILED, timeout=None, headers=None, retry=None, channel="coordination"
                )
            except NotFound:
                self._stored_as_of = changes
                too_old = f"{self._connection.endpoint} is too old to store events in streams"
                return NotFound(too_old, hint="upgrade that node, or connect to an upgraded node")
            except Unreachable:
                if not self.core.reconnects or self._clock() + _RETRY_BACKOFF_S >= deadline_at:
                    raise
                yield from self._back_off(_RETRY_BACKOFF_S)
        if isinstance(reply, list):  # the reply format of the release 2b81f31b
            reply = {"subjects": reply, "complete": bool(reply) or self._connection.links["events"].has_streams}
        self._stored_patterns = {*reply["subjects"], *(() if reply["complete"] else self._stored_patterns)}
        self._is_stored, self._stored_as_of = _matcher(self._stored_patterns), changes
        # With `cut_off`, the node cannot know any subject. With `unsure`, only a known subject may be published.
        if not reply.get("cut_off") and (not reply.get("unsure") or self._is_stored(subject)):
            return None
        cut_off = f"{self._connection.endpoint} has not met its cluster, so it cannot know which subjects are stored"
        if reply.get("cut_off"):
            self.core.warn_once(cut_off)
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
                    yield from self._wait_sendable("events", deadline_at)
                    self._send_event(pending, body, headers, send_options, redelivers)
                if redelivers and not pending.over:
                    yield Wait(pending.signal, min(deadline_at, self._clock() + _USUAL_ACK_S))
                if redelivers and not pending.over:
                    link = self.core.link_of(pending)
                    yield from self._flow_waits.for_acknowledgement(link, pending, self._progress_timeout_s())
                    deadline_at = pending.deadline_at
                receipt = yield from self.wait_for_reply(pending)
                # After a retry, "duplicate" is unknown: the stream may have the id from this call's first attempt.
                return (receipt[0], None, *receipt[2:]) if sent and receipt and receipt[1] else receipt
            except Error as error:
                # Mark `error` in place: an earlier attempt may have published the event.
                if sent:
                    may_have_run(error)
                if not isinstance(error, Unreachable):
                    raise
                sent = sent or pending.sent  # the connection is lost, and the node may have the event
                if not self.core.reconnects or self._clock() + _RETRY_BACKOFF_S >= deadline_at:
                    raise
            finally:
                self.core.forget(pending)
            yield from self._back_off(_RETRY_BACKOFF_S)
            pending = Pending(pending.target, "events", self.core.new_number(), deadline_at)

    def _send_event(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        send_options: Mapping[int, Any] | None,
        redelivers: bool,
    ) -> None:
        self.core.publish_acknowledged(pending, body, headers, send_options, redelivers)
        # a slightly earlier deadline for the node, whose error then names the cause
        if not redelivers and pending.outgoing is not None:
            now = self._clock()
            pending.outgoing.deadline_at = now + node_timeout_s(pending.deadline_at - now)

    def flush(self, timeout: Duration | None, channel: str = "events") -> Steps[None]:
        """Wait until the node has received all events, or on `data` all casts. Raise if any was refused or is lost."""
        deadline_at = self._deadline_at(timeout)
        yield from self._wait_sendable(channel, deadline_at)
        # A former node may still have to confirm its share.
        links = [it for it in self.core.links() if it.name == channel and it.ready]
        pings = [
            self.core.confirm(it) for it in links if it is links[-1] or it.send_queue.unconfirmed or len(it.send_queue)
        ]
        try:
            for ping in pings:
                ping.deadline_at = deadline_at
                yield from self.wait_for_reply(ping)
        finally:
            for ping in pings:
                self.core.forget(ping)
        if self.core.overtaken:
            self.core.warn(self.core.overtaken)
            self.core.overtaken = ""
        if self.core.denied is not None:
            denied, self.core.denied = self.core.denied, None
            raise denied
        if channel in self.core.lossy_channels:
            self.core.lossy_channels.remove(channel)
            kind = "events" if channel == "events" else "casts"
            raise Unreachable(
                f"the connection was lost and made again: some of the {kind} since the last flush may not have arrived",
                hint="publish them again, if duplicates do no harm",
                maybe_carried_out=True,
            )

    def subscribe(
        self,
        pattern: str,
        queue: str,
        timeout: Duration | None,
        on_gap: Callable[[], object] = bool,
        latest: bool = False,
    ) -> Steps[Inbox]:
        """Subscribe, and return the subscription's inbox when the node has confirmed it."""
        timeout = to_seconds("timeout", timeout)
        valid_pattern(pattern)
        valid_queue(queue)
        deadline_at = self._deadline_at(None) + (_SUBSCRIBE_S if timeout is None else timeout)
        yield from self._wait_sendable("events", deadline_at)
        kind = LatestInbox if latest else Inbox
        inbox = kind(pattern, queue, self.core.new_number(), None if timeout is None else int(timeout * 1000))
        inbox.on_gap = on_gap
        if (twin := self.core.twin_of(inbox)) is not None and twin.confirmed:
            yield from self.pass_events_in_flight()  # they are older than this subscription
            self._check_open()
            yield from self._wait_sendable("events", deadline_at)
            twin = self.core.twin_of(inbox)
        if twin is None:
            self.core.subscribe(inbox)
        else:
            self.core.share(twin, inbox)
        try:
            yield from self._wait_confirmed(inbox, f"subscribing to {pattern}", deadline_at)
        except BaseException:
            self.core.unsubscribe(inbox)
            raise
        return inbox

    def pass_events_in_flight(self) -> Steps[bool]:
        """Wait for the events that the node is forwarding now. Return False if it has not answered."""
        # The first reply may overtake an event that the node has queued in the same turn of its loop.
        return (yield from self._events_round_trip()) and (yield from self._events_round_trip())

    def _events_round_trip(self) -> Steps[bool]:
        """Return whether a new ping on the `events` channel gets its reply. Concurrent callers share their pings."""
        until, earlier = self._clock() + _IN_FLIGHT_S, self._events_ping
        while (link := self._connection.links["events"]).ready and self._clock() < until:
            ping = self._events_ping
            if ping is not None and not ping.over and self._clock() < ping.deadline_at:
                yield Wait(ping.signal, min(until, ping.deadline_at))
                if ping is not earlier and ping.over:
                    return ping.error is None
            else:
                if ping is not None:
                    self.core.forget(ping)
                self._events_ping = self.core.confirm(link)
                self._events_ping.deadline_at = self._clock() + _IN_FLIGHT_S
        return False

    def next_event(self, inbox: Inbox, until: float) -> Steps[ClientEvent | object | None]:
        """Return the next event, None at the time `until`, or `END` after a close or a drain."""
        inbox.backlog.reader = self._sender()
        while not len(inbox):
            if inbox.closed or inbox.is_drained:
                return END
            if inbox.error is not None:
                raise inbox.error
            if self._clock() >= until:
                return None
            yield Wait(inbox.signal, until)
        return self.core.take_event(inbox)

    # -- services

    def serve(self, name: str, **options: Any) -> Steps[ServedName]:
        """Offer a name with the options of `ServedName`. Return when the node has accepted it."""
        return (yield from self.offer(ServedName(name, self.core.new_number(), **options)))

    def offer(self, service: ServedName) -> Steps[ServedName]:
        """Offer a service or a task worker, and return it when the node has accepted it."""
        name = service.name
        valid_target(name)
        # fail now: it is encoded again on every reconnect, where no caller could get the error
        encode(service.offer_body)
        deadline_at = self._deadline_at(None)
        yield from self._wait_sendable("data", deadline_at)
        self.core.serve(service)
        try:
            yield from self._wait_confirmed(service, f"serving {name}", deadline_at)
        except BaseException:
            self.core.withdraw(service)
            raise
        return service

    def wait_withdrawn(self, service: ServedName) -> Steps[None]:
        """Wait until a service is withdrawn.

        Raises:
            Error: The service has ended for another reason, such as the node's refusal.
        """
        while service.error is None:
            yield Wait(service.signal, FOREVER)
        if not service.withdrawn:
            raise service.error

    def next_request(self, job: ClientJob) -> Steps[Any]:
        """Return the next item of a job's request stream, or `END`."""
        assert job.request is not None
        self.core.begin_items(job)
        while not len(job.request):
            if job.request.ended:
                if job.request.error is not None:
                    raise blame_caller(job.request.error)
                return END
            yield Wait(job.signal, FOREVER)
        return self.core.take_request(job)

    def put_reply(self, job: ClientJob, value: Any) -> Steps[bool]:
        """Send one item of a reply stream, after waiting for credit. Return False if the job is over."""
        send_queue = job.link.send_queue
        try:
            send_queue.check_size(body := encode(value))
        except Error as error:
            blame_handler(error)
            raise
        while not job.over and (not job.reply.may_send or send_queue.full):
            yield Wait(send_queue.space_freed if job.reply.may_send else job.signal, FOREVER)
        if job.over:
            return False
        self.core.reply_item(job, body)
        return True

    # -- waiting

    def _can_send_now(self, channel: str, target: str) -> bool:
        """Return whether a message to `target` can be queued at once, without `_wait_sendable`."""
        link = self._connection.links[channel]
        # `allowances.left` is empty while the node reports no full receiver.
        if link.allowances.left and (type(target) is not str or link.allowances.full_receivers(target)):
            return False
        return (
            link.ready and not link.fences and self._connection.phase is _READY and link.send_queue.admits(self._sender)
        )

    def _wait_sendable_one_way(self, channel: str, target: str) -> Steps[ClientLink]:
        """Act as `_wait_sendable` for a cast or event, whose timeout does not run while a former node progresses."""
        yield from self._wait_unfenced(channel, target)
        return (yield from self._wait_sendable(channel, self._deadline_at(None), target, is_one_way=True))

    def _wait_unfenced(self, channel: str, target: str, deadline_at: float = 0.0) -> Steps[None]:
        """Wait until no earlier message for a target waits at a former node.

        Without `deadline_at`, the client's timeout limits the time without progress.
        """
        progress, until = None, deadline_at
        while fence := next((it for it in self._connection.links[channel].fences if it.holds(target)), None):
            if not deadline_at and progress != (progress := (fence, fence.progress, self.core.credit_granted())):
                until = self._deadline_at(None)
            if self._clock() >= until:
                raise DeadlineExceeded(
                    f"earlier messages for {target!r} still wait at the node that this client has left",
                    hint="nothing was sent; send fewer, or allow more time. `fdn problems` names a receiver that hangs",
                )
            yield Wait(fence.changed, until)
            self._check_open()

    def _wait_sendable(
        self,
        channel: str,
        deadline_at: float,
        target: str = "",
        *,
        is_one_way: bool = False,
        is_acknowledged: bool = False,
    ) -> Steps[ClientLink]:
        """Connect if necessary, and return the channel's link when a message to `target` may be queued.

        That needs space in the send queue, and an allowance if the node has reported the target's receiver as full.
        """
        while True:
            link = yield from self._wait_writable(channel, deadline_at)
            if target and any(fence.holds(target) for fence in link.fences):
                yield from self._wait_unfenced(channel, target, deadline_at)
                continue
            allowances = link.allowances
            if not target or not allowances.left:
                return link
            if not (receiver := allowances.blocker(target, self._clock())):
                allowances.spend(target)
                return link
            progress_timeout_s = self._progress_timeout_s() if is_one_way else 0.0
            deadline_at = yield from self._flow_waits.for_allowance(
                link, receiver, deadline_at, progress_timeout_s, counts_runs=is_acknowledged
            )
            self._check_open()

    def _wait_writable(self, channel: str, deadline_at: float) -> Steps[ClientLink]:
        """Connect if necessary, and return the channel's link when it is ready and its send queue has space."""
        failed_rounds, send_queue = self._connection.failed_rounds, self._connection.links[channel].send_queue
        waiter: Signal | None = None  # this sender's place among the waiters of the send queue
        try:
            while True:
                if self._connection.failed_rounds != failed_rounds and self._connection.fails_fast:
                    raise self._connection.failure()  # before `ensure_channel`, which would begin a new round
                link = self._connection.ensure_channel(channel, self._clock())
                if link.send_queue is not send_queue:  # the client has moved
                    if waiter is not None:
                        send_queue.remove_waiter(waiter)
                    send_queue, waiter = link.send_queue, None
                usable = link.ready and self._connection.phase is _READY
                if usable and waiter is not None and not send_queue.full:
                    # This sender has waited for its turn, so `admits` lets it pass the other waiters.
                    send_queue.last_served = self._sender()
                if usable and send_queue.admits(self._sender):
                    return link
                self.closed = False
                if self._clock() >= deadline_at:
                    if usable:
                        raise DeadlineExceeded(
                            f"{self._connection.endpoint} takes no more messages", hint="send fewer, or allow more time"
                        )
                    raise self._connection.failure()
                if usable and waiter is None:
                    send_queue.waiters[waiter := Signal()] = None
                yield Wait(waiter if usable and waiter is not None else self._connection.changed, deadline_at)
                self._check_open()
        finally:
            if waiter is not None:
                send_queue.remove_waiter(waiter)

    def _back_off(self, seconds: float) -> Steps[None]:
        yield from self.sleep(seconds)
        self._check_open()

    def _check_open(self) -> None:
        if self.closed:
            raise closed_meanwhile()

    def _wait_confirmed(self, wanted: Inbox | ServedName, what: str, deadline_at: float) -> Steps[None]:
        """Wait until the node has confirmed a subscription or service."""
        while not wanted.confirmed:
            if wanted.error is not None:
                raise wanted.error
            if self._clock() >= deadline_at:
                raise DeadlineExceeded(
                    f"{what}: no answer from {self._connection.endpoint} in time", hint="allow more time"
                )
            yield Wait(wanted.signal, deadline_at)

    def sleep(self, seconds: float, signal: Signal | None = None) -> Steps[None]:
        """Sleep for `seconds`, or until `signal` fires."""
        until = self._clock() + seconds
        while self._clock() < until:
            yield Wait(Signal() if signal is None else signal, until)
            if signal is not None:
                return

    def _timeout(self, timeout: Duration | None) -> float:
        return self.timeout_s if timeout is None else to_seconds("timeout", timeout)

    def _deadline_at(self, timeout: Duration | None) -> float:
        seconds = self.timeout_s if timeout is None else to_seconds("timeout", timeout)
        if seconds <= 0:
            raise BadRequest(f"timeout={seconds:g}", hint="expected seconds above 0; math.inf sets no limit")
        return self._clock() + seconds


def node_timeout_s(timeout_s: float) -> float:
    """Return the `timeout_s` field of a system request for which the client waits `timeout_s`."""
    return min(_NODE_FRACTION * timeout_s, _NODE_TIMEOUT_S_MAX)


async def resolved(result: Any) -> Any:
    """Await `result` if it is awaitable, and else return it. Shared code so accepts both clients' methods."""
    return await result if hasattr(result, "__await__") else result


def _matcher(patterns: Iterable[str]) -> Callable[[str], bool]:
    """Return a cached function that checks whether any pattern matches a subject.

    For an invalid subject, the function raises as `valid_subject` does.
    """
    known: PatternTrie[bool] = PatternTrie()
    for pattern in patterns:
        known.add(pattern, True)
    return functools.lru_cache(_SUBJECTS_MAX)(lambda subject: bool(known.matching(valid_subject(subject))))


def _check_match(link: ClientLink) -> None:
    if not link.supports_match:  # the node would ignore the expression, and pick any instance
        raise VersionMismatch(
            f"{link.endpoint} does not support match= from clients on channel {link.name}",
            hint="upgrade that node, or name the instance as TARGET@NODE",
        )


class _CallRetries:
    """The retry budget and backoff of one call. `retry` is a number of retries or an `fdn.Retry`."""

    def __init__(self, retry: Any, rand: Callable[[], float]) -> None:
        # The whole budget of retries. It never decreases: `_made` counts the retries that are used.
        self._left = getattr(retry, "attempts", retry) or 0
        self._retry = retry
        self._rand = rand
        self._made = 0
        self._may_have_run = False

    def with_retries_left(self, meta: Mapping[int, Any] | None) -> Mapping[int, Any] | None:
        """Return `meta` with the number of retries left, so that the node may abandon an attempt that hangs."""
        return {**(meta or {}), Meta.RETRIES: self._left - self._made} if self._made < self._left else meta

    def backoff_after(self, error: Error) -> float | None:
        """Return the backoff before the next attempt in seconds, or None to give up.

        Mark `error` if an earlier attempt may have run.
        """
        # a refusal by a stopping node does not count as an attempt
        awaits_move = error.retryable and error.facts.get("stopping")
        if self._may_have_run:
            may_have_run(error)
        # A retryable error proves that the attempt has not run.
        self._may_have_run = not error.retryable
        if awaits_move:
            return _MOVE_BACKOFF_S
        if self._made >= self._left or not error.transient:
            return None
        self._made += 1
        if self._made == 1:
            return 0.0
        first_s = getattr(self._retry, "pause_s", _RETRY_BACKOFF_S)
        max_s = getattr(self._retry, "pause_max_s", _RETRY_BACKOFF_S_MAX)
        return Backoff(first_s, max_s, jitter=1.0).delay_s(self._made - 1, self._rand())
