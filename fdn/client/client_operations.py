"""A client's operations without I/O: generators that connect, call, subscribe and serve.

An operation has the type `Steps`. It changes the `Core`, and yields a `Wait` whenever it has to wait. The driver
resumes it when the signal fires or the time is up, and the operation checks which of the two has happened. The
generator's result or exception is that of the operation. If the caller is cancelled, the driver closes the generator,
whose `finally` blocks clean up. `fdn.client.publish_operations` and `fdn.client.client_stops` hold further operations.

The `try_*` and `begin_*` methods are fast paths without a generator, for a connection that needs no waiting. Each must
validate and queue as its general operation does, or decline before it has queued anything.

A *move* is the client's switch to the larger side of a network partition; see `fdn.client.partition_failover`. A call
that the partition has certainly kept from running waits for the move, and is then sent again without using up a retry.

An *allowance* is the number of further messages that the node accepts for a full receiver. A *job* is one incoming call
or cast.
"""

import contextlib
import functools
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from fdn.client.bodies import Body, plain
from fdn.client.call_retries import CallRetries
from fdn.client.client_link import ClientLink
from fdn.client.codec import Meta, encode, headers_of, valid_target
from fdn.client.connection import CHANNELS, Phase
from fdn.client.core import Core
from fdn.client.pending import Pending, ReplyStream
from fdn.client.receivers import closed_meanwhile
from fdn.client.scopes import has_deadline
from fdn.client.serving import ClientJob, ServedName
from fdn.client.signals import Signal, Wait
from fdn.errors import (
    BadRequest,
    DeadlineExceeded,
    Error,
    Unreachable,
    retry_needs_s,
)
from fdn.messages.subject_matching import valid_queue, valid_subscription
from fdn.metrics.error_share import blame_caller, blame_handler
from fdn.values.argument_notes import payload_of
from fdn.values.durations import NO_LIMIT_S, Duration, to_seconds
from fdn.values.type_notes import always_note

if TYPE_CHECKING:
    from fdn.client.flow_waits import FlowWaits
    from fdn.client.inbox import Inbox

__all__ = ("END", "FOREVER", "ClientOperations", "Steps", "node_timeout_s")

T = TypeVar("T")
Steps: TypeAlias = Generator[Wait, None, T]

END: Final = object()  # the sentinel after the last item or event
FOREVER: Final = float("inf")
_READY: Final = Phase.READY  # a member of an enum is slow to look up
_SUBSCRIBE_S: Final = 5.0  # longer than a node waits for its members' confirmations by default
_IN_FLIGHT_S: Final = 2.0  # the longest wait for a ping that back-pressure may hold up
_PING: Final = "fdn.node.ping"
_REJOIN_S: Final = 1.0  # the wait after a partition has healed, because the lost members return one by one
_REDIAL_S: Final = 0.2  # the mean pause of `connect(wait=)` between two rounds
_NODE_FRACTION: Final = 0.9  # the node's fraction of a timeout, so that its error arrives before the client gives up
_NODE_TIMEOUT_S_MAX: Final = 3600.0  # a node refuses a longer timeout


