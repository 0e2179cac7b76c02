"""Builds the components with which a node serves thin clients. A node imports them when its first client connects."""

import collections
import functools
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING

from fdn.assembly.kernel import Kernel
from fdn.calls.arrivals import Arrivals
from fdn.calls.flow_queues import FlowQueues
from fdn.calls.frame_router import by_channel
from fdn.calls.send_barrier import SendBarrier
from fdn.forwarding.acked_messages import AckedMessages
from fdn.forwarding.call_ends import CallEnds
from fdn.forwarding.call_gateway import Gateway
from fdn.forwarding.call_moves import CallMoves
from fdn.forwarding.client_census import ClientCensus
from fdn.forwarding.client_goodbyes import SILENCE_S, ClientGoodbyes
from fdn.forwarding.client_handover import ClientHandover
from fdn.forwarding.client_probe import ClientProbe
from fdn.forwarding.client_services import ClientServices
from fdn.forwarding.client_waves import ClientWaves
from fdn.forwarding.event_gateway import EventGateway
from fdn.forwarding.late_subscribers import LateSubscribers
from fdn.handlers.holdup_watch import HoldupWatch
from fdn.handlers.stream_flow_control import StreamSender
from fdn.messages.client_meters import ClientMeters
from fdn.messages.holdups import HOLDUP, MARK, REFUSED, REPORT
from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import StallFence
from fdn.transports.wire.envelope import Envelope

if TYPE_CHECKING:
    from fdn.events.delivery.acked_delivery import AckedDelivery
    from fdn.forwarding.client_workers import ClientWorkers

__all__ = ("ClientGateways",)


