"""A client's operations ("verbs") without I/O: generators that yield what they wait for.

A driver runs one to its end: it takes the `Wait` that comes out, and goes on when its signal fires or its time has
come; the generator looks for itself which it was. What it returns or raises is the verb's. A verb that is given up in
the middle is closed, and cleans up behind itself.
"""

import contextlib
import functools
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from fdn.client.codec import Meta, encode, headers_of, valid_target
from fdn.client.connection import CHANNELS, ClientLink, Phase
from fdn.client.core import Core, closed_meanwhile
from fdn.client.inbox import ClientEvent, Inbox
from fdn.client.pending import Pending, ReplyStream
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
from fdn.messages.published import Published
from fdn.messages.samples import PayloadSamples
from fdn.messages.subjects import Patterns, valid_event_id, valid_pattern, valid_queue, valid_subject
from fdn.metrics.error_share import blame_caller, blame_handler
from fdn.values.backoff import Backoff
from fdn.values.durations import NO_LIMIT_S, Duration, to_seconds

if TYPE_CHECKING:
    from fdn.warnings.log import WarningLog

__all__ = ("END", "FOREVER", "Steps", "Verbs", "node_timeout_s", "resolved")

T = TypeVar("T")
Steps: TypeAlias = Generator[Wait, None, T]

END: Final = object()  # what comes after the last item, or event
FOREVER: Final = float("inf")
_READY: Final = Phase.READY  # a member of an enum is slow to look up
_SUBSCRIBE_S: Final = 5.0  # more than a node waits for its members by itself
_PING: Final = "fdn.node.ping"
_REJOIN_S: Final = 1.0  # at the end of a cut, the lost members return one by one
_RETRY_PAUSE_S: Final = 0.02  # before the second further try, as in `fdn.Retry`; the first goes out at once
_RETRY_PAUSE_S_MAX: Final = 1.0
_MOVE_PAUSE_S: Final = 0.2  # after a refusal by a stopping node
_DELIVERIES: Final = ("at_most_once", "at_least_once", "effectively_once")
_DETAILED: Final = {"detailed": True}
_NODE_SHARE: Final = 0.9  # of a timeout, so that the node's error arrives before the client gives up
_NODE_TIMEOUT_S_MAX: Final = 3600.0  # older nodes refuse more
_SUBJECTS_MAX: Final = 1024  # whose stream is remembered
_SEQUENCE_MASK: Final = 2**63 - 1