class ClientOperations:
    """The operations of one client, as generators.

    Args:
        sender: Returns an identity of the current task or thread.

    Attributes:
        progress_timeout_s: How long a cast or event waits after its receiver's last progress. 0 fixes its timeout.
        orders_senders: Whether senders keep their order while they wait for the connection. Threads do not: a signal
            handler may interrupt the first one, which would hold up all others.
    """

    def __init__(
        self,
        core: Core,
        clock: Callable[[], float],
        rand: Callable[[], float],
        timeout_s: float,
        # `bool()` is constant, so by default all senders count as one.
        sender: Callable[[], object] = bool,
    ) -> None:
        self._sender = sender
        self.core = core
        self.timeout_s = timeout_s
        self.progress_timeout_s = 0.0
        self.orders_senders = True
        self._clock = clock
        self.closed = False  # true from the user's `close` until an operation dials again
        self.closes = 0  # the number of closes that have begun
        # by owner, the operations that `ClientStops.confirm_goodbye` runs before the client disconnects
        self.close_hooks: dict[object, Callable[[], Steps[None]]] = {}
        self._rand = rand
        self._events_ping: Pending | None = None
        self._connection = core.connection

    @functools.cached_property
    def flow_waits(self) -> "FlowWaits":
        """The waits for full receivers."""
        from fdn.client.flow_waits import FlowWaits

        return FlowWaits(self.core, self._clock, self._sender)

    def current_progress_timeout_s(self) -> float:
        """Return `progress_timeout_s`, or 0 if the running code has a deadline."""
        return 0.0 if has_deadline() else self.progress_timeout_s

    def body_of(self, target: str, payload: Any) -> bytes:
        """Encode a payload for any node. The send queue removes the notes that its node refuses."""
        return encode(payload, None if target.startswith("fdn.") else always_note)

    def connect(self, wait: Duration = 0.0) -> Steps[None]:
        """Wait until the handshake with a node has succeeded. Dial unreachable seeds again for the time `wait`."""
        wait_s = to_seconds("wait", wait, required=True)
        if wait_s < 0:
            raise BadRequest(f"wait={wait!r}", hint="expected seconds, not below 0")
        ends_at = self._clock() + wait_s
        while True:
            try:
                yield from self.wait_sendable("coordination", self.deadline_at(None))
                return
            except Unreachable:
                if self._clock() >= ends_at:
                    raise
            yield from self.back_off(min(_REDIAL_S * (0.5 + self._rand()), ends_at - self._clock()))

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
        """Queue a call's first attempt, if that needs no wait. Otherwise return None.

        This fast path avoids the generators. Unless the call succeeds, pass the result to `call_encoded` as `begun`.
        """
        if channel not in CHANNELS or not self.can_send_now(channel, target) or Meta.MATCH in send_options:
            return None
        valid_target(target)
        core = self.core
        body = encode(payload, None if target.startswith("fdn.") else core.may_note)
        pending = Pending(target, channel, core.new_number(), self.deadline_at(timeout))
        # With this count, `call` can tell whether the client has moved since the attempt began.
        pending.moves = core.failover.moves
        core.call(pending, body, headers=headers and headers_of(headers), send_options=send_options)
        return pending

    def call(self, target: str, payload: Any, **options: Any) -> Steps[Any]:
        """Act as `call_encoded`, but return the reply as plain values."""
        return plain((yield from self.call_encoded(target, payload, **options)))

    def call_encoded(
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
    ) -> Steps[Body]:
        """Make a call with its retries, and return its reply's body. `begun` is a first attempt from `begin_call`."""
        valid_target(target)
        if channel not in CHANNELS:
            raise BadRequest(f"channel={channel!r}", hint=f"expected one of {', '.join(CHANNELS)}")
        body = begun.outgoing.body if begun and begun.outgoing else self.body_of(target, payload)
        headers = headers_of(headers)
        deadline_at = begun.deadline_at if begun else self.deadline_at(timeout)
        if channel == "coordination" and send_options and Meta.MATCH in send_options:
            raise BadRequest("match= applies only on the channel data", hint="omit match=, or omit channel=")
        retries = CallRetries(retry, self._rand)
        while True:
            pending, begun = begun, None
            moves = pending.moves if pending else self.core.failover.moves
            try:
                if pending is None:
                    link = yield from self.wait_sendable(channel, deadline_at, target)
                    pending = Pending(target, link.name, self.core.new_number(), deadline_at)
                    options = retries.with_retries_left(send_options)
                    self.core.call(pending, body, headers=headers, send_options=options)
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
                yield from self.back_off(backoff_s)

    def request_if_open(self, name: str, payload: Any, timeout_s: float | None) -> Steps[Any]:
        """Make a system request for background work, which must not reopen a closed client."""
        self.check_open()
        return (
            yield from self.call(name, payload, timeout=timeout_s, headers=None, retry=None, channel="coordination")
        )

    def _report_failure(self, error: Error, target: str, channel: str, deadline_at: float) -> Steps[bool]:
        """Report an error to the partition failover. Return whether the request may be retried after a move."""
        failover, members, now = self.core.failover, self.core.moves.members_request, self._clock()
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
            yield from self.back_off(min(_REJOIN_S, (deadline_at - self._clock()) / 2))
        return not self.closed and self._clock() < deadline_at

    def wait_for_reply(self, pending: Pending) -> Steps[Body]:
        """Wait for a pending call's reply, and return its body. Raise its error, or `DeadlineExceeded`."""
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
        yield from self.wait_sendable(channel if channel in CHANNELS else "data", self.deadline_at(timeout))
        started = self._clock()
        yield from self.call(_PING, None, timeout=timeout, headers=None, retry=None, channel=channel)
        return self._clock() - started

    def try_cast(self, target: str, payload: Any, headers: Any, send_options: Mapping[int, Any]) -> bool:
        """Queue a cast, if that needs no wait. Otherwise return False, and the caller must use `cast`."""
        if not self.can_send_now("data", target) or Meta.MATCH in send_options:
            return False
        valid_target(target)
        body = encode(payload, None if target.startswith("fdn.") else self.core.may_note)
        self.core.cast(target, body, headers and headers_of(headers), send_options)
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
        body, headers = self.body_of(target, payload), headers_of(headers)
        yield from self.wait_sendable_one_way("data", target)
        self.core.cast(target, body, headers, send_options)

    def cast_each(self, target: str, payloads: Iterable[Any], send_options: Mapping[int, Any]) -> Steps[None]:
        """Queue a cast for each payload. The driver sends when the queue is full, and at the end."""
        for given in payloads:
            payload = payload_of(target, None) if given is None else given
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
        body, headers = self.body_of(target, payload), headers_of(headers)
        deadline_at = self.deadline_at(timeout)
        yield from self.wait_sendable("data", deadline_at, target)
        made = ReplyStream if streams_reply else Pending
        pending = made(target, "data", self.core.new_number(), deadline_at)
        if streams_reply:  # `timeout` limits only the wait for each item; a caller ends the stream by closing it
            pending.deadline_at = self._clock() + (NO_LIMIT_S if total_timeout_s is None else total_timeout_s)
            # A handler with a single reply must know when this caller gives up, to report its own error in time.
            send_options = {
                **(send_options or {}),
                Meta.REPLY_MS: int(1000 * min(self.timeout_of(timeout), NO_LIMIT_S)),
            }
        self.core.call(pending, body, headers=headers, streams=streams_request, send_options=send_options)
        return pending

    def next_item(self, stream: ReplyStream, timeout: Duration | None) -> Steps[Any]:
        """Return the body of the next item of a reply stream, or `END`."""
        silent_at = self.deadline_at(timeout)
        while not len(stream.reply):
            if stream.over:
                if stream.reply.error is not None:
                    raise stream.reply.error
                return END
            if self._clock() >= silent_at:
                raise _silence_error(stream, self.timeout_of(timeout))
            yield Wait(stream.signal, silent_at)
        return self.core.take_item(stream)

    def first_item(self, stream: ReplyStream, left_s: float, timeout_s: float) -> Steps[Any]:
        """Act as `next_item` for a stream without any item yet. `left_s` is what remains of its limit `timeout_s`."""
        if (yield from self._wait_for_frame(stream, left_s)):
            return (yield from self.next_item(stream, timeout_s))
        from fdn.values.late_streams import REASON_WAIT_S, slot_error

        if self.core.cancel_as_late(stream):
            yield from self._wait_for_frame(stream, REASON_WAIT_S)
        raise slot_error(stream.reply.error) or _silence_error(stream, timeout_s, is_first=True)

    def _wait_for_frame(self, stream: ReplyStream, timeout_s: float) -> Steps[bool]:
        """Wait for an item or the end of a stream. Return False after the timeout."""
        silent_at = self._clock() + timeout_s
        while not (len(stream.reply) or stream.over):
            if self._clock() >= silent_at:
                return False
            yield Wait(stream.signal, silent_at)
        return True

    def wait_first_credit(self, pending: Pending) -> Steps[bool]:
        """Wait until the callee is ready for a request stream. Return False if the call has ended or expired."""
        while not pending.over and not pending.request.may_send:
            if self._clock() >= pending.deadline_at:
                return False
            yield Wait(pending.signal, pending.deadline_at)
        return not pending.over

    def put_item(self, pending: Pending, value: Any) -> Steps[bool]:
        """Send one item of a request stream, after waiting for credit.

        Return False if the call has ended, or its deadline has passed.
        """
        body = encode(value, None if pending.target.startswith("fdn.") else self.core.may_note)
        send_queue = self.core.link_of(pending).send_queue
        while not pending.over and not (pending.request.may_send and not send_queue.full):
            if self._clock() >= pending.deadline_at:
                return False
            yield Wait(send_queue.space_freed if pending.request.may_send else pending.signal, pending.deadline_at)
        if pending.over:
            return False
        self.core.send_item(pending, body)
        return True

    # -- flushes and subscriptions

    def flush(self, timeout: Duration | None, channel: str = "events") -> Steps[None]:
        """Wait until the node has received all events, or on `data` all casts. Raise if any was refused or is lost."""
        deadline_at = self.deadline_at(timeout)
        yield from self.wait_sendable(channel, deadline_at)
        # A former node may still have to confirm its share.
        links = [it for it in self.core.links() if it.name == channel and it.ready]
        pings = [
            self.core.confirm(it) for it in links if it is links[-1] or it.send_queue.unconfirmed or len(it.send_queue)
        ]
        data = self._connection.links["data"]
        has_casts = data.send_queue.unconfirmed or data.send_queue.has_queued_one_way
        cast_pings = [self.core.confirm(data, "casts")] if channel != "data" and has_casts and data.ready else []
        try:
            for ping in pings:
                ping.deadline_at = deadline_at
                yield from self.wait_for_reply(ping)
            for ping in cast_pings:
                ping.deadline_at = deadline_at
                with contextlib.suppress(Error):  # released programs expect errors only for events
                    yield from self.wait_for_reply(ping)
        finally:
            for ping in (*pings, *cast_pings):
                self.core.forget(ping)
        if self.core.overtaken:
            self.core.notices.warn(self.core.overtaken)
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
        policy: str | None = None,
        queue_max: int | None = None,
    ) -> Steps[Inbox]:
        """Subscribe, and return the subscription's inbox when the node has confirmed it."""
        timeout = to_seconds("timeout", timeout)
        valid_subscription(pattern)
        queue = valid_queue(queue)
        from fdn.client.inbox import Inbox
        from fdn.client.latest_inbox import LatestInbox

        deadline_at = self.deadline_at(None) + (_SUBSCRIBE_S if timeout is None else timeout)
        yield from self.wait_sendable("events", deadline_at)
        kind = LatestInbox if latest else Inbox
        timeout_ms = None if timeout is None else int(timeout * 1000)
        inbox = kind(pattern, queue, self.core.new_number(), timeout_ms, policy, queue_max)
        inbox.on_gap = on_gap
        if (twin := self.core.receivers.twin_of(inbox)) is not None and twin.confirmed:
            yield from self.pass_events_in_flight()  # they are older than this subscription
            self.check_open()
            yield from self.wait_sendable("events", deadline_at)
            twin = self.core.receivers.twin_of(inbox)
        if twin is None:
            self.core.receivers.subscribe(inbox)
        else:
            self.core.receivers.share(twin, inbox)
        try:
            yield from self._wait_confirmed(inbox, f"subscribing to {pattern}", deadline_at)
        except BaseException:
            self.core.receivers.unsubscribe(inbox)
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

    def wait_event(self, inbox: Inbox, until: float) -> Steps[bool]:
        """Wait for a change of an empty inbox. Return False at the time `until`, or after a close or a drain."""
        inbox.backlog.reader = hash(self._sender())
        if not len(inbox):
            if inbox.error is not None and not (inbox.closed or inbox.is_drained):
                raise inbox.error
            if not inbox.expects_messages or self._clock() >= until:
                return False
            yield Wait(inbox.signal, until)
        return True

    # -- services

    def offer(self, service: ServedName) -> Steps[ServedName]:
        """Offer a service or a task worker, and return it when the node has accepted it."""
        name = service.name
        valid_target(name)
        # fail now: it is encoded again on every reconnect, where no caller could get the error
        encode(service.offer_body)
        deadline_at = self.deadline_at(None)
        if self._connection.links["data"].ready and (error := service.ignored_by(self._connection)):
            raise error
        self.core.receivers.serve(service)  # before any wait, so that the offer precedes this client's later messages
        try:
            yield from self.wait_sendable("data", deadline_at)
            yield from self._wait_confirmed(service, f"serving {name}", deadline_at)
        except BaseException:
            self.core.receivers.withdraw(service)
            raise
        return service

    def wait_closed(self) -> Steps[None]:
        """Wait for the program's `close`. Raise if the client has lost its node for good."""
        connection = self._connection
        while not self.closed:
            if connection.connected and connection.phase is Phase.IDLE and not self.core.reconnects:
                raise connection.failure()
            yield Wait(connection.changed, FOREVER)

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
        """Return the body of the next item of a job's request stream, or `END`."""
        assert job.request is not None
        self.core.grant_items(job)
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
            send_queue.check_size(body := encode(value, self.core.may_note, is_result=True))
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

    def can_send_now(self, channel: str, target: str) -> bool:
        """Return whether a message to `target` can be queued at once, without `wait_sendable`."""
        link = self._connection.links[channel]
        # `allowances.left` is empty while the node reports no full receiver.
        if link.allowances.left and (type(target) is not str or link.allowances.full_receivers(target)):
            return False
        return (
            link.ready and not link.fences and self._connection.phase is _READY and link.send_queue.admits(self._sender)
        )

    def wait_sendable_one_way(self, channel: str, target: str) -> Steps[ClientLink]:
        """Act as `wait_sendable` for a cast or event, whose timeout does not run while a former node progresses."""
        yield from self.wait_unfenced(channel, target)
        return (yield from self.wait_sendable(channel, self.deadline_at(None), target, is_one_way=True))

    def wait_unfenced(self, channel: str, target: str, deadline_at: float = 0.0) -> Steps[None]:
        """Wait until no earlier message for a target waits at a former node.

        Without `deadline_at`, the client's timeout limits the time without progress.
        """
        progress, until = None, deadline_at
        while fence := next((it for it in self._connection.links[channel].fences if it.holds(target)), None):
            if not deadline_at and progress != (progress := (fence, fence.progress, self.core.credit_granted())):
                until = self.deadline_at(None)
            if self._clock() >= until:
                if fence.is_pause:
                    raise DeadlineExceeded(
                        f"the node has just restarted, and the receivers of {target!r} may still be returning",
                        hint="nothing was sent; try again, or allow more time",
                    )
                raise DeadlineExceeded(
                    f"earlier messages for {target!r} still wait at the node that this client has left",
                    hint="nothing was sent; send fewer, or allow more time. `fdn problems` names a receiver that hangs",
                )
            yield Wait(fence.changed, until)
            self.check_open()

    def wait_sendable(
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
                yield from self.wait_unfenced(channel, target, deadline_at)
                continue
            allowances = link.allowances
            if not target or not allowances.left:
                return link
            if not (receiver := allowances.blocker(target, self._clock())):
                allowances.spend(target)
                return link
            progress_timeout_s = self.current_progress_timeout_s() if is_one_way else 0.0
            deadline_at = yield from self.flow_waits.for_allowance(
                link, receiver, deadline_at, progress_timeout_s, counts_runs=is_acknowledged
            )
            self.check_open()

    def _wait_writable(self, channel: str, deadline_at: float) -> Steps[ClientLink]:
        """Connect if necessary, and return the channel's link when it is ready and its send queue has space.

        A task that waits for the connection has a place among the queue's waiters too, so no later task passes it.
        """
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
                if waiter is None and (usable or self.orders_senders):
                    send_queue.waiters[waiter := Signal()] = None
                if not usable:
                    self._connection.changed.add(send_queue.wake_all)
                yield Wait(self._connection.changed if waiter is None else waiter, deadline_at)
                self.check_open()
        finally:
            if waiter is not None:
                send_queue.remove_waiter(waiter)
                if not send_queue.waiters:
                    send_queue.last_served = None  # which would keep a finished task alive

    def back_off(self, seconds: float) -> Steps[None]:
        """Sleep before a retry. Raise if the client was closed meanwhile."""
        yield from self.sleep(seconds)
        self.check_open()

    def check_open(self) -> None:
        """Raise if the client was closed since the operation began."""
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

    def timeout_of(self, timeout: Duration | None) -> float:
        """Return a method's `timeout` in seconds; for None, the client's timeout."""
        return self.timeout_s if timeout is None else to_seconds("timeout", timeout)

    def deadline_at(self, timeout: Duration | None) -> float:
        """Return the time at which a method's `timeout` ends, if it begins now."""
        seconds = self.timeout_s if timeout is None else to_seconds("timeout", timeout)
        if seconds <= 0:
            raise BadRequest(f"timeout={seconds:g}", hint="expected seconds above 0; math.inf sets no limit")
        return self._clock() + seconds


def _silence_error(stream: ReplyStream, timeout_s: float, *, is_first: bool = False) -> DeadlineExceeded:
    option, item = ("first_timeout=", "the first item") if is_first else ("timeout=", "each item")
    return DeadlineExceeded(
        f"{stream.target} does not answer: no reply and no item in {timeout_s:g} s",
        hint=f"allow more time with {option} or --timeout; for a stream, it limits the wait for {item}",
    )


def node_timeout_s(timeout_s: float) -> float:
    """Return the `timeout_s` field of a system request for which the client waits `timeout_s`."""
    return min(_NODE_FRACTION * timeout_s, _NODE_TIMEOUT_S_MAX)
