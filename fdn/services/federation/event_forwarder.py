"""Forwards this cluster's events over one link. Events travel only in the dialling direction."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Protocol

from fdn.errors import Error
from fdn.events.queue import Gap
from fdn.events.subscriptions import Event, Subscription, meta_to_forward
from fdn.scopes.background import cancel, cancel_all, start_task
from fdn.services.federation.export_summary import check_hop
from fdn.services.federation.gateway_client import FederationClient
from fdn.services.federation.reverse_tunnel import TunnelHost
from fdn.settings.federation import FederationSettings
from fdn.transports.wire.envelope import MetaKey

__all__ = ("EventForwarder", "EventHost")

_log = logging.getLogger("fdn.services.federation.link")


class EventHost(TunnelHost, Protocol):
    """The node's services that an `EventForwarder` uses."""

    cluster: str

    async def subscribe(self, pattern: str, queue: str) -> Subscription[Any]:
        """Subscribe to this cluster's events in a queue group, so that only one gateway forwards each event."""


class EventForwarder:
    """Forwards the events that a link's settings name, while the link is up.

    Attributes:
        forwarded: The number of forwarded events.
        lost: The number of events that could not be forwarded, or came too fast.
    """

    def __init__(
        self, link: str, settings: FederationSettings, host: EventHost, connection: Callable[[str], FederationClient]
    ) -> None:
        self.forwarded = self.lost = 0
        self._link = link
        self._settings = settings
        self._host = host
        self._connection = connection
        self._listeners: list[asyncio.Task[None]] = []
        self._is_closed = False

    def on_link_up(self) -> None:
        """Subscribe to the events to forward."""
        cancel(*self._listeners)
        if self._settings.gateways and not self._is_closed:
            self._listeners = [
                start_task(
                    self._forward_events(pattern), self._host.loop, name=f"fdn-federation-{self._link}-{pattern}"
                )
                for pattern in self._settings.events
            ]

    def on_link_cut(self) -> None:
        """Unsubscribe, so that the queue group gives the events to the other gateways."""
        cancel(*self._listeners)

    async def close(self) -> None:
        """Stop forwarding."""
        self._is_closed = True
        await cancel_all(*self._listeners)

    async def _forward_events(self, pattern: str) -> None:
        try:
            subscription = await self._host.subscribe(pattern, f"fdn.federation.{self._link}")
        except Error as error:
            _log.error("events of %s do not go over link %s: %s", pattern, self._link, error)
            return
        async with subscription as events:
            async for event in events:
                if isinstance(event, Gap):
                    self._report_lost(pattern, "the events come too fast", event.count)
                    continue
                events._warn_of_receipt(f"cluster {self._settings.cluster or self._link}")
                try:
                    await self._forward_event(event)
                except Error as error:
                    self._report_lost(pattern, error, 1)

    def _report_lost(self, pattern: str, reason: object, count: int) -> None:
        self.lost += count
        self._host.caller.recorder.drops.report("event", pattern, f"link {self._link}: {reason}", count)

    async def _forward_event(self, event: Event[Any]) -> None:
        try:
            check_hop(event.clusters, self._settings, self._link, event.subject)
        except Error:
            return  # not a loss: the event is not meant to cross this link
        meta: dict[int, Any] = {int(MetaKey.CLUSTERS): [*event.clusters, self._host.cluster]}
        meta |= meta_to_forward(event)
        await self._connection(event.subject).forward_event(event.subject, event.payload, meta)
        self.forwarded += 1
