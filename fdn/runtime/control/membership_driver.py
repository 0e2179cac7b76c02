"""Carries out the effects of SWIM and anti-entropy: as messages, as broadcasts, and as inputs of the other cores."""

import asyncio
from collections.abc import Collection
from typing import Any, Protocol, assert_never

from fdn.runtime.control.broadcaster import Broadcaster
from fdn.runtime.control.cluster_load import ClusterLoad
from fdn.runtime.control.control_bulk import ControlBulk
from fdn.runtime.control.control_interface import ControlLayer
from fdn.runtime.control.control_links import ControlLinks
from fdn.runtime.control.control_requests import ControlRequests
from fdn.runtime.control.member_sender import MemberSender
from fdn.runtime.data.route_driver import RouteDriver
from fdn.runtime.loops.core_pump import DrivenCore
from fdn.runtime.membership.batch_admission import RECORDS, SWIM, BatchAdmission
from fdn.runtime.membership.cluster_view import DecodedRecords
from fdn.runtime.membership.joiner import Joiner
from fdn.runtime.membership.member_claims import (
    is_live,
    is_restarted,
    log_refutation,
    should_broadcast,
)
from fdn.runtime.membership.member_facts import MemberReports
from fdn.runtime.membership.overlay_driver import OverlayDriver
from fdn.runtime.membership.view_pacer import ViewPacer
from fdn.topologies import records, relay, swim
from fdn.topologies.cluster_sizes import LARGE_MEMBERS
from fdn.topologies.identity import Incarnation, NodeId
from fdn.topologies.swim.messages import Gossip
from fdn.transports.channel import Channel

__all__ = ("MembershipDriver",)

_BACKGROUND_DELAY_S = 2.0  # after a death on a starved machine, anti-entropy and dials to dead members wait this long


class _Plane(Protocol):
    """The part of `ControlPlane` that the driver uses."""

    links: ControlLinks
    bulk: ControlBulk
    requests: ControlRequests
    routes: RouteDriver
    layers: list[ControlLayer]

    @property
    def node(self) -> str: ...
    def name_of(self, node: str) -> str: ...
    def on_incarnation(self, incarnation: Incarnation) -> None: ...
    def on_link_lost(self, node: str, why: str) -> None: ...
    def on_links_changed(self) -> None: ...


