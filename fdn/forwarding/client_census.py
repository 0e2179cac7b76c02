"""The census of a node's clients: their services and subscriptions, each with its backlog and its drops.

A message waits at the node or in the client's own queue, and either can drop it. So the node requests a *report* from
each client that has a service or a subscription. Wire format: spec 0001, section 6.3.
"""

import asyncio
import collections
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from fdn.errors import BadRequest
from fdn.messages.holdups import REPORT, REPORTS
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import PROBE
from fdn.scopes.background import done_within
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("ClientCensus", "ClientReceiver")

_REQUEST: Final = Envelope(Kind.CORE, REPORT)
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**48)]
_report_decoder = msgspec.msgpack.Decoder(list[tuple[int, _Count, _Count]])
_reason_decoder = msgspec.msgpack.Decoder(tuple[str, str])


class ClientReceiver(NamedTuple):
    """One service or subscription of a client.

    Attributes:
        number: The id of the client's SUBSCRIBE.
        name: The name of the service, or the pattern of the subscription.
        queue: The queue group of a subscription, or empty. None for a service.
        backlog: The messages that wait for the handler.
        dropped: The messages that full queues have dropped.
        running: The calls that the client has yet to reply to.
    """

    session: Session
    number: int
    name: str
    queue: str | None = None
    backlog: int = 0
    dropped: int = 0
    running: int = 0


class ClientCensus:
    """Joins what the node knows of its clients' receivers with the clients' reports.

    Args:
        sources: Each returns receivers, with the node's own share of their figures.
    """

    def __init__(self, sources: Sequence[Callable[[], Iterable[ClientReceiver]]]) -> None:
        self._sources = sources
        self._reports: dict[Session, dict[int, tuple[int, int]]] = {}  # backlog and drops, by the SUBSCRIBE's id
        self._counted: dict[tuple[Session, int], int] = {}  # the drops that the metrics have
        self._awaited: set[Session] = set()
        self._complete = asyncio.Event()

    async def take(self, timeout_s: float) -> tuple[list[ClientReceiver], set[str]]:
        """Return the receivers of the connected clients, and the ids of the clients whose report is overdue."""
        gone = set[Session]()
        for session in dict.fromkeys(it.session for source in self._sources for it in source()):
            has_reports = REPORTS in session.hello.features
            # Only a send shows that the connection of a killed client has ended.
            if not session.listener.send(session.source, _REQUEST if has_reports else PROBE):
                if session.listener.gone:
                    gone.add(session)
                    self._end_wait(session)
            elif has_reports:
                self._reports.setdefault(session, {})
                self._awaited.add(session)
        if self._awaited:
            self._complete.clear()
            await done_within(timeout_s, self._complete.wait())
        return [it for it in self._join() if it.session not in gone], {it.peer for it in self._awaited}

    async def backlogs(self, timeout_s: float) -> collections.Counter[str]:
        """Return the backlog of each name in the metrics."""
        backlogs = collections.Counter[str]()
        for receiver in (await self.take(timeout_s))[0]:
            backlogs[receiver.session.client.figures.name] += receiver.backlog
        return backlogs

    def on_report(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if not isinstance(origin, Session) or origin not in self._reports:
            return
        try:
            self._reports[origin] = {it[0]: it[1:] for it in _report_decoder.decode(envelope.body)}
        except msgspec.DecodeError:
            origin.listener.count_unexpected(origin.source, 1)
        self._end_wait(origin)

    def on_refused(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's notice that an event does not have the type of its subscription."""
        if not isinstance(origin, Session) or not origin.is_client:
            return
        try:
            subject, reason = _reason_decoder.decode(envelope.body)
        except msgspec.DecodeError, UnicodeError:
            origin.listener.count_unexpected(origin.source, 1)
        else:
            origin.client.on_refused("event.in", Envelope(Kind.EVENT, subject, meta=envelope.meta), BadRequest(reason))

    def session_closed(self, session: Session) -> None:
        self._reports.pop(session, None)
        self._end_wait(session)

    def _end_wait(self, session: Session) -> None:
        self._awaited.discard(session)
        if not self._awaited:
            self._complete.set()

    def _join(self) -> list[ClientReceiver]:
        """Add the reports to the node's figures, and the new drops to the metrics."""
        receivers, counted, self._counted = [], self._counted, {}
        for own in (it for source in self._sources for it in source()):
            receiver = own
            if report := self._reports.get(own.session, {}).get(own.number):
                receiver = own._replace(backlog=own.backlog + report[0], dropped=own.dropped + report[1])
            receivers.append(receiver)
            if receiver.dropped:
                key = own.session, own.number
                own.session.client.figures.dropped += max(0, receiver.dropped - counted.get(key, 0))
                self._counted[key] = receiver.dropped
        return receivers
