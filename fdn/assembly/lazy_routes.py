"""Routes a node's input to the components that are built at their first use: gateways and acknowledged delivery."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from fdn.assembly.lazy import Lazy
from fdn.calls.frame_router import by_channel
from fdn.forwarding.client_notices import BEGUN, CALL_MOVE, CLIENT_MOVED, OVERTAKES, RESUBSCRIBED
from fdn.handlers.dispatch import Dispatcher
from fdn.runtime.data.data_plane import DataPlane, Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.assembly.client_gateways import ClientGateways
    from fdn.events.delivery.acked_delivery import AckedDelivery
    from fdn.events.pubsub import Events

__all__ = ("LazyRoutes",)


class LazyRoutes:
    """The handlers of the data plane that lead to `ClientGateways` or to `AckedDelivery`."""

    def __init__(self, clients: "Lazy[ClientGateways]", acked: "Lazy[AckedDelivery]") -> None:
        self._clients = clients
        self._acked = acked

    def route_acked_delivery(self, data: DataPlane, dispatcher: Dispatcher, events: "Events") -> None:
        """Route the acknowledged messages and their receipts to `AckedDelivery`. The first of them builds it."""
        # Building `AckedDelivery` replaces this detour.
        events.on_acked_event = dispatcher.on_numbered = self._on_acked_message
        data.handlers[Kind.ACK] = self._on_ack
        data.handlers[Kind.HANDLED] = self._on_handled

    def route_clients(self, data: DataPlane, dispatcher: Dispatcher, events: "Events") -> None:
        """Route the sessions and frames of clients to `ClientGateways`. The first of them builds it."""
        clients = self._clients.get

        def before_welcome(session: Session, welcome: Callable[[], object]) -> None:
            if session.is_client:
                clients().handover.before_welcome(session, welcome)
            else:
                welcome()

        data.delay_welcomes(before_welcome)
        data.on_client_session_opened = lambda session: clients().session_opened(session)
        data.on_client_session_closed = lambda session: clients().session_closed(session)
        data.forward_runs = lambda *batch: clients().events.forward_runs(*batch)
        data.handlers[Kind.RUN] = by_channel(dispatcher.on_run, events.on_run)
        data.handlers[Kind.SUBSCRIBE] = lambda *frame: clients().late_subscribers.on_subscribe(*frame)
        data.handlers[Kind.UNSUBSCRIBE] = lambda *frame: clients().late_subscribers.on_unsubscribe(*frame)
        data.protocols[CLIENT_MOVED] = lambda *frame: clients().handover.on_notice(*frame)
        data.protocols[CALL_MOVE] = lambda *frame: clients().moves.on_notice(*frame)
        data.protocols[RESUBSCRIBED] = lambda *frame: clients().handover.on_resubscribed_notice(*frame)
        data.protocols[OVERTAKES] = lambda *frame: clients().handover.overtaken.on_notice(*frame)
        data.flows.receiver_of = self._receiver_of

    def _on_acked_message(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        self._acked.get().intake.on_message(origin, envelope, ticket)

    def _on_ack(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Route an ACK: a serving client's notice that a handler has begun, or else one of acknowledged delivery."""
        if envelope.to == BEGUN:
            self._clients.get().services.on_begun(origin, envelope)
        else:
            self._acked.get().on_ack(origin, envelope, ticket)

    def _on_handled(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Route a HANDLED: a client's to its subscription, and a node's to acknowledged delivery."""
        assert isinstance(origin, Session)
        if origin.is_client:
            self._clients.get().events.subscriptions.on_handled(origin, envelope)
        else:
            self._acked.get().on_handled(origin, envelope)

    def _receiver_of(self, session: Session, target: str) -> str:
        """Return the name of the receiver whose flow a message for `target` belongs to."""
        return target if session.channel is Channel.DATA else self._clients.get().events.receiver_of(session, target)
