"""The operations with which a client stops in good order: its drains, and its goodbye. No I/O.

A *drain* ends a subscription or service without loss. A close drains those with handlers, and then says *goodbye*: it
discards and counts the remaining backlogs, and waits until the node has confirmed the client's last message. A message
in the socket has not arrived yet. Wire format: `docs/spec/0001-wire.md`, sections 6.4 and 9.4.

`fdn.client.client_operations` describes the type `Steps`.
"""

import collections
import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from fdn.client.client_link import ClientLink
from fdn.client.client_operations import FOREVER, ClientOperations, Steps
from fdn.client.connection import Phase
from fdn.client.pending import Confirmation
from fdn.client.serving import ClientJob, ServedName
from fdn.client.signals import Signal, Wait
from fdn.errors import DeadlineExceeded, Error

if TYPE_CHECKING:
    from fdn.client.inbox import Inbox
    from fdn.client.shared_inbox import SharedInbox

__all__ = ("DRAIN_S", "ClientStops")

DRAIN_S: Final = 10.0  # how long a close drains the handlers; a node's default `drain_timeout_s`
_MEMBERS_S: Final = 35.0  # longer than a node waits for its members' last messages, in the environment `prod`
_STORING_S: Final = 1.0  # how long a close waits for the streams, while they acknowledge no event
_STREAMS_S: Final = 10.0  # after this time, the drain of a service logs the open streams that it waits for
_POLL_S: Final = 0.005  # between two checks for the end of handlers
_PROGRESS_POLL_S: Final = 0.1
_REPEAT_S: Final = 1.0  # a ping is repeated after this time, because a node drops a reply for a full connection
_PROGRESS_BYTES_MIN: Final = 512  # fewer acknowledged bytes may be those pings, which a frozen node's kernel accepts
_NODE_BACKLOG_MAX: Final = 131_072  # more events than a node keeps for one subscription, with its default limits
_ROUNDS_MAX: Final = 3  # confirmations of one link, while other tasks or threads go on sending


