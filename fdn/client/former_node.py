"""A client's connection to the node that it leaves: make before break. No I/O.

The client's main connection dials the next node at once. The former one stays open until it has finished its work:

1. The client's earlier messages have reached their receivers. A `Fence` holds the newer ones back until then.
2. The next node has confirmed each subscription and service. The former node then drains it, and sends its END.
3. Each open call and job has ended, or has moved to the next node. The handled events are reported.
4. The former node has confirmed the last of those messages.

Steps 2 and 3 are seamless only if the node drains. Otherwise the subscriptions end at once, and report a gap.

A stopping node cannot wait for a long backlog. After its notice `fdn.hurry`, the client takes all that waits there.
It leaves a group's unread at-least-once events to the node, which redelivers them.
Wire format: `docs/spec/0001-wire.md`, sections 6.4 and 6.5.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from fdn.client.bodies import plain_or_none
from fdn.client.client_link import ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import TO_CALLEE, Kind, Meta, ReceivedEnvelope, encode
from fdn.client.connection import ConnectionListener, Phase
from fdn.client.fence import Fence
from fdn.client.held_messages import HeldMessages
from fdn.client.inbox import Inbox
from fdn.client.pending import Confirmation, Pending
from fdn.client.serving import ServedName
from fdn.errors import Error, Unreachable
from fdn.messages.holdups import HURRY, MARK, OPEN_MARK

if TYPE_CHECKING:
    from fdn.client.core import Core

__all__ = ("FormerNode",)

# The prefixes of the system requests whose replies the client awaits before it leaves.
_SHORT_REQUESTS: Final = ("fdn.kv.", "fdn.line.", "fdn.session.", "fdn.quorum.", "fdn.eventual.", "fdn.config.")
_LONG_POLLS: Final = (".wait", ".watch", ".pull", ".config.get")  # their callers repeat them at the next node
_NEXT: Final = "fdn.next"  # the `to` of the CORE that names the next connection
_OTHER_REQUESTS_S: Final = 1.0  # how long any other system request may delay the BYE
_REPEAT_S: Final = 3.0  # a ping is repeated after this time, because a node drops a reply for a full connection


class FormerNode(ConnectionListener):
    """One node that the client leaves. Creating it begins the move.

    Args:
        why: The reason for the log.
        drains: Whether the node drains, so that the members route around it.

    Attributes:
        connection: The connection, which never dials again.
        links: Its open links.
    """

    def __init__(self, core: "Core", why: str, now: float, *, drains: bool, is_warning: bool) -> None:
        self._core = core
        self.connection = core.connection.set_aside(self, why, now, is_warning)
        self.links = [link for link in self.connection.links.values() if link.ready]
        self._node_id = str(self.connection.node.get("node"))
        core.on_set_aside(self.links)
        self._fences: dict[ClientLink, Fence] = {}
        self._pings: dict[ClientLink, Confirmation] = {}  # the last request for a report, or the final confirmation
        self._repeats_at = now + _REPEAT_S
        self._awaits_others_until = now + _OTHER_REQUESTS_S  # 0 afterwards
        # By id, the receivers whose END is outstanding, and those of them that have been asked to drain.
        self._receivers: dict[int, Inbox | ServedName] = {}
        self._draining: set[int] = set()
        # The plain subscriptions that this node had not confirmed. The next node's events may begin earlier.
        self._ignored: set[int] = set()
        self._is_finished = False  # whether `_pings` are the final confirmations
        self._hurries = False
        self._next_links: dict[int, ClientLink] = {}  # the `data` connections that were named to the node, by epoch
        self._given_back: set[int] = set()  # the group members whose at-least-once events stay with this node
        for receiver in core.receivers.all():
            self._begin_move(receiver, drains, now)
        for link in self.links:
            if link.name != "coordination":
                self._raise_fence(link)

    @property
    def is_over(self) -> bool:
        """Whether the connection has ended."""
        return self.connection.phase is Phase.IDLE

    def sends_for(self, number: int) -> bool:
        """Return whether the node still sends the messages of a subscription or service."""
        return number in self._receivers

    def tick(self, now: float) -> None:
        """Advance the move, and say BYE when nothing is left."""
        self.connection.tick(now)
        if self.connection.phase is not Phase.READY:
            return
        for number, receiver in self._receivers.items():
            has_no_successor = receiver.is_draining and not self._core.connection.links[receiver.channel].ready
            if number not in self._draining and (receiver.confirmed or has_no_successor):
                self._draining.add(number)
                self._unsubscribe(receiver, "drain")
        self._name_next_link(now)
        if self._hurries:
            self._give_back()
        if now >= self._awaits_others_until:
            self._awaits_others_until = 0.0
        is_late = now >= self._repeats_at
        if is_late:
            self._repeats_at = now + _REPEAT_S
        for link in list(self._fences):
            self._advance_fence(link, is_late)
        if self._fences or self._has_work():
            self._is_finished = False
        elif not self._is_finished or is_late:
            self._is_finished = True
            for link in self.links:
                if link.name != "coordination" and (link.has_receivers or len(link.send_queue)):
                    self._ping(link, None)
        if self._is_finished and all(ping.over for ping in self._pings.values()):
            self.close(now)

    def next_deadline(self) -> float:
        """Return the time at which `tick` is due."""
        return self.connection.next_deadline() or self._awaits_others_until or self._repeats_at

    def close(self, now: float) -> None:
        """Say BYE. Long polls fail, and their callers repeat them at the next node."""
        self.connection.leave(f"the client has left the node at {self.connection.endpoint}", now)

    def replace(self, inbox: Inbox) -> None:
        """Follow a subscription whose id has passed to a shared inbox."""
        if inbox.number in self._receivers:
            self._receivers[inbox.number] = inbox

    def on_closed(self, receiver: Inbox | ServedName) -> None:
        """End a subscription or service that the program has closed."""
        if self._receivers.pop(receiver.number, None) is not None:
            self._unsubscribe(receiver, "")

    def move_call(self, link: ClientLink, marker: ReceivedEnvelope) -> None:
        """Echo the marker of a call or job, and go on with it on the connection that the marker names."""
        epoch, is_job = marker.meta[Meta.NEXT], marker.to == TO_CALLEE
        job, pending = link.jobs.get(marker.id), self._core.open_call(marker.id)
        if link not in self.links or (job is None if is_job else pending is None or pending.link is not link):
            return  # the call has ended, and its last frame replaces the echo
        following = self._next_links.get(epoch) if isinstance(epoch, int) else None
        if following is None or not following.ready or following.epoch != epoch:
            error = Unreachable("the client has lost the node to which the call moves", maybe_carried_out=True)
            self._core.abort_call(link, marker.id, error, is_job=is_job)
            return
        link.send_queue.put(QueuedEnvelope(Kind.END, "" if is_job else TO_CALLEE, marker.id, meta={Meta.NEXT: ""}))
        if is_job and job is not None:
            following.jobs[marker.id] = link.jobs.pop(marker.id)
            following.has_receivers = True
            job.link = following
        elif pending is not None:
            pending.link = None if following is self._core.connection.links["data"] else following

    def may_move_to(self, links: list[ClientLink]) -> bool:
        """Return whether a call may still move from this node to one of some connections."""
        return any(it in links for it in self._next_links.values()) and self._has_calls()

    # -- connection events

    def awaits_replies(self) -> bool:
        """Return whether a call on the `data` channel still waits for its reply."""
        return any(it.channel == "data" for it in self._open_calls())

    def on_envelope(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Handle the envelopes that concern the move itself, and pass the others to the core."""
        receiver = self._core.receivers.get(received.id)
        if received.kind == Kind.CORE and link.name == "coordination":
            return  # the node's notices concern only its own clients
        if received.kind == Kind.CORE and received.to == HURRY:
            self._on_hurry(link, drains_all=received.body is True)
            return
        if received.id in self._given_back and received.kind == Kind.EVENT and Meta.SEQUENCE in received.meta:
            return
        if receiver is None or receiver.channel != link.name or received.kind in (Kind.CALL, Kind.CAST):
            self._core.on_envelope(link, received, now)
        elif received.kind in (Kind.END, Kind.ERROR):
            if self._receivers.pop(received.id, None) is not None:
                is_seamless = received.kind == Kind.END and (received.id in self._draining or receiver.is_draining)
                self._core.receivers.held[received.id].end(link, has_gap=not is_seamless)
        elif received.id in self._receivers:
            is_ignored = received.id in self._ignored and received.kind in (Kind.EVENT, Kind.RUN)
            if received.kind != Kind.REPLY and not is_ignored:  # only the next node's confirmation counts
                self._core.on_envelope(link, received, now)
        elif received.kind in (Kind.EVENT, Kind.RUN) and isinstance(receiver, Inbox):
            self._core.receivers.discard_events(receiver, received, "the client has moved to another node")
        elif received.kind == Kind.CORE and received.to == MARK:
            link.send_queue.put(QueuedEnvelope(Kind.CORE, MARK, received.id, encode(received.body)))

    def on_lost(self, error: Error, now: float) -> None:
        """Fail the open calls, and give the unsent messages to the main connection."""
        main = self._core.connection
        for link, fence in self._fences.items():
            self._lift(link, fence)
            if link.send_queue.has_one_way:
                main.links[link.name].name_former((self._node_id, link.epoch))
        self._fences.clear()
        for ping in self._pings.values():
            self._core.forget(ping)
        self._receivers.clear()
        self._core.on_links_lost(self.links, error, is_orderly=True)
        for link in self.links:
            if main.links[link.name].send_queue.adopt(link.send_queue) and main.phase is Phase.READY:
                main.ensure_channel(link.name, now)
        for kept in self._core.kept.values():
            kept.repeat(now)

    # -- steps

    def _begin_move(self, receiver: Inbox | ServedName, drains: bool, now: float) -> None:
        link, core = self.connection.links[receiver.channel], self._core
        if not link.ready or receiver.is_drained:
            return
        is_plain = isinstance(receiver, Inbox) and not receiver.queue
        if receiver.is_draining or drains:
            self._receivers[receiver.number] = receiver
            core.receivers.held.setdefault(receiver.number, HeldMessages(receiver)).await_end(link)
            if is_plain and not (receiver.confirmed or receiver.is_draining):
                self._ignored.add(receiver.number)
            receiver.confirmed = False
            if receiver.is_draining:  # the next node never gets its SUBSCRIBE
                core.receivers.end_drain(receiver, now)
            return
        if (held := core.receivers.held.get(receiver.number)) is not None:
            held.end(link, has_gap=True)
        receiver.on_left()
        # A withdrawal would fail the running calls of a service.
        self._unsubscribe(receiver, "moved" if isinstance(receiver, Inbox) else "drain")

    def _name_next_link(self, now: float) -> None:
        """Tell the node where the open calls can go on, as soon as the next node's `data` channel is ready."""
        main = self._core.connection
        if main.phase is not Phase.READY or main.links["data"].epoch in self._next_links or not self._has_calls():
            return
        if (link := main.ensure_channel("data", now)).ready:
            self._next_links[link.epoch] = link
            notice = QueuedEnvelope(Kind.CORE, _NEXT, 0, encode((main.node["node"], link.epoch)))
            self.connection.links["data"].send_queue.put(notice)

    def _has_calls(self) -> bool:
        link = self.connection.links["data"]
        return link.ready and (
            bool(link.jobs) or self.awaits_replies() or any(it.channel == "data" for it in self._receivers.values())
        )

    def _on_hurry(self, link: ClientLink, *, drains_all: bool) -> None:
        """Open the windows of the draining receivers, whose backlogs are bounded. `HeldMessages` keeps the excess."""
        self._hurries = True
        for receiver in self._receivers.values():
            if receiver.channel == link.name and (drains_all or receiver.number in self._draining):
                link.send_queue.put(QueuedEnvelope(Kind.CORE, MARK, receiver.number, encode(OPEN_MARK)))

    def _give_back(self) -> None:
        """Drop the unread at-least-once events of each group member that the next node has confirmed."""
        receivers, link = self._core.receivers, self.connection.links["events"]
        for inbox in receivers.inboxes.values():
            if inbox.queue and inbox.confirmed and not inbox.is_draining and inbox.number not in self._given_back:
                self._given_back.add(inbox.number)
                inbox.give_back(link)
                if (held := receivers.held.get(inbox.number)) is not None:
                    held.drop_numbered(link)
                    receivers.release(held)

    def _unsubscribe(self, receiver: Inbox | ServedName, how: str) -> None:
        self.connection.links[receiver.channel].send_queue.put(QueuedEnvelope(Kind.UNSUBSCRIBE, how, receiver.number))

    def _raise_fence(self, link: ClientLink) -> None:
        """Request the first report. A stopping node waits for that request, also from a client that sends nothing."""
        self._fences[link] = fence = Fence(are_patterns=link.name == "events")
        if link.send_queue.has_one_way:
            self._core.connection.links[link.name].fences.append(fence)
        self._ping(link, "waiting")

    def _advance_fence(self, link: ClientLink, is_late: bool) -> None:
        ping, fence = self._pings[link], self._fences[link]
        if ping.over and ping.error is None:
            fence.on_report(plain_or_none(ping.result()) if link.send_queue.has_one_way else {})
        if fence.is_lifted:
            if link.name in self._core.kept:
                self._core.kept[link.name].on_left(link, self._core.notices.ticked_at)
            self._lift(link, self._fences.pop(link))
        elif ping.over or (is_late and ping.sent):
            self._ping(link, "waiting")

    def _lift(self, link: ClientLink, fence: Fence) -> None:
        fences = self._core.connection.links[link.name].fences
        if fence in fences:
            fences.remove(fence)
        fence.on_report({})

    def _ping(self, link: ClientLink, payload: object) -> None:
        if (earlier := self._pings.get(link)) is not None:
            self._core.forget(earlier)
        self._pings[link] = self._core.confirm(link, payload)

    def _open_calls(self) -> Iterator[Pending]:
        own = self._pings.values()
        return (it for it in self._core.open_calls() if it.link in self.links and it not in own)

    def _has_work(self) -> bool:
        if self._receivers or any(map(self._is_awaited, self._open_calls())):
            return True
        core = self._core
        if any(former.may_move_to(self.links) for former in core.formers):
            return True
        return any(
            link.jobs
            or any(held.holds(link) for held in core.receivers.held.values())
            or any(isinstance(it, Inbox) and it.owes_report(link) for it in core.receivers.all())
            for link in self.links
        )

    def _is_awaited(self, pending: Pending) -> bool:
        if pending.channel != "coordination":
            return True
        is_short = pending.target.startswith(_SHORT_REQUESTS) or bool(self._awaits_others_until)
        return is_short and not pending.target.endswith(_LONG_POLLS)