class Verbs:
    """The operations of one client, as generators.

    Args:
        core: What they act on.
        clock: Monotonic seconds.
        chance: A random number from 0 to 1.
        timeout_s: For verbs that are given no timeout.
        sender: Returns a value that tells the present task or thread from the others.
    """

    def __init__(
        self,
        core: Core,
        clock: Callable[[], float],
        chance: Callable[[], float],
        timeout_s: float,
        is_strict: bool = False,
        warnings_off: Sequence[str] = (),
        sender: Callable[[], object] = bool,
    ) -> None:
        self._sender = sender
        self._is_strict = is_strict
        self._warnings_off = warnings_off
        self._samples = PayloadSamples()
        self._checked_headers: Mapping[str, str] = {}  # of the last event; a burst usually repeats them
        self.core = core
        self.timeout_s = timeout_s
        self._clock = clock
        self.closed = False  # by the user, and no verb has dialled since
        self.farewells: dict[object, Callable[[], Steps[None]]] = {}  # what `drain` does first, by owner
        self._chance = chance
        self._connection = core.connection
        self._is_stored = _matcher(())  # checks a subject, and tells whether a durable stream has it
        self._stored_patterns: set[str] = set()
        self._stored_as_of = 0  # a value of `core.stream_changes`

    @functools.cached_property
    def warnings(self) -> "WarningLog":
        """The client's warnings."""
        from fdn.warnings.log import WarningLog  # here, because `logging` would slow the start of a script

        return WarningLog(is_strict=self._is_strict, off=self._warnings_off)

    def _warn(self, kind: Any, place: str, detail: str) -> None:
        """Warn, and load the log only then."""
        self.warnings.warn(kind, place, detail)

    def connect(self) -> Steps[None]:
        """Return when a node has let us in."""
        yield from self._linked("coordination", self._deadline_at(None))

    # -- calls

    def begin_call(
        self, target: str, payload: Any, timeout: Duration | None, headers: Any, channel: str, wishes: Mapping[int, Any]
    ) -> Pending | None:
        """Queue a call without retries, if that needs no wait. Otherwise return None.

        It saves the generators of `call`. Unless the answer is a success, pass the result to `call` as `begun`.
        """
        if channel not in CHANNELS or not self._has_room(channel, target) or Meta.MATCH in wishes:
            return None
        valid_target(target)
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        body, core = encode(payload), self.core
        pending = Pending(target, channel, core.new_number(), self._deadline_at(timeout))
        pending.moves = core.failover.moves
        core.call(pending, body, headers=headers and headers_of(headers), wishes=wishes)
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
        wishes: Mapping[int, Any] | None = None,
        begun: Pending | None = None,
    ) -> Steps[Any]:
        """Make a call, and return its one answer."""
        valid_target(target)
        if channel not in CHANNELS:
            raise BadRequest(f"channel={channel!r}", hint=f"expected one of {', '.join(CHANNELS)}")
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        body = begun.outgoing.body if begun and begun.outgoing else encode(payload)
        headers = headers_of(headers)
        deadline_at = begun.deadline_at if begun else self._deadline_at(timeout)
        tries = _Tries(retry, self._chance)
        while True:
            pending, begun = begun, None
            moves = pending.moves if pending else self.core.failover.moves
            try:
                if pending is None:
                    link = yield from self._linked(channel, deadline_at, target)
                    if wishes and Meta.MATCH in wishes:
                        _check_match(link)
                    pending = Pending(target, link.name, self.core.new_number(), deadline_at)
                    self.core.call(pending, body, headers=headers, wishes=tries.announced(wishes))
                try:
                    return (yield from self.answer(pending))
                finally:
                    self.core.forget(pending)
            except Error as error:
                may_wait = yield from self._report_failure(error, target, channel, deadline_at)
                if may_wait and (yield from self._outlasts_cut(moves, deadline_at)):
                    continue
                pause_s = tries.pause_after(error)
                if pause_s is None or self._clock() + pause_s + retry_needs_s(error) >= deadline_at:
                    raise
                yield from self._pause_retry(pause_s)

    def ask_if_open(self, name: str, payload: Any, timeout_s: float | None) -> Steps[Any]:
        """Make a system request for background work, which must not reopen a closed client."""
        self._check_open()
        return (
            yield from self.call(name, payload, timeout=timeout_s, headers=None, retry=None, channel="coordination")
        )

    def _report_failure(self, error: Error, target: str, channel: str, deadline_at: float) -> Steps[bool]:
        """Tell the failover of an error. Return whether the request may be repeated after a move."""
        failover, members, now = self.core.failover, self.core.members_asked, self._clock()
        may_wait = failover.on_failed(error, target, now)
        if not may_wait or members is None or members.over or not members.sent or channel == members.channel:
            return may_wait
        # A new client learns of a cut from the list of members, which a refusal on another channel can overtake.
        yield Wait(members.signal, min(members.deadline_at, (now + deadline_at) / 2))
        return failover.on_failed(error, target, self._clock())

    def _outlasts_cut(self, moves: int, deadline_at: float) -> Steps[bool]:
        """Wait while the client looks for a larger side. Return whether the client has moved, or the cut has ended."""
        failover, since, connected = self.core.failover, self._clock(), self._connection.connected
        if not failover.due_at:  # the refusal itself may have freed the client to move
            return failover.moves > moves and not self.closed
        was_found = False
        while self._clock() < (until := failover.hold_until(since, deadline_at)):
            was_found = was_found or bool(failover.found)
            yield Wait(failover.changed, until)
        if self._connection.phase is Phase.READY and self._connection.connected == connected:
            if failover.found or not was_found:
                return False
            yield from self._pause_retry(min(_REJOIN_S, (deadline_at - self._clock()) / 2))
        return not self.closed

    def answer(self, pending: Pending) -> Steps[Any]:
        """Wait for it."""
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
        """A round trip, in seconds."""
        yield from self._linked(channel if channel in CHANNELS else "data", self._deadline_at(timeout))
        started = self._clock()
        yield from self.call(_PING, None, timeout=timeout, headers=None, retry=None, channel=channel)
        return self._clock() - started

    def try_cast(self, target: str, payload: Any, headers: Any, wishes: Mapping[int, Any]) -> bool:
        """Queue a cast, if that needs no wait. Otherwise return False: use `cast` then."""
        if not self._has_room("data", target) or Meta.MATCH in wishes:
            return False
        valid_target(target)
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        self.core.cast(target, encode(payload), headers and headers_of(headers), wishes)
        return True

    def cast(
        self,
        target: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any] | None = None,
    ) -> Steps[None]:
        """Send, and do not wait for an answer."""
        valid_target(target)
        if target not in self._samples.settled:
            self._samples.inspect(target, payload, self._warn)
        body, headers = encode(payload), headers_of(headers)
        link = yield from self._linked("data", self._deadline_at(None), target)
        if wishes and Meta.MATCH in wishes:
            _check_match(link)
        self.core.cast(target, body, headers, wishes)

    def cast_each(self, target: str, payloads: Iterable[Any], wishes: Mapping[int, Any]) -> Steps[None]:
        """Queue a cast for each payload. The driver sends when the queue is full, and at the end."""
        for payload in payloads:
            if not self.try_cast(target, payload, None, wishes):
                yield from self.cast(target, payload, None, wishes)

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
        wishes: Mapping[int, Any] | None = None,
        whole: float | None = None,
    ) -> Steps[Pending]:
        """Send a CALL with a stream on either side; `forget` it in the end. `whole` bounds a streamed reply."""
        valid_target(target)
        body, headers = encode(payload), headers_of(headers)
        deadline_at = self._deadline_at(timeout)
        link = yield from self._linked("data", deadline_at, target)
        if wishes and Meta.MATCH in wishes:
            _check_match(link)
        made = ReplyStream if streams_reply else Pending
        pending = made(target, "data", self.core.new_number(), deadline_at)
        if streams_reply:  # `timeout` is the longest silence; a caller ends the stream by closing it
            pending.deadline_at = self._clock() + (NO_LIMIT_S if whole is None else whole)
            # A handler with a single reply must know when this caller gives up, to report its own error in time.
            wishes = {**(wishes or {}), Meta.REPLY_MS: int(1000 * min(self._timeout(timeout), NO_LIMIT_S))}
        self.core.call(pending, body, headers=headers, streams=streams_request, wishes=wishes)
        return pending

    def next_item(self, stream: ReplyStream, timeout: Duration | None) -> Steps[Any]:
        """The next item of the reply, or `END`."""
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
        """Send one request item when there is room. Return False if the callee wants no more."""
        body = encode(value)
        outbox = self._connection.links[pending.channel].outbox
        while not pending.over and not (pending.request.may_send and not outbox.full):
            if self._clock() >= pending.deadline_at:
                return False
            yield Wait(outbox.room if pending.request.may_send else pending.signal, pending.deadline_at)
        if pending.over:
            return False
        self.core.send_item(pending, body)
        return True

    # -- events

    def try_publish(self, subject: str, payload: Any, headers: Any, wishes: Mapping[int, Any]) -> bool:
        """Queue an event that no stream stores, if that needs no wait. Otherwise return False: use `publish` then."""
        core = self.core
        if type(subject) is not str or not self._has_room("events", subject) or core.failover.due_at:
            return False
        if self._stored_as_of != core.stream_changes or self._is_stored(subject):
            return False
        body = encode(payload)
        if headers and headers != self._checked_headers:
            self._checked_headers = {**headers_of(headers)}
        core.publish(subject, body, headers and self._checked_headers, wishes)
        return True

    def publish(
        self,
        subject: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any] | None = None,
    ) -> Steps[None]:
        """Send an event."""
        valid_subject(subject)
        body, headers = encode(payload), headers_of(headers)
        if not self._has_room("events", subject):
            yield from self._linked("events", self._deadline_at(None), subject)
        if (
            not self.core.stream_changes
            or (yield from self._store(subject, body, headers, wishes, None, False)) is None
        ):
            self.core.publish(subject, body, headers, wishes)
            if self.core.failover.due_at:
                self._report_cut()

    def _report_cut(self) -> None:
        """Warn of an event outside a stream, if the node is cut off."""
        if lost := self.core.failover.lost_members:
            from fdn.warnings.messages import PUBLISHED_WHILE_CUT_OFF

            detail = f"the node is cut off, so subscribers on {lost} lost member(s) miss the events"
            self.warnings.warn(PUBLISHED_WHILE_CUT_OFF, f"publish through {self._connection.endpoint}", detail)

    def begin_storing(self, subject: str, payload: Any, wishes: Mapping[int, Any]) -> Pending | None:
        """Queue an event of a known stream, if that needs no wait. Otherwise return None: use `publish` then.

        It saves the generators of `publish`. Unless the answer is a success, go on with `finish_storing`.
        """
        if not self._is_stored(subject) or self._stored_as_of != self.core.stream_changes:
            return None
        if not self._has_room("events", subject) or not self._connection.links["events"].has_streams:
            return None
        pending = self._new_event(subject)
        self._send_event(pending, encode(payload), None, {**wishes, Meta.DEDUP_ID: self._id_of(pending)}, False)
        return pending

    def finish_storing(self, pending: Pending, wishes: Mapping[int, Any]) -> Steps[None]:
        """Do the rest of `publish` for an event of `begin_storing`."""
        assert pending.outgoing is not None
        body, meta = pending.outgoing.body, pending.outgoing.meta or {}
        if (yield from self._hand_to_stream(pending, body, None, meta, False, False)) is None:
            self.core.publish(pending.target, body, None, wishes)

    def publish_surely(
        self,
        subject: str,
        payload: Any,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any] | None,
        delivery: str | None,
        id: str | None = None,
        durable: bool = False,
    ) -> Steps[Published | None]:
        """Send an event to one node after the other, until one has taken it. `id` and `durable` give a receipt."""
        valid_subject(subject)
        delivery = _DELIVERIES[0] if delivery is None else delivery
        id = valid_event_id(id) if id is not None else "" if durable else None
        if delivery not in _DELIVERIES:
            raise BadRequest(f"delivery={delivery!r}", hint=f"expected {', '.join(_DELIVERIES)}")
        if delivery == _DELIVERIES[0] and id is None:
            yield from self.publish(subject, payload, headers, wishes)
            return None
        body, headers = encode(payload), headers_of(headers)
        if delivery == _DELIVERIES[2]:  # the same at every node
            sequence = self.core.new_number() & _SEQUENCE_MASK or 1
            wishes = {**(wishes or {}), Meta.ORIGIN: self.core.node, Meta.SEQUENCE: sequence}
        deadline_at = self._deadline_at(None)
        yield from self._linked("events", deadline_at, subject)
        published = yield from self._store(subject, body, headers, wishes, id, delivery != _DELIVERIES[0])
        if published is None:
            pending = Pending(subject, "events", self.core.new_number(), deadline_at)
            yield from self._hand_over(pending, body, headers, wishes, True)
            self._report_cut()
        if id is None or published is None:
            return None
        if any(published[2:3]):  # the receipt's third element tells that another subject has used the id
            from fdn.warnings.state import report_reused_id

            report_reused_id(self.warnings, subject)
        return Published(published[0], published[1] if id else False)

    def _store(
        self,
        subject: str,
        body: bytes,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any] | None,
        id: str | None,
        redelivers: bool,
    ) -> Steps[Sequence[Any] | None]:
        """Publish an event of a durable stream, and wait until it is stored.

        An `id` other than None demands a stream; it may be empty.

        Returns:
            The number of receivers, and whether the event was a duplicate. None for a subject without a stream.
        """
        is_known = self._is_stored(subject)
        # The client may have moved to a node that knows no stream, or may not have heard of a new stream.
        is_in_doubt = not self._connection.links["events"].has_streams if is_known else id is not None
        if is_in_doubt or self._stored_as_of != self.core.stream_changes:
            refusal = yield from self._learn_streams(subject)
            is_known = self._is_stored(subject)
            if refusal is not None and (id is not None or is_known):
                self._stored_as_of = -1
                raise refusal
        if not is_known:
            if id is None:
                return None
            demand = "id=" if id else "durable=True"
            raise NotFound(f"no stream stores {subject!r}, and {demand} needs one", hint="run `fdn stream create`")
        pending = self._new_event(subject)
        wishes = {**(wishes or {}), Meta.DEDUP_ID: id or self._id_of(pending)}
        return (yield from self._hand_to_stream(pending, body, headers, wishes, redelivers, id is not None))

    def _new_event(self, subject: str) -> Pending:
        return Pending(subject, "events", self.core.new_number(), self._deadline_at(None))

    def _id_of(self, pending: Pending) -> str:
        """Return an id for an event that has none. Every stored event needs one, for it may go to a second node."""
        return f"{self.core.node}/{pending.number:x}"

    def _hand_to_stream(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any],
        redelivers: bool,
        demands_stream: bool,
    ) -> Steps[Sequence[Any] | None]:
        try:
            return (yield from self._hand_over(pending, body, headers, wishes, redelivers)) or (0, None)
        except NotFound:
            yield from self._learn_streams(pending.target)
            if demands_stream or self._is_stored(pending.target):
                raise
            return None  # the stream has just been deleted

    def _learn_streams(self, subject: str) -> Steps[Error | None]:
        """Ask for the subjects of the streams. Returns the reason if the node cannot know whether one has `subject`.

        The client forgets a subject only on the answer of a node that knows the cluster's streams.
        """
        changes, deadline_at, answer = self.core.stream_changes, self._deadline_at(None), None
        while answer is None:
            try:
                answer = yield from self.call(
                    "fdn.stream.subjects", _DETAILED, timeout=None, headers=None, retry=None, channel="coordination"
                )
            except NotFound:
                self._stored_as_of = changes
                too_old = f"{self._connection.endpoint} is too old to store events in streams"
                return NotFound(too_old, hint="upgrade that node, or connect to an upgraded node")
            except Unreachable:
                if not self.core.reconnects or self._clock() + _RETRY_PAUSE_S >= deadline_at:
                    raise
                yield from self._pause_retry(_RETRY_PAUSE_S)
        if isinstance(answer, list):  # from a node of 2b81f31b
            answer = {"subjects": answer, "complete": bool(answer) or self._connection.links["events"].has_streams}
        self._stored_patterns = {*answer["subjects"], *(() if answer["complete"] else self._stored_patterns)}
        self._is_stored, self._stored_as_of = _matcher(self._stored_patterns), changes
        if not answer.get("cut_off") and (not answer.get("unsure") or self._is_stored(subject)):
            return None
        cut_off = f"{self._connection.endpoint} has not met its cluster, so it cannot know which subjects are stored"
        if answer.get("cut_off"):
            self.core.warn_once(cut_off)
        return Unreachable(cut_off, hint="nothing was published; start the nodes that store the streams")

    def _hand_over(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any] | None,
        redelivers: bool,
    ) -> Steps[Any]:
        """Send an event, unless it is queued already, and repeat it at other nodes until one has taken it."""
        sent, deadline_at = False, pending.deadline_at
        while True:
            try:
                if pending.outgoing is None:
                    yield from self._linked("events", deadline_at)
                    self._send_event(pending, body, headers, wishes, redelivers)
                receipt = yield from self.answer(pending)
                # The stream may have the id from this very call, through the lost node.
                return (receipt[0], None, *receipt[2:]) if sent and receipt and receipt[1] else receipt
            except Error as error:
                if sent:
                    may_have_run(error)
                if not isinstance(error, Unreachable):
                    raise
                sent = sent or pending.sent  # the connection is lost, and the node may have the event
                if not self.core.reconnects or self._clock() + _RETRY_PAUSE_S >= deadline_at:
                    raise
            finally:
                self.core.forget(pending)
            yield from self._pause_retry(_RETRY_PAUSE_S)
            pending = Pending(pending.target, "events", self.core.new_number(), deadline_at)

    def _send_event(
        self,
        pending: Pending,
        body: bytes,
        headers: Mapping[str, str] | None,
        wishes: Mapping[int, Any] | None,
        redelivers: bool,
    ) -> None:
        self.core.publish_surely(pending, body, headers, wishes, redelivers)
        if not redelivers and pending.outgoing is not None:  # the node's error names the cause
            now = self._clock()
            pending.outgoing.deadline_at = now + node_timeout_s(pending.deadline_at - now)

    def flush(self, timeout: Duration | None) -> Steps[None]:
        """Return when the node has all that was published."""
        deadline_at = self._deadline_at(timeout)
        yield from self._linked("events", deadline_at)
        flush = _Flush(self.core, deadline_at)
        self.core.call(flush, encode(None))
        try:
            yield from self.answer(flush)
        finally:
            self.core.forget(flush)
        self.core.events_unconfirmed -= flush.events
        if self.core.denied is not None:
            denied, self.core.denied = self.core.denied, None
            raise denied
        if self.core.lost_events:
            self.core.lost_events = False
            raise Unreachable(
                "the connection was lost and made again: some of the events since the last flush may not have arrived",
                hint="publish them again, if duplicates do no harm",
                maybe_carried_out=True,
            )

    def subscribe(self, pattern: str, queue: str, timeout: Duration | None) -> Steps[Inbox]:
        """Want events; return when the node has confirmed it."""
        timeout = to_seconds("timeout", timeout)
        valid_pattern(pattern)
        valid_queue(queue)
        deadline_at = self._deadline_at(None) + (_SUBSCRIBE_S if timeout is None else timeout)
        yield from self._linked("events", deadline_at)
        inbox = Inbox(pattern, queue, self.core.new_number(), None if timeout is None else int(timeout * 1000))
        self.core.subscribe(inbox)
        try:
            yield from self._confirmed(inbox, f"subscribing to {pattern}", deadline_at)
        except BaseException:
            self.core.unsubscribe(inbox)
            raise
        return inbox

    def drain_inbox(self, inbox: Inbox) -> Steps[None]:
        """Want no more events. Return when the last event is in the inbox."""
        link = self._connection.links["events"]
        if link.ready and inbox.expects_events:
            with contextlib.suppress(Unreachable):  # the core logs a lost connection
                yield from self.ping("events", None)  # the drain must not overtake this client's own events
        self.core.drain(inbox)
        if inbox.expects_events and not link.ends_subscriptions:
            self.core.warn_once(f"{link.endpoint} is too old to drain a subscription, so events in flight may be lost")
            with contextlib.suppress(Unreachable):
                yield from self.ping("events", None)  # its answer follows the last event
            inbox.on_drained()
        deadline_at = self._deadline_at(None) + _SUBSCRIBE_S
        while inbox.expects_events:
            if self._clock() >= deadline_at:
                late = f"draining {inbox.pattern}: no answer from {self._connection.endpoint} in time"
                raise DeadlineExceeded(late, hint="drain again, or close the subscription")
            yield Wait(inbox.signal, deadline_at)

    def next_event(self, inbox: Inbox, until: float) -> Steps[ClientEvent | object | None]:
        """The next event, None when none came `until` then, or `END`."""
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
        """Return when the node has accepted a service or a worker."""
        name = service.name
        valid_target(name)
        encode(service.wish)  # it is encoded again on every reconnect, where no caller could get the error
        deadline_at = self._deadline_at(None)
        yield from self._linked("data", deadline_at)
        self.core.serve(service)
        try:
            yield from self._confirmed(service, f"serving {name}", deadline_at)
        except BaseException:
            self.core.withdraw(service)
            raise
        return service

    def ended(self, service: ServedName) -> Steps[None]:
        """Return when it is withdrawn.

        Raises:
            Error: The node has ended it.
        """
        while service.error is None:
            yield Wait(service.signal, FOREVER)
        if not service.withdrawn:
            raise service.error

    def next_request(self, job: ClientJob) -> Steps[Any]:
        """The next item of the caller, or `END`."""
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
        """Send one reply item when there is room. Return False if the caller wants no more."""
        outbox = self._connection.links["data"].outbox
        try:
            outbox.check_size(body := encode(value))
        except Error as error:
            blame_handler(error)
            raise
        while not job.over and (not job.reply.may_send or outbox.full):
            yield Wait(outbox.room if job.reply.may_send else job.signal, FOREVER)
        if job.over:
            return False
        self.core.reply_item(job, body)
        return True

    # -- the end

    def drain(self) -> Steps[None]:
        """Return when all queued messages have left, no node is connected, or the time is up."""
        until = self._deadline_at(None)
        while self.farewells and self._connection.phase is Phase.READY and self._clock() < until:
            with contextlib.suppress(Error):
                yield from self.farewells.popitem()[1]()
        for link in self._connection.links.values():
            while len(link.outbox) and self._connection.phase is Phase.READY and self._clock() < until:
                yield Wait(link.outbox.room, until)

    # -- waiting

    def _has_room(self, channel: str, target: str) -> bool:
        """Whether a message needs no `_linked`."""
        link = self._connection.links[channel]
        if link.allowances.left and (type(target) is not str or link.allowances.full_receivers(target)):
            return False
        return link.ready and self._connection.phase is _READY and link.outbox.admits(self._sender)

    def _linked(self, channel: str, deadline_at: float, target: str = "") -> Steps[ClientLink]:
        """Return the channel when it is ready, and has room for one message to `target`. Connect if need be."""
        while True:
            link = yield from self._writable(channel, deadline_at)
            allowances = link.allowances
            if not target or not allowances.left:
                return link
            if not (receiver := allowances.blocker(target, self._clock())):
                allowances.spend(target)
                return link
            if self._clock() >= deadline_at:
                raise DeadlineExceeded(
                    f"{self._connection.endpoint} takes no more messages for {receiver!r}, whose receiver is behind",
                    hint="nothing was sent; send fewer, or allow more time. `fdn problems` names a receiver that hangs",
                )
            allowances.wait(receiver, wake := (turn := Signal()).fire)
            try:
                yield Wait(turn, min(deadline_at, allowances.void_at))
            finally:
                allowances.stop_waiting(receiver, wake)
            self._check_open()

    def _writable(self, channel: str, deadline_at: float) -> Steps[ClientLink]:
        """Return the channel when it is ready, and its queue has room."""
        failed_rounds, outbox = self._connection.failed_rounds, self._connection.links[channel].outbox
        turn: Signal | None = None  # this sender's place in the line for room
        try:
            while True:
                if self._connection.failed_rounds != failed_rounds and self._connection.fails_fast:
                    raise self._connection.failure()  # before anything begins anew
                link = self._connection.want(channel, self._clock())
                usable = link.ready and self._connection.phase is _READY
                if usable and turn is not None and not outbox.full:
                    outbox.last_served = self._sender()
                if usable and outbox.admits(self._sender):
                    return link
                self.closed = False
                if self._clock() >= deadline_at:
                    if usable:
                        raise DeadlineExceeded(
                            f"{self._connection.endpoint} takes no more messages", hint="send fewer, or allow more time"
                        )
                    raise self._connection.failure()
                if usable and turn is None:
                    outbox.line[turn := Signal()] = None
                yield Wait(turn if usable and turn is not None else self._connection.changed, deadline_at)
                self._check_open()
        finally:
            if turn is not None:
                outbox.leave_line(turn)

    def _pause_retry(self, seconds: float) -> Steps[None]:
        yield from self.sleep(seconds)
        self._check_open()

    def _check_open(self) -> None:
        if self.closed:
            raise closed_meanwhile()

    def _confirmed(self, wanted: Inbox | ServedName, what: str, deadline_at: float) -> Steps[None]:
        while not wanted.confirmed:
            if wanted.error is not None:
                raise wanted.error
            if self._clock() >= deadline_at:
                raise DeadlineExceeded(
                    f"{what}: no answer from {self._connection.endpoint} in time", hint="allow more time"
                )
            yield Wait(wanted.signal, deadline_at)

    def sleep(self, seconds: float, signal: Signal | None = None) -> Steps[None]:
        """Wait, until the signal fires at the latest."""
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
    return min(_NODE_SHARE * timeout_s, _NODE_TIMEOUT_S_MAX)


