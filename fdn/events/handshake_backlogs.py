"""Holds the at-most-once events for a living member that accepts a connection, but does not answer its HELLO.

Such a member's loop is blocked. An open link would take one credit window of events without a wait, so the *backlog*
takes as much. Its events enter the connection in the step that opens the link, so no later event overtakes them.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection
from typing import NamedTuple

from msgspec import Raw

from fdn.errors import Error
from fdn.events.missed_events import MissedEvents
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.links.link import Link, LinkState
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.transports.parcel import Parcel
from fdn.transports.transport import Connection, EventKind
from fdn.transports.wire.envelope import Envelope

__all__ = ("HandshakeBacklogs",)

_Send = Callable[[Connection, Envelope], None]


class _HeldEvent(NamedTuple):
    event: Envelope
    groups: Collection[str]
    send: _Send
    send_earlier: Callable[[], None]


class _Backlog:
    """The events that wait for one link. `waits` lists them for `fdn.calls.send_barrier`."""

    __slots__ = ("events", "link", "size", "timer", "waits")

    def __init__(self, link: Link, timer: asyncio.TimerHandle) -> None:
        self.link = link
        self.timer = timer
        self.events: list[_HeldEvent] = []
        self.size = 0
        self.waits = contextlib.ExitStack()


class HandshakeBacklogs:
    """The backlogs of one publisher. All methods belong to the data plane's loop.

    Args:
        missed: Counts the events that a backlog drops.
        earlier_events: Takes a node id. Returns a function that sends the acknowledged events submitted so far.
    """

    def __init__(
        self,
        links: DataLinks,
        missed: MissedEvents,
        earlier_events: Callable[[str], Callable[[], None]],
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._links = links
        self.missed = missed
        self._limits = settings.data
        self._wait_s = settings.delivery.member_wait_s
        self._loop = loop
        self._backlogs: dict[str, _Backlog] = {}
        self._earlier_events = earlier_events
        links.on_events_link_open = self._on_open

    @property
    def is_awaited(self) -> bool:
        """Whether events wait for a reachable member, so that a stop should wait too."""
        members = self._links.view.members
        return any(members[node].reachable for node in self._backlogs)

    def hold_or_drop(self, node: str, event: Envelope, groups: Collection[str], send: _Send, error: Error) -> bool:
        """Take an event whose link has failed to open with `error`. Return whether the event is held."""
        backlog = self._backlogs.get(node) or self._begin(node)
        limits = self._limits
        if backlog is None or len(backlog.events) >= limits.credit_messages or backlog.size >= limits.credit_bytes:
            self.missed.on_dropped(node, event.to, groups, error)
            return False
        # The caller may refill its buffers, and a client's body is a view that keeps its whole frame alive.
        body = event.body.copy() if isinstance(event.body, Parcel | Raw) else event.body
        held = Envelope(event.kind, event.to, 0, 0, event.meta, body)
        backlog.events.append(_HeldEvent(event=held, groups=groups, send=send, send_earlier=self._earlier_events(node)))
        backlog.size += 0 if body is None else len(body)
        backlog.waits.enter_context(self._links.senders.waiting(Channel.EVENTS, (node,), event.to))
        return True

    def on_view(self) -> None:
        """Drop the backlogs whose link a membership change has closed, and notify the members that have recovered."""
        for node in [node for node, backlog in self._backlogs.items() if backlog.link.state is LinkState.CLOSED]:
            self._drop(node, f"node {node} was lost before it answered")
        self.missed.on_view()

    def close(self) -> None:
        """Drop all backlogs."""
        for node in list(self._backlogs):
            self._drop(node, "the node has stopped")

    def _begin(self, node: str) -> _Backlog | None:
        link = self._links.first.get((node, Channel.EVENTS))
        if link is None or self._links.closed or not self._links.is_member(node):
            return None
        if link.last_loss is not EventKind.UNREACHABLE or not (link.was_connected or link.is_relayed()):
            return None
        link.dial_until_open()
        reason = f"node {node} has not answered within delivery.member_wait_s={self._wait_s:g}"
        backlog = self._backlogs[node] = _Backlog(link, self._loop.call_later(self._wait_s, self._drop, node, reason))
        return backlog

    def _on_open(self, node: str, connection: Connection) -> None:
        if node in self._backlogs:
            for held in self._end(node):
                held.send_earlier()
                try:
                    held.send(connection, held.event)
                except Error as error:
                    self.missed.on_dropped(node, held.event.to, held.groups, error)
            self._earlier_events(node)()
        self.missed.notify(node)

    def _drop(self, node: str, reason: str) -> None:
        for held in self._end(node):
            self.missed.on_dropped(node, held.event.to, held.groups, reason)

    def _end(self, node: str) -> list[_HeldEvent]:
        backlog = self._backlogs.pop(node)
        backlog.timer.cancel()
        backlog.waits.close()
        return backlog.events
