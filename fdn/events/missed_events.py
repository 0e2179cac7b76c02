"""Counts the at-most-once events that a publisher has dropped for an absent member, and tells that member later.

It also tells the receivers of a client whose connection was lost, because nobody can count the events that were on it.
The counts are by pattern and queue group, so the member's subscriptions bound them. Spec 0002 defines the notice.
"""

import asyncio
import collections
import contextlib
from collections.abc import Callable, Collection
from typing import Annotated, Final

import msgspec

from fdn.errors import BadRequest, Unreachable
from fdn.events.interests import MISSED_EVENTS, Interests, SubjectRoute
from fdn.events.local_subscriptions import LocalSubscriptions
from fdn.events.queue import UNKNOWN
from fdn.messages.drop_log import DropLog
from fdn.messages.payloads import encode
from fdn.messages.subject_matching import valid_subject
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.runtime.membership.view import NodeState
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("MissedEvents",)

_UNCOUNTED: Final = ("", "")  # stands for all interests, after a link has broken with events that may be in flight
_RETURNED_S: Final = 60.0  # for so long, a client's subjects count as those of its lost connection
_notices = msgspec.msgpack.Decoder(list[tuple[str, str, Annotated[int, msgspec.Meta(ge=UNKNOWN, le=2**48)]]])


class MissedEvents:
    """Both ends of the notice. All methods belong to the data plane's loop."""

    def __init__(
        self, node: str, links: DataLinks, interests: Interests, here: LocalSubscriptions, drops: DropLog
    ) -> None:
        self._node = node
        self._links = links
        self._interests = interests
        self._here = here
        self._drops = drops
        self._counts: dict[str, collections.Counter[tuple[str, str]]] = {}  # by node, then by pattern and group
        self._generations: dict[str, int] = {}  # the boot generation of each node whose link has broken

    def on_skipped(self, route: SubjectRoute, subject: str, *, is_broadcast: bool) -> None:
        """Count an event for the absent nodes that its route skips. A broadcast reaches wedged plain subscribers."""
        for node, groups in route.skipped.items():
            if self._interests.is_silent(node):
                self.on_dropped(node, subject, groups, f"node {node} is silent")
            elif lost := [group for group in groups if group or not is_broadcast]:
                self.on_dropped(node, subject, lost, f"the event loop of node {node} is blocked")

    def on_dropped(self, node: str, subject: str, groups: Collection[str], reason: object) -> None:
        """Log and count an event that some groups of a node do not get. The empty name is for plain subscribers."""
        self._drops.report("event", subject, reason)
        left = set(groups)
        for pattern, owner, group in self._interests.matching(subject):
            if owner == node and group in left:
                self._counts.setdefault(node, collections.Counter())[pattern, group] += 1
                if group:
                    left.remove(group)  # only one member of a group would have got the event

    def on_link_broken(self, node: str) -> None:
        """Note that a member may not have got the last events on its link."""
        if (member := self._links.view.members.get(node)) is not None:
            self._counts.setdefault(node, collections.Counter())[_UNCOUNTED] = 1
            self._generations[node] = member.generation

    def on_client_returned(self, session: Session, may_publish: Callable[[str], bool]) -> None:
        """Report a gap to each interest ahead of its first event from a client that has lost its former connection."""
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + _RETURNED_S
        notified: set[tuple[str, str, str]] = set()

        def notify_once(envelopes: list[Envelope]) -> None:
            if loop.time() >= ends_at:
                session.filter = None
                return
            for subject in {it.to: None for it in envelopes if it.kind in (Kind.EVENT, Kind.RUN)}:
                with contextlib.suppress(BadRequest):  # the event itself reports an invalid subject
                    new = [it for it in self._interests.matching(valid_subject(subject)) if it not in notified]
                    if not new or not may_publish(subject):
                        continue
                    notified.update(new)
                    for node in {node: None for _, node, _ in new}:
                        self._send(node, [(subject, "", UNKNOWN)])

        session.filter = notify_once

    def on_view(self) -> None:
        """Notify the members that have recovered, and forget the members that are gone."""
        for node in list(self._counts):
            if self._interests.is_silent(node):
                continue
            if not self._links.is_member(node):
                del self._counts[node]
                self._generations.pop(node, None)
            elif self._links.view.members[node].state is not NodeState.WEDGED:
                self.notify(node)

    def notify(self, node: str) -> None:
        """Send a node its counts, or open the link. Call it again when the link has opened."""
        if node not in self._counts:
            return
        with contextlib.suppress(Unreachable):
            link = self._links.link(node, Channel.EVENTS)
            if link.connection is None:
                link.dial_until_open()
                return
            counts, member = self._counts.pop(node), self._links.view.members.get(node)
            if self._generations.pop(node, None) != (member and member.generation):
                del counts[_UNCOUNTED]  # a new process has missed nothing on the former one's link
            if rows := [(pattern, group, count) for (pattern, group), count in counts.items()]:
                self._send(node, rows)

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Pass a member's counts to the subscriptions. Ignore a client's notice, and a malformed one."""
        try:
            rows = [] if origin.is_client else _notices.decode(envelope.body)
        except ValueError, TypeError, RecursionError:
            return
        self._apply(rows)

    def _send(self, node: str, rows: list[tuple[str, str, int]]) -> None:
        if node == self._node:
            self._apply(rows)
        else:
            with contextlib.suppress(Unreachable):
                self._links.link(node, Channel.EVENTS).send_exempt(
                    Envelope(Kind.CORE, MISSED_EVENTS, body=encode(rows))
                )

    def _apply(self, rows: list[tuple[str, str, int]]) -> None:
        for subject in (subject for subject, _, count in rows if count == UNKNOWN):
            for subscription in self._here.matching(subject):
                subscription._note_missed(UNKNOWN)
        counts = {(pattern, group): count for pattern, group, count in rows if count > 0}
        for subscription in self._here if counts else ():
            interest = subscription.pattern, subscription.queue
            if count := counts.pop(interest, 0) if subscription.queue else counts.get(interest):
                subscription._note_missed(count)
            if _UNCOUNTED in counts:
                subscription._note_missed(UNKNOWN)