class ClientGateways:
    """The components that serve a node's clients. Building them attaches them to the kernel.

    Args:
        acked_delivery: Returns the node's acknowledged delivery, for the events that clients publish with guarantees.
        announce: Publishes the node's offers, and waits at most the given seconds for the members' confirmations.
        has_successor: Returns whether this node is draining, and another member could take over its clients.

    Attributes:
        calls: Forwards the calls, casts and streams of clients.
        moves: Moves the running calls of a client to its next node.
        services: Passes calls to the clients that serve them.
        events: Publishes the events of clients, and serves their subscriptions.
        census: Lists the services and subscriptions of clients.
        meters: Records the spans and metrics of clients.
    """

    def __init__(
        self,
        kernel: Kernel,
        holdups: HoldupWatch,
        barrier: SendBarrier,
        arrivals: Arrivals,
        acked_delivery: Callable[[], "AckedDelivery"],
        announce: Callable[[float], Awaitable[tuple[str, ...]]],
        has_successor: Callable[[], bool],
    ) -> None:
        self._kernel = kernel
        node = kernel.identity.node
        settings = kernel.settings
        loop = kernel.loop
        self.probe = ClientProbe(kernel.data.give_up, loop)
        self.fence = StallFence(lambda: len(kernel.view().members) > 1, loop)
        self.queues = FlowQueues(self.fence, kernel.recorder, settings.links.sessions_max, loop)
        barrier.sources.append(self.queues.unsent)
        acked = AckedMessages(acked_delivery, kernel.events, node, loop)
        self.handover = ClientHandover(
            node, kernel.caller, kernel.data, self.queues, barrier, kernel.events.publisher.flows, acked
        )
        self.goodbyes = ClientGoodbyes(self.fence.sessions, self._sent_to, kernel.data.give_up, loop)
        self.calls = Gateway(
            kernel.caller,
            kernel.streams,
            self.queues,
            self.handover,
            self.probe,
            node,
            settings,
            loop,
            kernel.parts.load,
        )
        self.calls.call_all = self._call_all
        barrier.sources.append(self.calls.unsent)
        self.services = ClientServices(kernel, self.probe, announce, arrivals.of_service, self._make_workers)
        ends = CallEnds(
            node, kernel.caller, kernel.streams, kernel.dispatcher, kernel.data.links, self.calls.calls_of, loop
        )
        self.moves = CallMoves(
            node,
            ends,
            kernel.streams,
            self.fence.sessions,
            self.probe,
            self.services.occupy,
            self.services.service_of,
            settings.calls.in_flight_max,
            loop,
        )
        self.events = EventGateway(kernel.events, acked, self.queues, self.probe, node, settings, loop)
        self.events.subscriptions.on_resubscribed = self.handover.on_resubscribed
        self.handover.end_subscription = self.events.subscriptions.end_lost
        self.handover.on_events_lost = self._on_events_lost
        notify_of_drain = functools.partial(kernel.host.post, kernel.control.notify_clients_of_drain)
        self.late_subscribers = LateSubscribers(
            by_channel(self.services.on_subscribe, self.events.on_subscribe),
            by_channel(self.services.on_unsubscribe, self.events.on_unsubscribe),
            has_successor,
            lambda client: notify_of_drain([client]),
            loop,
        )
        self.waves = ClientWaves(self._count_receivers, notify_of_drain, loop)
        kernel.dispatcher.client_forwarder = self.calls
        kernel.dispatcher.has_just_stalled = self.fence.has_just_stalled
        kernel.caller.returned.from_client = self.services.on_returned
        kernel.events.for_clients = self.events
        holdups.sources += (self.services.holdups, self.events.subscriptions.holdups)
        holdups.bottlenecks = self.events.subscriptions.bottlenecks
        on_notice = by_channel(self.services.on_notice, self.events.subscriptions.on_notice)
        kernel.data.protocols |= dict.fromkeys((MARK, HOLDUP), on_notice)
        self.census = ClientCensus((self.services.receivers, self.events.subscriptions.receivers))
        kernel.data.protocols |= {REPORT: self.census.on_report, REFUSED: self.census.on_refused}
        self.meters = ClientMeters(kernel.recorder, kernel.events.publisher.describe_receivers)

    @property
    def unfinished(self) -> int:
        """The number of the clients' requests and events that this node has yet to pass on or finish."""
        return self.calls.count + self.moves.count + self.events.publishing + self.queues.count

    async def drain(self) -> None:
        """Wait until nothing is unfinished."""
        while self.unfinished:  # an event may still enter a flow after its stream has stored it
            await self.calls.drain()
            await self.moves.drain()
            await self.events.drain()
            await self.queues.drain()

    async def see_off(self) -> None:
        """Send the remaining messages to the clients with `handover`, and wait for their BYE."""
        self.goodbyes.hurry(drains_all=True)
        self.services.drain_all()
        self.events.subscriptions.drain_all()
        await self.goodbyes.wait_gone(SILENCE_S)

    def session_opened(self, session: Session) -> None:
        """Prepare a client's new session."""
        session.client = self.meters.open(session.hello.identity)
        self.fence.session_opened(session)

    def session_closed(self, session: Session) -> None:
        """Notify every component that a client's session has ended."""
        self.meters.close(session.client)
        self.census.session_closed(session)
        self.queues.session_closed(session)
        self.late_subscribers.session_closed(session)
        self.moves.session_closed(session)
        self.handover.reports.session_closed(session)
        self.calls.session_closed(session)
        self.events.session_closed(session)
        self.services.session_closed(session)

    async def close_flows(self) -> None:
        """Close the clients' queues, and wait until the members have read the forwarded messages."""
        has_clients = bool(self.fence.sessions)
        await self.moves.close()
        await self.queues.close()
        await self.handover.close()
        if has_clients:  # the goodbye that follows makes the clients move to other nodes
            await self.handover.arrived()

    async def close_probe(self) -> None:
        self.probe.close()

    async def _call_all(self, session: Session, envelope: Envelope, sender: StreamSender, timeout_s: float) -> None:
        from fdn.assembly.client_fan_out import call_all_for_client

        await call_all_for_client(self._kernel, session, envelope, sender, timeout_s)

    def _on_events_lost(self, session: Session) -> None:
        events = self._kernel.events

        def may_publish(subject: str) -> bool:
            return events.check_permission is None or events.check_permission(session.peer, "publish", subject) is None

        events.publisher.get_backlogs().missed.on_client_returned(session, may_publish)

    def _count_receivers(self) -> collections.Counter[str]:
        """Return the number of subscriptions and services of each client that can move, by its id."""
        counts = collections.Counter(it.peer for it, _ in self.services.windows() if it.has_handover)
        counts.update({it.peer: count for it, count in self.events.subscriptions.counts() if it.has_handover})
        counts.update({it.peer: 0 for it in self.fence.sessions if it.is_leaving})
        return counts

    def _sent_to(self) -> dict[Session, int | None]:
        """See `ClientGoodbyes`."""
        sent: dict[Session, int | None] = dict.fromkeys(self.services.working_sessions(), 0)
        for session, window in (*self.services.windows(), *self.events.subscriptions.windows()):
            before, progress = sent.get(session, 0), window.progress
            sent[session] = None if before is None or progress is None else before + progress
        return sent

    def _make_workers(self) -> "ClientWorkers":
        from fdn.forwarding.client_workers import ClientWorkers

        kernel = self._kernel

        def connected(clients: Collection[str], probe: Envelope) -> Awaitable[set[str]]:
            return kernel.host.call(lambda: kernel.control.links.probe_clients(clients, probe))

        return ClientWorkers(
            kernel.streams, kernel.identity.node, kernel.settings, kernel.parts.load, connected, kernel.data.give_up
        )