async def resolved(result: Any) -> Any:
    """Await the result of an asyncio client's verb, or pass on the result of a blocking client's verb."""
    return await result if hasattr(result, "__await__") else result


def _matcher(patterns: Iterable[str]) -> Callable[[str], bool]:
    """Return a function that tells whether any of the patterns matches a subject. It raises as `valid_subject`."""
    known: Patterns[bool] = Patterns()
    for pattern in patterns:
        known.add(pattern, True)
    return functools.lru_cache(_SUBJECTS_MAX)(lambda subject: bool(known.matching(valid_subject(subject))))


def _check_match(link: ClientLink) -> None:
    if not link.matches:  # the node would ignore the expression, and pick any instance
        raise VersionMismatch(
            f"{link.endpoint} does not support match= from clients on channel {link.name}",
            hint="upgrade that node, or name the instance as TARGET@NODE",
        )


class _Flush(Pending):
    """A ping behind the events; knows how many went before it."""

    def __init__(self, core: Core, deadline_at: float) -> None:
        super().__init__(_PING, "events", core.new_number(), deadline_at)
        self.events = 0
        self._core = core

    def on_sent(self) -> None:
        super().on_sent()
        self.events = self._core.events_unconfirmed


class _Tries:
    """How often a call is made again, after errors that may pass. `retry` is a number or an `fdn.Retry`."""

    def __init__(self, retry: Any, chance: Callable[[], float]) -> None:
        self._left = getattr(retry, "attempts", retry) or 0
        self._retry = retry
        self._chance = chance
        self._made = 0
        self._may_have_run = False

    def announced(self, meta: Mapping[int, Any] | None) -> Mapping[int, Any] | None:
        """`meta` with the number of retries left, so that the node may abandon an attempt that hangs."""
        return {**(meta or {}), Meta.RETRIES: self._left - self._made} if self._made < self._left else meta

    def pause_after(self, error: Error) -> float | None:
        """Seconds before the next try, or None to give up. Marks `error` if an earlier try may have run."""
        awaits_move = error.retryable and error.facts.get("stopping")  # such a refusal counts as no try
        if self._may_have_run:
            may_have_run(error)
        self._may_have_run = not error.retryable
        if awaits_move:
            return _MOVE_PAUSE_S
        if self._made >= self._left or not error.transient:
            return None
        self._made += 1
        if self._made == 1:
            return 0.0
        first_s = getattr(self._retry, "pause_s", _RETRY_PAUSE_S)
        max_s = getattr(self._retry, "pause_max_s", _RETRY_PAUSE_S_MAX)
        return Backoff(first_s, max_s, jitter=1.0).pause_s(self._made - 1, self._chance())