class ClientStops:
    """The drains and the goodbye of one client.

    Args:
        acknowledged_bytes: Returns the bytes that the nodes' kernels have acknowledged on `data` and `events`.
    """

    def __init__(
        self,
        operations: ClientOperations,
        clock: Callable[[], float],
        running_jobs: Callable[[], Iterable[ClientJob]],
        acknowledged_bytes: Callable[[], int],
    ) -> None:
        self._operations = operations
        self._core = operations.core
        self._clock = clock
        self._running_jobs = running_jobs
        self._acknowledged_bytes = acknowledged_bytes

    # -- drains

    def drain_inbox(self, inbox: Inbox) -> Steps[None]:
        """Drain a subscription: stop further events, and wait until the last one is in the inbox."""
        if inbox.shared is None:
            yield from self._confirm_own([inbox])
        shared = inbox.shared
        if shared is None:
            self._core.receivers.drain(inbox, self._clock())
            yield from self._wait_drained(inbox)
        elif inbox.expects_messages:
            yield from self._drain_reader(inbox, shared)

    def _drain_reader(self, reader: Inbox, shared: "SharedInbox") -> Steps[None]:
        """Drain one reader of a shared subscription, which goes on for the other readers."""
        reader.begin_drain()
        due = shared.barriers_begun + 1  # a running barrier has begun too early for this reader
        while reader.expects_messages and shared.barriers_passed < due:
            if shared.has_barrier:
                yield Wait(shared.barrier_ended, FOREVER)
                continue
            shared.has_barrier = True
            shared.barriers_begun += 1
            try:
                yield from self._pass_barrier(shared)
                shared.barriers_passed = shared.barriers_begun
            finally:
                shared.has_barrier = False
                shared.barrier_ended.fire()
        reader.on_drained()

    def _pass_barrier(self, shared: "SharedInbox") -> Steps[None]:
        """Wait until a shared subscription has the events that are under way now.

        The drain of a second subscription brings the members' events to the node. The node has then sent them all when
        a round trip passes in which it waits for no mark.
        """
        core, operations = self._core, self._operations
        yield from self._confirm_own([shared])
        if shared.is_draining or all(it.is_draining for it in shared.readers):
            core.receivers.drain(shared, self._clock())
            yield from self._wait_drained(shared)
            return
        from fdn.client.inbox import Inbox

        barrier = Inbox(shared.pattern, "", core.new_number(), 0)
        barrier.is_barrier = True
        core.receivers.subscribe(barrier)
        try:
            core.receivers.drain(barrier, self._clock())
            yield from self._wait_drained(barrier)
        finally:
            core.receivers.unsubscribe(barrier)
        if barrier.error is not None:
            core.notices.warn(f"the drain of {shared.pattern} may miss events in flight: {barrier.error.message}")
        enough = shared.received + _NODE_BACKLOG_MAX
        received, silent_at = -1, 0.0
        while shared.expects_messages and shared.received < enough and not shared.is_in_gap:
            if shared.received != received:
                received = shared.received
                silent_at = self._clock() + operations.timeout_s + _MEMBERS_S
            elif self._clock() >= silent_at:
                raise self._too_late(shared)
            marked = shared.marked
            is_open = not shared.owes_mark and shared.number not in core.receivers.held
            if is_open and (yield from operations.pass_events_in_flight()) and marked == shared.marked:
                return
            yield from operations.sleep(_PROGRESS_POLL_S)

    def _too_late(self, inbox: Inbox) -> DeadlineExceeded:
        late = f"draining {inbox.pattern}: no answer from {self._core.connection.endpoint} in time"
        return DeadlineExceeded(late, hint="drain again, or close the subscription")

    def drain_service(self, service: ServedName) -> Steps[None]:
        """Drain a service: stop further calls and casts, finish the accepted ones, and withdraw it."""
        yield from self._confirm_own([service])
        self._core.receivers.drain(service, self._clock())
        yield from self._finish_service(service)

    def drain_all(self) -> Steps[None]:
        """Drain all subscriptions and services, and wait for their handlers."""
        yield from self._confirm_own(self._core.receivers.all())
        receivers = self._core.receivers.all()
        for receiver in receivers:
            self._core.receivers.drain(receiver, self._clock())
        for receiver in receivers:
            if isinstance(receiver, ServedName):
                yield from self._finish_service(receiver)
                continue
            yield from self._wait_drained(receiver)
            for reader in list(receiver.readers):
                while reader.has_handler and not reader.closed and reader.error is None:
                    yield Wait(reader.signal, FOREVER)

    def _confirm_own(self, receivers: list[Inbox | ServedName]) -> Steps[None]:
        for channel in dict.fromkeys(it.channel for it in receivers if it.expects_messages):
            yield from self._confirm(channel)  # the drain must not overtake this client's own messages

    def _wait_drained(self, inbox: Inbox) -> Steps[None]:
        """Wait for the END of a subscription's drain, for as long as events arrive or are read."""
        silence_s = self._operations.timeout_s + _MEMBERS_S
        queued, deadline_at = -1, 0.0
        while inbox.expects_messages:
            if inbox.queued != queued:
                queued, deadline_at = inbox.queued, self._clock() + silence_s
            elif self._clock() >= deadline_at:
                raise self._too_late(inbox)
            yield Wait(inbox.signal, deadline_at)

    def _finish_service(self, service: ServedName) -> Steps[None]:
        yield from self._wait_finished(service, self._clock() + _STREAMS_S)
        jobs = (it for it in self._running_jobs() if it.service is service)
        if streams := sum(it.streamed or it.request is not None for it in jobs):
            self._core.notices.warn(
                f"the drain of {service.title} waits for {streams} open stream(s): "
                "end them in the handler, or call withdraw() or close()"
            )
        yield from self._wait_finished(service, FOREVER)
        yield from self._confirm("data")  # the withdrawal needs no credit, and would overtake a large reply
        self._core.receivers.withdraw(service)
        yield from self._wait_idle(service, FOREVER)

    def _wait_finished(self, service: ServedName, until: float) -> Steps[None]:
        while service.expects_messages and self._clock() < until:
            yield Wait(service.signal, until)
        yield from self._wait_idle(service, until)

    def _wait_idle(self, service: ServedName, until: float) -> Steps[None]:
        while (service.running or service.queued) and not self._operations.closed and self._clock() < until:
            yield from self._operations.sleep(_POLL_S)

    def _confirm(self, channel: str) -> Steps[None]:
        """Wait until the node has read the earlier messages of one channel. The core logs a lost or silent node."""
        if (link := self._core.connection.links[channel]).ready:
            ping = self._core.confirm(link)
            ping.deadline_at = self._clock() + self._operations.timeout_s
            try:
                with contextlib.suppress(Error):
                    yield from self._operations.wait_for_reply(ping)
            finally:
                self._core.forget(ping)

    # -- the goodbye

    def drain_handlers(self, is_durable_busy: Callable[[], bool]) -> Steps[bool]:
        """Drain the services and the subscriptions with handlers, for at most `DRAIN_S`.

        Return False if the node has been silent for the client's timeout, so that a close need not wait for it again.
        """
        core, until = self._core, self._clock() + DRAIN_S
        if not (receivers := core.receivers.with_handlers()) and not is_durable_busy():
            return True
        has_replied = yield from self.wait_confirmed(until)  # the drains must not overtake this client's own messages
        received = core.connection.received
        for receiver in receivers:
            core.receivers.drain(receiver, self._clock())
            if not has_replied and receiver.expects_messages:
                core.receivers.end_drain(receiver, self._clock())
        while self._clock() < until and not self._operations.closed:
            if not (is_durable_busy() or any(it.is_busy for it in receivers)):
                break
            yield from self._operations.sleep(_POLL_S)
        if has_replied and core.receivers.services and not self._operations.closed:
            has_replied = yield from self.wait_confirmed()  # a withdrawal would overtake a large reply
            received = core.connection.received
        return has_replied or received != core.connection.received

    def confirm_goodbye(self, *, is_node_silent: bool = False) -> Steps[None]:
        """Run the close hooks, end the subscriptions and services, and wait for the nodes' confirmations."""
        core, operations = self._core, self._operations
        operations.closes += 1
        if is_node_silent:
            return
        until = self._clock() + operations.timeout_s
        while operations.close_hooks and self._has_node() and self._clock() < until:
            with contextlib.suppress(Error):
                yield from operations.close_hooks.popitem()[1]()
        core.receivers.close_all()
        yield from self.wait_confirmed()

    def _has_node(self) -> bool:
        phase = self._core.connection.phase
        return phase is Phase.READY or (phase is Phase.DIALLING and bool(self._core.formers))

    def wait_confirmed(self, until: float = FOREVER) -> Steps[bool]:
        """Wait until every link is confirmed and events are stored. Return False after the timeout without progress."""
        core, changed = self._core, Signal()
        core.is_closing = True
        pings: dict[ClientLink, list[Confirmation]] = {}
        rounds: collections.Counter[ClientLink] = collections.Counter()
        progress, acknowledged = self._progress(), -1
        ends_at, repeats_at = self._clock() + self._operations.timeout_s, self._clock() + _REPEAT_S
        storing, storing_ends_at = core.events_being_stored(), self._clock() + _STORING_S
        for event in storing:
            event.signal.add(changed.fire)
        while True:
            while storing and not core.is_pending(storing[-1]):
                storing.pop()
                storing_ends_at = self._clock() + _STORING_S
            if storing and self._clock() >= storing_ends_at:
                remaining = list(filter(core.is_pending, storing))
                storing = remaining if len(remaining) < len(storing) else []
                storing_ends_at = self._clock() + _STORING_S
            now, is_waiting = self._clock(), bool(storing) and self._has_node()
            for link in core.links():
                queue, sent = link.send_queue, pings.get(link, ())
                if not link.ready:
                    is_waiting |= queue.has_queued_one_way and core.connection.phase is not Phase.IDLE
                    continue
                if sent and not any(ping.over for ping in sent):
                    is_due = now >= repeats_at and sent[-1].sent
                    is_waiting = True
                else:
                    is_unconfirmed = queue.unconfirmed or queue.has_queued_one_way
                    is_due = bool(is_unconfirmed or (not sent and (link.has_receivers or len(queue))))
                    if is_due := is_due and rounds[link] < _ROUNDS_MAX:
                        rounds[link] += 1
                        pings[link] = []
                        is_waiting = True
                if is_due:
                    pings[link].append(ping := core.confirm(link))
                    ping.signal.add(changed.fire)
            if not is_waiting or now >= min(ends_at, until):
                return not is_waiting or now < ends_at
            if now >= repeats_at:
                repeats_at = now + _REPEAT_S
            yield Wait(changed, min(ends_at, now + _PROGRESS_POLL_S))
            has_progress, progress = progress != self._progress(), self._progress()
            if self._clock() >= now + _PROGRESS_POLL_S:  # a quick close reads no counter of the kernel
                before, acknowledged = acknowledged, self._acknowledged_bytes()
                has_progress |= 0 <= before <= acknowledged - _PROGRESS_BYTES_MIN
            if has_progress:
                ends_at = self._clock() + self._operations.timeout_s

    def _progress(self) -> object:
        """Return a value that changes when a node takes messages, or sends more of a discarded backlog."""
        return self._core.drops.count, self._core.credit_granted()