class MembershipDriver:
    """Keeps the member table, the records, the overlay and the broadcast tree in step with one another.

    Args:
        claims: SWIM's current claim about each other member. Only this class changes it.
        reports: Turns changes of members into facts.

    Attributes:
        driven: The pump's handles of the SWIM and anti-entropy cores, by protocol. It is empty until the plane starts.
        neighbours: The members to which the overlay keeps links; None for all members.
        changed: The members that have changed since the last view; None if any member may have.
        has_updates: Whether a member or a record has changed since the plane last cleared this flag.
    """

    # `start` sets these, before any core has an effect.
    _swim: swim.Swim
    _records: records.Records
    _broadcaster: Broadcaster
    _admission: BatchAdmission
    _overlays: OverlayDriver

    def __init__(
        self,
        plane: _Plane,
        claims: dict[NodeId, swim.MemberClaim],
        loop: asyncio.AbstractEventLoop,
        *,
        sender: MemberSender,
        joiner: Joiner,
        load: ClusterLoad,
        views: ViewPacer,
        reports: MemberReports,
        decoded: DecodedRecords,
    ) -> None:
        self.driven: dict[str, DrivenCore[Any]] = {}
        self.neighbours: frozenset[NodeId] | None = None
        self.changed: dict[NodeId, None] | None = None
        self.has_updates = False
        self._plane = plane
        self._claims = claims
        self._loop = loop
        self._send_core = sender.send_core
        self._joiner = joiner
        self._load = load
        self._views = views
        self._reports = reports
        self._decoded = decoded
        # the last SWIM message and its encoding: all joiners of a batch get the same member list
        self._encoded: tuple[swim.Message | None, bytes] = None, b""

    def start(
        self,
        detector: swim.Swim,
        anti_entropy: records.Records,
        broadcaster: Broadcaster,
        admission: BatchAdmission,
        overlays: OverlayDriver,
    ) -> None:
        """Take over the cores, which exist only once the node's endpoints are bound."""
        self._swim = detector
        self._records = anti_entropy
        self._broadcaster = broadcaster
        self._admission = admission
        self._overlays = overlays

    def feed(self, core: str, message: Any) -> None:
        """Queue an input for the core of a protocol, if it is running.

        `DrivenCore.feed_now` bypasses the pump's queue.
        """
        driven = self.driven.get(core)
        if driven is not None:
            driven.feed(message)

    def note_changed(self, node: NodeId) -> None:
        """Request a view in which this member is rebuilt."""
        self._views.is_stale = True
        if self.changed is not None:
            self.changed[node] = None

    # -- the effects of the cores

    def on_swim(self, effect: swim.Effect) -> None:
        """Carry out an effect of SWIM."""
        match effect:
            case swim.Send(peer, message):
                if message is not self._encoded[0]:
                    self._encoded = message, swim.encode(message)
                is_joiner = peer not in self._claims or self._admission.is_recent(peer, self._loop.time())
                self._send_core(peer, SWIM, self._encoded[1], is_whole=is_joiner)
            case swim.JoinersPreviewed(joiners, readers):
                self._admission.preview(joiners, readers)
            case swim.JoinersAdmitted():
                self._on_admitted(effect)
            case swim.MemberChanged():
                self._on_member_changed(effect)
            case swim.Refuted(me, accusation, sender):
                self._plane.on_incarnation(me.incarnation)
                self._views.is_stale = True
                if not effect.is_in_advance:
                    log_refutation(accusation, sender, me.subject, self._plane.name_of)
                    if not self._load.is_join_storm():  # otherwise gossip carries many refutations in one message
                        self.broadcast_claim(me)
            case _:
                assert_never(effect)

    def _on_admitted(self, batch: swim.JoinersAdmitted) -> None:
        """Apply a batch of joiners that this seed has admitted, and announce the batch to the cluster."""
        for change in batch.changes:
            self._on_member_changed(change, is_batched=True)
        for held in self._admission.release(batch.joiners):
            self.driven[RECORDS].feed_now(held)
        self._overlays.on_admitted(batch.joiners, self._decoded.adapts)
        self._admission.on_admitted(batch.joiners, self._loop.time())
        for joiner in batch.joiners:
            if self._plane.links.is_open(joiner, Channel.GOSSIP):
                self.on_reachable(joiner, has_records=True)

    def on_records(self, effect: records.RecordsEffect) -> None:
        """Carry out an effect of anti-entropy."""
        match effect:
            case records.RecordSend(peer, message):
                self._send_core(peer, RECORDS, records.encode(message))
            case records.RecordPublished(message):
                if self._load.is_join_storm():
                    self.feed(RECORDS, records.ForwardRecord(NodeId(self._plane.node)))
                else:
                    self._broadcaster.broadcast(RECORDS, records.encode(message))
            case records.RecordChanged(owner):
                self.note_changed(owner)
                self.has_updates = True
            case _:
                assert_never(effect)

    def _on_member_changed(self, change: swim.MemberChanged, *, is_batched: bool = False) -> None:
        """Propagate a change of SWIM's member table to the overlay, the other cores, the layers and the facts."""
        self.note_changed(change.subject)
        if change.after is None:
            self.changed = None
            self._claims.pop(change.subject, None)
            self._decoded.forget(change.subject)
        else:
            self._claims[change.subject] = change.after
        is_joining = self._swim.is_joining
        self._overlays.on_member_changed(change, waits=is_joining or is_batched)
        self.has_updates = True
        self._joiner.on_member_changed(change)
        for fact in self._reports.facts_of(change, self._swim.me):
            self._views.publish_fact(fact)
        if is_live(change.after) and not is_live(change.before):
            alive = records.PeerAlive(change.subject, is_restarted(change))
            if is_batched:  # the member's record follows within this step
                self.driven[RECORDS].feed_now(alive)
            else:
                self.feed(RECORDS, alive)
                if self._plane.links.is_open(change.subject, Channel.GOSSIP):
                    self.on_reachable(change.subject)
        elif is_live(change.after) and is_restarted(change):  # requests to the former process will get no reply
            self._plane.on_link_lost(change.subject, "it has restarted")
        if should_broadcast(change, self._swim.me.subject) and not self._is_left_to_gossip():
            self.broadcast_claim(change.after)
        if not is_live(change.after):
            for layer in self._plane.layers:
                layer.on_lost(change.subject, "membership has given it up")
            self._plane.bulk.on_gone(change.subject)
            self._plane.requests.on_gone(change.subject)
            self.feed(RECORDS, records.PeerGone(change.subject))
            self._plane.routes.feed(relay.PeerGone(change.subject))
            if self._load.is_starved_now():  # detecting further deaths needs the processors more
                self.driven[RECORDS].waits_until = self._joiner.driven.waits_until = change.at + _BACKGROUND_DELAY_S

    def _is_left_to_gossip(self) -> bool:
        """Whether an accusation needs no broadcast. In a large cluster, gossip carries many in one message."""
        return self._swim.live_count >= LARGE_MEMBERS

    def on_reachable(self, peer: NodeId, *, has_records: bool = False) -> None:
        """Handle a live member that has become reachable. Its link may have opened before it refuted its death."""
        self._plane.bulk.on_link_up(peer)
        if self.neighbours is None or peer in self.neighbours:
            is_paced = self.neighbours is None and self._plane.links.was_paced(peer)
            # Without `compares`, only our own record is sent, and no anti-entropy round starts.
            self.feed(RECORDS, records.PeerUp(peer, compares=not (is_paced or has_records)))

    # -- the overlay, and what is broadcast over it

    def on_neighbours(self) -> None:
        """Tell the cores and the broadcaster that the overlay has chosen other neighbours."""
        former, self.neighbours = self.neighbours, self._overlays.neighbours
        if former != self.neighbours:
            # The members that have become neighbours, or have ceased to be. None means that any member may have.
            moved = None if former is None or self.neighbours is None else sorted(former ^ self.neighbours)
            if moved is None:
                self.changed = None
            elif self.changed is not None:
                self.changed.update(dict.fromkeys(moved))
            self.feed(SWIM, swim.Neighbours(self.neighbours))
            self.feed(RECORDS, records.SetBroadcastMode(self.neighbours is not None))
            if former is None:  # coming from a full mesh, only the peers of anti-entropy can be affected
                moved = self._records.peers()
            for node in self._claims if moved is None else filter(self._claims.__contains__, moved):
                # whether the member was a neighbour, and is one now
                was, is_one = (peers is None or node in peers for peers in (former, self.neighbours))
                if was and not is_one:
                    self.feed(RECORDS, records.PeerDown(node))
                elif (
                    is_one
                    and not was
                    and self._plane.links.is_open(node, Channel.GOSSIP)
                    and is_live(self._claims[node])
                ):
                    self.feed(RECORDS, records.PeerUp(node))
            self._plane.on_links_changed()
        self._views.is_stale = True
        if self._broadcaster.set_neighbours(self._overlays.broadcast_peers):
            self._announce_self()

    def broadcast(self, protocol: str, body: bytes, wanted_by: Collection[str] | None = None) -> None:
        """Send a layer's message to at least the members `wanted_by`, or to all members. Delivery is best effort.

        A partial overlay broadcasts to all members along the Plumtree tree. A full mesh sends to each member directly.
        """
        if not self.broadcast_on_tree(protocol, body):
            for node in self._claims if wanted_by is None else wanted_by:
                self._send_core(NodeId(node), protocol, body)

    def _announce_self(self) -> None:
        """Broadcast this node's claim and record, now that it has its first broadcast peer."""
        if self._load.is_join_storm():  # the neighbours forward our claim and our record in batches
            return
        self.broadcast_claim(self._swim.me)
        published = self._records.published()
        if published is not None:
            self._broadcaster.broadcast(RECORDS, records.encode(published))

    def broadcast_claim(self, claim: swim.MemberClaim | None) -> None:
        """Broadcast a claim along the tree of a partial overlay. In a full mesh, only gossip carries it."""
        if claim is not None:
            self.broadcast_on_tree(SWIM, swim.encode(Gossip((claim,))))

    def broadcast_on_tree(self, protocol: str, body: bytes) -> bool:
        """Broadcast along the Plumtree tree. Return False in a full mesh, which has no tree."""
        if self.neighbours is None:
            return False
        self._broadcaster.broadcast(protocol, body)
        return True

    def repair(self, peer: NodeId) -> None:
        """Start anti-entropy with a neighbour that holds a missed broadcast.

        Most broadcasts are records. Gossip repairs any other loss.
        """
        if self.neighbours is not None and peer in self.neighbours:
            self.feed(RECORDS, records.PeerUp(peer))
