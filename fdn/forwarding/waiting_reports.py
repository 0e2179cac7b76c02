"""Tells a leaving client the receivers for which its messages still wait at this node. Spec 0001, section 6.4.

A message that has left the client's queues is in a queue of the node, or on a link. Only a message that its client
keeps names that client. So any other message in those places counts for every leaving client.

A session is *clear* once none waits in a queue. No further message of it can follow, so one round of pings ends its
reports, however long that round takes, and whatever other clients send meanwhile.
"""

import asyncio
import collections
import functools
import itertools
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from fdn.calls.send_barrier import PingRound, SendBarrier
from fdn.messages.offers import decode_interest, decode_services, sections, split_interests
from fdn.messages.payloads import encode
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.links.link import Link
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel_all
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.calls.flow_queues import FlowQueues
    from fdn.events.flows import EventFlows
    from fdn.forwarding.acked_messages import AckedMessages

__all__ = ("WaitingReports",)

_BACKOFFS_S: Final = (0.01, 0.01, 0.02, 0.03, 0.05, 0.08)  # while a report waits for the client's messages to leave
_PINGS_S: Final = 0.75  # how long a report waits for the members
_RECEIVERS_MAX: Final = 1024  # a longer report is nil, which means any receiver
_KEPT_BY_CLIENT: Final = "fdn.undelivered"  # in a report, it holds back no message and only keeps the client here


class WaitingReports:
    """The reports of one node. It runs on the data plane's loop."""

    def __init__(
        self,
        links: DataLinks,
        queues: "FlowQueues",
        barrier: SendBarrier,
        event_flows: "EventFlows",
        acked: "AckedMessages",
    ) -> None:
        self._links = links
        self._queues = queues
        self._barrier = barrier
        self._event_flows = event_flows
        self._acked = acked
        self._call_ids: dict[Session, int] = {}  # of each session's ping that awaits its report
        self._clear: dict[Session, PingRound] = {}
        self._tasks = TaskSet("fdn-waiting-reports")

    def report(self, session: Session, call_id: int) -> None:
        """Reply to a leaving client's ping with its report. Only the last ping counts."""
        session.is_leaving = True
        if session not in self._call_ids:
            self._tasks.spawn(self._report(session))
        self._call_ids[session] = call_id

    def session_closed(self, session: Session) -> None:
        self._clear.pop(session, None)
        self._call_ids.pop(session, None)

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    async def _report(self, session: Session) -> None:
        for backoff_s in _BACKOFFS_S:
            if not self._acked.unfinished(session) and not (waiting := self._count_waiting(session)):
                break
            await asyncio.sleep(backoff_s)
        else:
            waiting = self._count_waiting(session)
        if session not in self._call_ids:
            return
        # Count first, and ping afterwards: a message that leaves a queue meanwhile may still be in flight.
        pings = self._clear.get(session) or self._barrier.next_round()
        if not waiting and not self._acked.unfinished(session):
            self._clear[session] = pings
        late = await pings.late_after(_PINGS_S)
        if (call_id := self._call_ids.pop(session, None)) is not None:
            session.reply(Envelope(Kind.REPLY, "", call_id, 0, None, encode(self._compose(session, waiting, late))))

    def _count_waiting(self, session: Session) -> collections.Counter[str]:
        return collections.Counter(() if session in self._clear else self._waiting_targets(session))

    def _waiting_targets(self, session: Session) -> Iterator[str]:
        """Yield the target or subject of each message on this node that a client's newer messages might overtake."""
        yield from (it.envelope.to for it in self._queues.messages_of(session) if it.envelope.kind != Kind.CALL)
        for it in self._barrier.unsent():
            if (
                it.client in ("", session.peer)
                and it.channel is session.channel
                and not self._queues.is_message(it.key)
            ):
                yield it.to

    def _compose(self, session: Session, waiting: collections.Counter[str], late: list[Link]) -> dict[str, int] | None:
        receivers: collections.Counter[str] = collections.Counter()
        for to, count in waiting.items():
            is_cast = session.channel is Channel.DATA
            names = [to.partition("@")[0]] if is_cast else {to, *self._event_flows.patterns_of(to)}
            receivers.update(dict.fromkeys(sorted(names), count))
        for link in late:
            if link.channel is session.channel:
                receivers.update(itertools.islice(self._receivers_on(link), _RECEIVERS_MAX + 1))
        if unfinished := self._acked.unfinished(session):
            receivers[_KEPT_BY_CLIENT] = unfinished
        return dict(receivers) if len(receivers) <= _RECEIVERS_MAX else None

    def _receivers_on(self, link: Link) -> Iterable[str]:
        """Return the distinct targets or patterns that a link's node offers."""
        encoded = self._links.view.offers.get(link.peer)
        if not encoded:
            return ()
        if link.channel is Channel.EVENTS:
            return _patterns_in(sections(encoded)[1])
        offers = decode_services(encoded)
        services = (*offers.services, *offers.aside)
        return (f"{it.name}.{method}" if method else it.name for it in services for method in it.methods or ("",))


@functools.lru_cache(8)
def _patterns_in(interests: bytes) -> tuple[str, ...]:
    """Return the distinct patterns of encoded interests, or enough of them to exceed a report."""
    patterns: dict[str, None] = {}
    for interest in filter(None, map(decode_interest, split_interests(interests))):
        patterns[interest.pattern] = None
        if len(patterns) > _RECEIVERS_MAX:
            break
    return tuple(patterns)
