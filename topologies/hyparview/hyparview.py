"""HyParView: an overlay in which each node holds a handful of links, and the whole stays connected when most nodes die.

The problem: with n nodes a full mesh costs n - 1 links each. HyParView (Leitao, Pereira, Rodrigues, DSN 2007) gives
every node two partial views. The *active view* holds its neighbours: few, symmetric, each with an open link that
detects failures as it is used. Broadcasts flood it. The *passive view* holds peers to try when neighbours fail: many,
without links, kept fresh by shuffles. A new node joins through any member, whose neighbours announce it on random
walks.

Invariants: an active view never exceeds its bound. In a steady state the neighbour relation is symmetric. No peer is in
both views. A link is held only for a neighbour, the target of a pending request, a draining peer or a pinned peer.

Where we depart from the paper, and why:

- A neighbour is added by a handshake: `Accept` replies to `Join` and `Neighbor`. A walk ends with a `Neighbor` request
  that the new node may refuse, because its slots are few and the requester loses nothing.
- Each side gives a neighbour relation a *link id*, and messages about the relation carry these ids. A late `Disconnect`
  of an earlier relation thus cannot end the current one. A peer that wrongly takes this node for its neighbour gets a
  `Disconnect` when it forwards a walk here. Shuffles go to each neighbour in turn, so every such asymmetry is found.
- Demotion has two phases. The demoted neighbour leaves `neighbours()`, and gets `Disconnect` as its last message. Its
  link is closed when its `Drained` confirms that all earlier messages have arrived.
- `Disconnect` names the node that took the slot, and the demoted node tries that node first. A join that splits the
  edge C-D thus leaves C-J-D, not an orphan. Many nodes that join at the same instant do not end up on islands.
- A node that has many links to drain demotes no further neighbour; it redirects joiners to one of its neighbours. A
  cluster that starts at one instant through one node is thus spread over all nodes that have already joined.
- Nodes *trade* neighbours periodically, and more often when members come back. After a partition all views are full, so
  the paper's rules would keep the halves apart for ever. In a trade, two nodes link and each drops one neighbour. The
  two dropped nodes are introduced to each other, so that no slot stays empty.
- If `optimise_interval_s` is finite, far neighbours are traded for near ones, after X-BOT (`distances`). Unlike X-BOT,
  it does not check whether the two dropped nodes are near each other. That is simpler, and costs a few more trades.
- During a join storm, every node gets the whole member list, and sends its requests directly to random members. Walks
  and trades for each joiner would replace each link many times. Members that return from a partition still cause
  trades, but those are spread over time.
- In a large cluster, a node that keeps most of its neighbours replaces a lost one only after `refill_s`.
- Membership (SWIM) decides which members are dead or have left. Such a peer is removed from both views, and a shuffle
  that mentions that incarnation does not bring it back.

When nearly all nodes die, a survivor may be in no other survivor's views, and have no survivor in its own. Only
membership (SWIM) still lists such a node.

The driver's duties are those of every overlay (`fdn.topologies.overlay`).
"""

import math
import random
from collections.abc import Callable
from typing import assert_never

from fdn.topologies.hyparview.interface import HyParViewStats
from fdn.topologies.hyparview.messages import (
    PEERS_MAX,
    Accept,
    Disconnect,
    Drained,
    ForwardJoin,
    Join,
    Neighbor,
    Peer,
    Priority,
    Reject,
    Shuffle,
    ShuffleReply,
    is_valid_peer,
)
from fdn.topologies.hyparview.neighbor_search import NeighborSearch
from fdn.topologies.hyparview.passive_view import PassiveView
from fdn.topologies.hyparview.relations import ActivePeer, NeighborRequest, PeerRelations, RequestReason
from fdn.topologies.hyparview.roster import Roster
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    LinkDown,
    LinkUp,
    OverlayEffect,
    OverlayInput,
    OverlayMessage,
    OverlayReceived,
    OverlaySend,
    Pinned,
)
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import MemberClaim, Status

__all__ = ("HyParView",)

_LIVE = (Status.ALIVE, Status.SUSPECT)
# multiplies `request_timeout_s` in a join storm, where a retry would cost two more connections
_JOIN_STORM_TIMEOUT_FACTOR = 6
_STORM_TRADE_GAP_S = 0.05  # least mean time between two trades of the whole cluster in a join storm
_CONNECTED_MIN = 3  # with this many neighbours per node, a random graph is almost surely connected


class HyParView:
    """One node's HyParView core. It implements `Overlay`.

    `PeerRelations` holds the state of each peer. Handlers need not refill the active view, because `_fill` runs after
    every input.

    Args:
        me: This node, with its advertised endpoints.
        rng: Seeded by the driver; the only source of randomness.
        is_join_storm: Returns whether a join storm is in progress: many members have arrived recently.
    """

    __slots__ = (
        "_demoted_count",
        "_failed_count",
        "_ignored_count",
        "_is_join_storm",
        "_is_joined",
        "_join_count",
        "_lost_count",
        "_me",
        "_mix_at",
        "_now",
        "_optimise_at",
        "_passive",
        "_refused_count",
        "_relations",
        "_request_count",
        "_rng",
        "_roster",
        "_search",
        "_settings",
        "_shuffle_at",
        "_shuffle_number",
        "_shuffled",
        "_stale_count",
    )

    def __init__(
        self, me: Peer, settings: HyParViewSettings, rng: random.Random, is_join_storm: Callable[[], bool] = bool
    ) -> None:
        # the default, `bool`, returns False
        self._is_join_storm = is_join_storm
        self._me = me
        self._settings = settings
        self._rng = rng
        self._relations = PeerRelations(me.node, settings, rng)
        self._passive = PassiveView(settings.passive_max, rng)
        # what membership has reported: the number of live members, contacts to join through, and departed peers
        self._roster = Roster(settings.contacts_max, settings.gone_max, rng)
        self._search = NeighborSearch(settings, rng)
        self._is_joined = False  # whether this node has ever had a neighbour
        # `_add` starts these timers with the first neighbour
        self._shuffle_at = self._mix_at = self._optimise_at = math.inf
        self._shuffle_number = 0
        self._shuffled: tuple[NodeId, ...] = ()  # the peers sent in our last shuffle
        self._now = -math.inf
        self._join_count = self._request_count = self._refused_count = self._failed_count = 0
        self._demoted_count = self._lost_count = self._stale_count = self._ignored_count = 0

    def handle(self, input: OverlayInput, now: float) -> list[OverlayEffect | OverlaySend]:
        """Process one input, and return the effects, which `fdn.topologies.overlay` describes."""
        self._now = now
        match input:
            case OverlayReceived(sender, message):
                self._on_message(sender, message)
            case LinkUp(peer, took_s):
                self._on_link_up(peer, took_s)
            case LinkDown(peer, why):
                self._on_link_down(peer, why)
            case MemberChanged():
                self._on_member_changed(input)
            case Pinned(peers):
                self._relations.on_pinned(peers)
            case Tick():
                self._on_tick()
            case _:
                assert_never(input)
        self._fill()
        out, self._relations.out = self._relations.out, []
        return out

    def next_deadline(self) -> float | None:
        due = math.inf if self._search.retry_at is None else self._search.retry_at
        if self._relations.active:
            due = min(due, self._shuffle_at, self._mix_at, self._optimise_at)
        for request in self._relations.requests.values():
            due = min(due, request.give_up_at)
        for draining in self._relations.draining.values():
            due = min(due, draining.close_at)
        return None if due == math.inf else due

    def neighbours(self) -> frozenset[NodeId]:
        """Return the active view and the live pinned peers. The same object is returned until the set changes."""
        return self._relations.neighbours()

    def active_view(self) -> tuple[NodeId, ...]:
        """Return the neighbours that HyParView chose itself, which may omit pinned peers."""
        return tuple(self._relations.active)

    def passive_view(self) -> tuple[NodeId, ...]:
        """Return the peers to try when neighbours fail."""
        return tuple(self._passive)

    def stats(self) -> HyParViewStats:
        return HyParViewStats(
            active=len(self._relations.active),
            passive=len(self._passive),
            links=len(self._relations.links),
            joins=self._join_count,
            asked=self._request_count,
            refused=self._refused_count,
            failed=self._failed_count,
            demoted=self._demoted_count,
            lost=self._lost_count,
            stale=self._stale_count,
            ignored=self._ignored_count,
        )

    # -- messages

    def _on_message(self, sender: NodeId, message: OverlayMessage) -> None:
        match message:
            case Shuffle():
                self._on_shuffle(sender, message)
            case ForwardJoin():
                self._on_forward_join(sender, message)
            case Join(link, peer):
                self._on_join(sender, link, peer)
            case Neighbor():
                self._on_neighbor(sender, message)
            case Accept():
                self._on_accept(sender, message)
            case Reject():
                self._on_reject(sender, message)
            case Disconnect():
                self._on_disconnect(sender, message)
            case Drained(your_link):
                draining = self._relations.draining.get(sender)
                if draining is not None and draining.mine == your_link:
                    self._relations.end_drain(sender, "drained")
            case ShuffleReply(number, peers):
                if number == self._shuffle_number and self._shuffled:
                    self._integrate(peers, self._shuffled)
                    self._shuffled = ()
                else:
                    self._stale_count += 1
            case _:
                self._ignored_count += 1  # another overlay's message: this node or the peer is switching

    def _on_join(self, sender: NodeId, link: int, peer: Peer) -> None:
        if not self._is_sender(sender, peer):
            return
        if not self._can_accept(sender, is_urgent=True):
            self._refuse(peer, link, is_urgent=True)
            return
        self._join_count += 1
        self._accept_neighbor(peer, link, is_trade=False)
        for node, neighbor in self._relations.active.items():
            if node != sender:
                # `arwl` is the paper's active random walk length
                self._relations.send(neighbor.peer, ForwardJoin(neighbor.mine, peer, self._settings.arwl))

    def _on_forward_join(self, sender: NodeId, message: ForwardJoin) -> None:
        self._expect_neighbor(sender, message.link)
        peer, ttl = message.peer, min(message.ttl, self._settings.arwl)
        if not self._is_admissible(peer):
            return
        next_hop = self._relations.any_neighbor(sender, peer.node)
        if ttl <= 0 or next_hop is None:
            if peer.node not in self._relations.active:
                self._passive.add(peer)
                self._request_neighbor(peer, RequestReason.WALK)
            return
        # `prwl`, the passive random walk length, is the ttl at which a walk leaves the joiner in a passive view
        if ttl == self._settings.prwl and peer.node not in self._relations.active:
            self._passive.add(peer)
        self._relations.send(next_hop.peer, ForwardJoin(next_hop.mine, peer, ttl - 1))

    def _on_neighbor(self, sender: NodeId, message: Neighbor) -> None:
        if not self._is_sender(sender, message.peer):
            return
        is_urgent = message.priority is not Priority.LOW
        if self._can_accept(sender, is_urgent):
            self._accept_neighbor(message.peer, message.link, is_trade=message.priority is Priority.TRADE)
        else:
            self._refuse(message.peer, message.link, is_urgent)

    def _on_accept(self, sender: NodeId, message: Accept) -> None:
        request, neighbor = self._relations.requests.get(sender), self._relations.active.get(sender)
        if request is not None and request.mine == message.your_link:
            del self._relations.requests[sender]
            self._on_accepted(request, message)
        elif neighbor is not None:
            if neighbor.mine == message.your_link:
                neighbor.theirs = message.link  # both nodes sent a request at the same time
            else:
                self._stale_count += 1
        else:
            self._stale_count += 1  # a late reply: do not leave a one-sided neighbour relation
            self._relations.reply(sender, Disconnect(message.link))

    def _on_accepted(self, request: NeighborRequest, message: Accept) -> None:
        peer = request.peer
        if len(self._relations.active) >= self._settings.active_max:
            if request.why is RequestReason.FILL:  # another peer has filled the slot
                self._passive.add(peer)
                self._relations.drain(peer, request.mine, message.link, self._now, Disconnect(message.link))
                return
            # introduce the demoted neighbour to the node that the peer has dropped in a trade, or else to the peer
            other = message.evicted if message.evicted is not None and self._is_admissible(message.evicted) else peer
            self._demote_one(instead=other, is_farthest=request.why is RequestReason.NEARER)
        self._add(peer, request.mine, message.link)

    def _on_reject(self, sender: NodeId, message: Reject) -> None:
        request = self._relations.requests.get(sender)
        if request is None or request.mine != message.your_link:
            self._stale_count += 1
            return
        self._refused_count += 1
        if request.why is RequestReason.FILL:
            self._search.refused()
        self._abandon_request(sender, "it has no room")
        other = message.instead
        if other is not None and self._is_admissible(other) and other.node not in self._search.tried:
            self._request_neighbor(other, request.why)

    def _on_disconnect(self, sender: NodeId, message: Disconnect) -> None:
        neighbor, draining = self._relations.active.get(sender), self._relations.draining.get(sender)
        if neighbor is not None and neighbor.mine == message.your_link:
            self._relations.remove(sender)
            self._passive.add(neighbor.peer)
            self._relations.drain(neighbor.peer, neighbor.mine, neighbor.theirs, self._now, Drained(neighbor.theirs))
            self._replace_neighbor(message.instead, but=sender)
        elif draining is not None and draining.mine == message.your_link:
            self._relations.reply(sender, Drained(draining.theirs))  # both nodes disconnected at the same time
        else:
            self._stale_count += 1

    def _on_shuffle(self, sender: NodeId, message: Shuffle) -> None:
        self._expect_neighbor(sender, message.link)
        origin, ttl = message.origin, min(message.ttl, self._settings.shuffle_walk) - 1
        if not self._is_admissible(origin):
            return
        next_hop = self._relations.any_neighbor(sender, origin.node) if ttl > 0 else None
        if next_hop is not None:
            onwards = Shuffle(next_hop.mine, origin, ttl, message.number, message.peers[:PEERS_MAX])
            self._relations.send(next_hop.peer, onwards)
            return
        sample = tuple(self._passive.sample(min(len(message.peers), PEERS_MAX)))
        self._relations.send(origin, ShuffleReply(message.number, sample))
        self._integrate((origin, *message.peers), tuple(peer.node for peer in sample))

    # -- links and members

    def _on_link_up(self, node: NodeId, took_s: float) -> None:
        self._relations.links.mark(node, is_up=True)
        if self._relations.distances is not None and node in self._relations.links:
            self._relations.distances.opened(node, took_s)
        request = self._relations.requests.get(node)
        if request is not None and not request.is_sent:
            self._send_request(request)

    def _on_link_down(self, node: NodeId, why: str) -> None:
        if node not in self._relations.links:
            return
        self._relations.links.mark(node, is_up=False)
        if node in self._relations.requests:
            self._failed_count += 1
            self._passive.discard(node)
            self._abandon_request(node, why)
        if node in self._relations.draining:
            self._relations.end_drain(node, why)
        neighbor = self._relations.active.get(node)
        if neighbor is not None:
            self._lose(node, why)
            # The link may be broken in one direction only. The peer would then keep this node as a neighbour for a
            # while.
            self._relations.send(neighbor.peer, Disconnect(neighbor.theirs))

    def _on_member_changed(self, change: MemberChanged) -> None:
        node, after = change.subject, change.after
        was_live = change.before is not None and change.before.status in _LIVE
        is_live = after is not None and after.status in _LIVE
        # +1 for a member that became live, -1 for one that ceased to be
        self._roster.live_count += is_live - was_live
        if node == self._me.node:
            return
        if after is None or not is_live:
            self._on_member_gone(node, after)
        elif change.before is None or not was_live or change.before.incarnation < after.incarnation:  # not a suspicion
            self._on_member_alive(Peer(node, after.incarnation, after.endpoints), is_back=not was_live)
            # the same process was held dead, so a partition may have healed
            if change.before is not None and not was_live and change.before.generation == after.generation:
                self._mix_after_partition()

    def _mix_after_partition(self) -> None:
        """Schedule the trade for a returned member that a join storm has ruled out. It links the two sides."""
        live_count = max(1, self._roster.live_count)
        spread_s = _STORM_TRADE_GAP_S * live_count
        is_wanted = self._is_join_storm() and self._mix_at > self._now + spread_s
        if is_wanted and self._rng.random() < self._settings.mix_fan / live_count:
            self._mix_at = self._now + self._rng.uniform(0.0, spread_s)

    def _on_member_gone(self, node: NodeId, claim: MemberClaim | None) -> None:
        """Remove a dead, departed or forgotten member from both views, and release its link."""
        why = "forgotten" if claim is None else f"{claim.status.value}: {claim.reason}"
        self._roster.mark_gone(node, None if claim is None else claim.incarnation)
        neighbor = self._relations.active.get(node)
        if neighbor is not None and claim is not None and neighbor.peer.generation > claim.generation:
            return  # it has restarted, and its new incarnation is already our neighbour
        self._passive.discard(node)
        self._relations.requests.pop(node, None)
        self._relations.draining.pop(node, None)
        if self._relations.pinned.get(node) is not None:
            self._relations.move_pin(node, None)
        if neighbor is not None:
            self._lose(node, why)
        self._relations.release(node, why)

    def _on_member_alive(self, peer: Peer, is_back: bool) -> None:
        """Update the views for a live member that is new or back (`is_back`), or has a higher incarnation."""
        node = peer.node
        self._roster.mark_alive(peer)
        neighbor = self._relations.active.get(node)
        if neighbor is not None and neighbor.peer.generation < peer.generation:
            self._lose(node, "it has restarted")
            neighbor = None
        if node in self._relations.pinned:
            self._relations.move_pin(node, peer.endpoints)
            self._relations.hold(node, peer.endpoints)
        if neighbor is not None:
            if neighbor.peer.endpoints != peer.endpoints:
                self._relations.hold(node, peer.endpoints)
            neighbor.peer = peer
            return
        is_join_storm = self._is_join_storm()
        # in a join storm, a full passive view takes each member with this probability
        share = self._settings.passive_max / max(1, self._roster.live_count)
        if node in self._passive or not self._passive.is_full or (is_join_storm and self._rng.random() < share):
            self._passive.add(peer)
        if is_back:
            self._search.tried.pop(node, None)
            if not self._relations.active:
                self._search.restart()
                if is_join_storm:  # all nodes read the same member list: choose only after all of it
                    self._search.retry_at = self._now
            # in the whole cluster, about `mix_fan` nodes trade with the arriving member
            elif not is_join_storm and self._rng.random() < self._settings.mix_fan / max(1, self._roster.live_count):
                self._trade(peer)

    # -- time

    def _on_tick(self) -> None:
        now = self._now
        self._search.tick(now)
        for node in [node for node, request in self._relations.requests.items() if request.give_up_at <= now]:
            self._failed_count += 1
            self._passive.discard(node)
            self._abandon_request(node, "no answer")
        for node in [node for node, draining in self._relations.draining.items() if draining.close_at <= now]:
            self._relations.end_drain(node, "drained for long enough")
        if self._relations.active and self._shuffle_at <= now:
            self._shuffle_at = now + self._settings.shuffle_interval_s * self._rng.uniform(0.75, 1.25)
            self._shuffle()
            self._relations.shrink()
        if self._relations.active and self._mix_at <= now:
            self._mix_at = now + self._settings.mix_interval_s * self._rng.uniform(0.5, 1.5)
            self._mix()
        if self._relations.active and self._optimise_at <= now:
            self._optimise_at = now + self._settings.optimise_interval_s * self._rng.uniform(0.5, 1.5)
            peer = self._passive.choose((*self._relations.requests, *self._relations.draining))
            if peer is not None and len(self._relations.active) >= self._settings.active_max:
                self._trade(peer, RequestReason.NEARER)

    def _shuffle(self) -> None:
        settings = self._settings
        target, *others = self._relations.active
        neighbor = self._relations.active[target]
        self._relations.active[target] = self._relations.active.pop(target)  # each in turn
        active_sample = self._rng.sample(others, min(settings.shuffle_active_count, len(others)))
        sample = [self._relations.active[node].peer for node in active_sample] + self._passive.sample(
            settings.shuffle_passive_count
        )
        self._shuffle_number += 1
        self._shuffled = tuple(peer.node for peer in sample)
        self._relations.send(
            neighbor.peer,
            Shuffle(neighbor.mine, self._me, settings.shuffle_walk, self._shuffle_number, (self._me, *sample)),
        )

    def _mix(self) -> None:
        """Trade with a random contact or passive peer, so that separate halves of the overlay get linked."""
        candidates = {peer.node: peer for peer in self._roster.contacts(excluding=self._relations.active)}
        candidates.update((peer.node, peer) for peer in self._passive.sample(len(self._passive)))
        if candidates:
            self._trade(self._rng.choice(list(candidates.values())))

    # -- neighbour requests

    def _fill(self) -> None:
        """Send neighbour requests until each slot is filled or has a pending request."""
        sought = pending_max = self._settings.active_max
        if self._roster.live_count >= self._settings.large_members:
            # a large cluster leaves one slot free for joiners, unless that leaves fewer than three neighbours
            sought, pending_max = max(sought - 1, min(sought, 3)), 2
        # `retry_at` is set while the search pauses
        while self._search.retry_at is None and len(self._relations.active) + len(self._relations.requests) < sought:
            if len(self._relations.requests) >= pending_max:
                return
            # enough peers have refused: stop asking, unless the need is urgent
            enough = self._search.is_at_refusal_limit and not self._is_urgent()
            found = None if enough else self._candidate()
            if found is not None:
                self._request_neighbor(*found)
                continue
            if not self._relations.requests and (
                self._passive or self._roster.contacts(excluding=self._relations.active)
            ):
                self._search.back_off(self._now)
            return

    def _has_few_neighbors(self) -> bool:
        """Return whether this node has so few neighbours that they may form an isolated group."""
        return 2 * len(self._relations.active) < self._settings.active_max

    def _is_urgent(self) -> bool:
        """Return whether this node's requests are urgent, so that a full peer must demote a neighbour for it.

        They are urgent if it has no neighbour, or has few and many peers have refused it.
        """
        return not self._relations.active or (self._search.is_at_refusal_limit and self._has_few_neighbors())

    def _candidate(self) -> tuple[Peer, RequestReason] | None:
        """Choose the next peer for a request: a passive peer if possible, otherwise a contact to join through."""
        if self._passive and (self._is_joined or self._is_join_storm()):
            peer = self._passive.choose({*self._relations.requests, *self._search.tried})
            if peer is not None:
                return peer, RequestReason.FILL
        # join through a contact only without a pending request, and with no neighbour, or few and no passive peer
        if self._relations.requests or (self._relations.active and (self._passive or not self._has_few_neighbors())):
            return None
        contacts = self._roster.contacts(excluding={*self._search.tried, *self._relations.active})
        return (self._rng.choice(contacts), RequestReason.JOIN) if contacts else None

    def _trade(self, peer: Peer, why: RequestReason = RequestReason.TRADE) -> None:
        """Start a trade with a peer, unless another trade is pending. A full view gives up a neighbour for it."""
        if not any(
            request.why in (RequestReason.TRADE, RequestReason.NEARER) for request in self._relations.requests.values()
        ):
            self._request_neighbor(peer, why)

    def _is_nearer(self, node: NodeId) -> bool:
        farthest = (
            None if self._relations.distances is None else self._relations.distances.farthest(self._relations.active)
        )
        return (
            self._relations.distances is not None
            and farthest is not None
            and self._relations.distances.is_nearer(node, farthest)
        )

    def _replace_neighbor(self, instead: Peer | None, but: NodeId) -> None:
        """Replace the neighbour `but`, which demoted this node.

        Try the suggested peer `instead` first. Otherwise wait briefly for an incoming request, if other neighbours
        remain.
        """
        self._search.restart()
        self._search.tried[but] = None  # its active view is full
        if instead is not None and self._is_admissible(instead) and instead.node not in self._relations.active:
            self._request_neighbor(instead, RequestReason.FILL)
        elif self._relations.active:
            self._search.delay(self._now)

    def _request_neighbor(self, peer: Peer, why: RequestReason) -> None:
        """Start a neighbour request: open the link now, and send the request once the link is up."""
        node = peer.node
        if (
            node in self._relations.active
            or node in self._relations.requests
            or len(self._relations.requests) >= 2 * self._settings.active_max
        ):
            return
        self._request_count += 1
        self._search.tried[node] = None
        self._relations.draining.pop(node, None)  # its link is needed after all
        timeout_s = self._settings.request_timeout_s * (_JOIN_STORM_TIMEOUT_FACTOR if self._is_join_storm() else 1)
        request = NeighborRequest(peer, self._relations.next_link(), why, self._now + timeout_s)
        self._relations.requests[node] = request
        # endpoints from a third party must not move a pinned link
        self._relations.hold(node, self._relations.pinned.get(node) or peer.endpoints)
        if self._relations.links.is_up(node):
            self._send_request(request)

    def _send_request(self, request: NeighborRequest) -> None:
        if request.why is RequestReason.NEARER and not self._is_nearer(request.peer.node):
            self._abandon_request(request.peer.node, "it is no nearer")
            return
        request.is_sent = True
        if request.why is RequestReason.JOIN:
            self._relations.send(request.peer, Join(request.mine, self._me))
            return
        priority = Priority.LOW
        if request.why in (RequestReason.TRADE, RequestReason.NEARER):
            priority = Priority.TRADE
        elif self._is_urgent() and not any(other.is_high for other in self._relations.requests.values()):
            # One at a time: each such request costs another node a neighbour.
            request.is_high = True
            priority = Priority.HIGH
        self._relations.send(request.peer, Neighbor(request.mine, self._me, priority))

    def _abandon_request(self, node: NodeId, why: str) -> None:
        """Abandon the pending request to a node, and release its link."""
        del self._relations.requests[node]
        self._relations.release(node, why)
        # The concurrent requests went out as LOW, and the HIGH request has failed.
        for request in self._relations.requests.values():
            request.is_high = False

    # -- the active view

    def _can_accept(self, node: NodeId, is_urgent: bool) -> bool:
        """Return whether to accept a requester as a neighbour. For an urgent request, another neighbour is demoted."""
        if (
            len(self._relations.active) < self._settings.active_max
            or node in self._relations.active
            or node in self._relations.requests
        ):
            return True
        return is_urgent and len(self._relations.draining) < self._settings.draining_max

    def _refuse(self, peer: Peer, link: int, is_urgent: bool) -> None:
        """Send `Reject`. An urgent requester is redirected to a random neighbour."""
        other = self._relations.any_neighbor(peer.node) if is_urgent else None
        self._relations.send(peer, Reject(link, None if other is None else other.peer))

    def _accept_neighbor(self, peer: Peer, theirs: int, is_trade: bool) -> None:
        """Accept a requester as a neighbour, and demote another neighbour if the view is full."""
        node = peer.node
        neighbor = self._relations.active.get(node)
        if neighbor is not None:
            if neighbor.theirs != theirs:
                # The peer timed out and retries. A new link id keeps its `Disconnect` for the late first reply from
                # ending this relation.
                neighbor.mine, neighbor.theirs = self._relations.next_link(), theirs
            neighbor.peer = peer
            self._relations.send(peer, Accept(neighbor.mine, theirs))
            return
        request = self._relations.requests.pop(node, None)
        mine = self._relations.next_link() if request is None else request.mine
        evicted = None
        if len(self._relations.active) >= self._settings.active_max:
            evicted = self._demote_one(instead=None if is_trade else peer, is_farthest=is_trade)
        self._add(peer, mine, theirs)
        self._relations.send(peer, Accept(mine, theirs, evicted if is_trade else None))

    def _add(self, peer: Peer, mine: int, theirs: int) -> None:
        if not self._relations.active:
            self._shuffle_at = self._now + self._settings.shuffle_interval_s * self._rng.random()
            self._mix_at = self._now + self._settings.mix_interval_s * self._rng.uniform(0.5, 1.5)
            self._optimise_at = self._now + self._settings.optimise_interval_s * self._rng.uniform(0.5, 1.5)
        self._relations.add(ActivePeer(peer, mine, theirs))
        self._is_joined = True
        self._passive.discard(peer.node)
        self._search.succeeded()

    def _lose(self, node: NodeId, why: str) -> None:
        """Remove a neighbour that has failed or restarted, and start the search for a replacement."""
        self._lost_count += 1
        self._relations.remove(node)
        self._relations.release(node, why)
        self._search.restart()
        if self._roster.live_count < self._settings.large_members:
            self._shuffle_at = self._now  # other neighbours may be dead too, which shows only when their links are used
        elif len(self._relations.active) >= _CONNECTED_MIN and not self._has_few_neighbors():
            # Many nodes may have died. Waiting for those reports avoids dials to dead nodes.
            self._search.retry_at = self._now + self._settings.refill_s * self._rng.uniform(0.5, 1.0)

    def _demote_one(self, instead: Peer | None, *, is_farthest: bool) -> Peer:
        """Evict one neighbour (dropRandomElementFromActiveView), and return it. Its link drains before it is closed."""
        self._demoted_count += 1
        farthest = (
            self._relations.distances.farthest(self._relations.active)
            if is_farthest and self._relations.distances is not None
            else None
        )
        neighbor = self._relations.remove(farthest or self._rng.choice(list(self._relations.active)))
        self._passive.add(neighbor.peer)
        self._relations.drain(
            neighbor.peer, neighbor.mine, neighbor.theirs, self._now, Disconnect(neighbor.theirs, instead)
        )
        return neighbor.peer

    # -- shared steps

    def _expect_neighbor(self, sender: NodeId, link: int) -> None:
        """Send `Disconnect` to a peer that wrongly takes this node for its neighbour."""
        if (
            sender not in self._relations.active
            and sender not in self._relations.draining
            and sender not in self._relations.requests
        ):
            self._stale_count += 1
            self._relations.reply(sender, Disconnect(link))

    def _integrate(self, peers: tuple[Peer, ...], evict_first: tuple[NodeId, ...]) -> None:
        """Add the peers of a shuffle to the passive view. A full view evicts the peers in `evict_first` first."""
        for peer in peers[:PEERS_MAX]:
            if peer.node not in self._relations.active and self._is_admissible(peer):
                self._passive.add(peer, evict_first)

    def _is_sender(self, sender: NodeId, peer: Peer) -> bool:
        """Return whether the peer in a request is its sender. If so, it is alive, whatever was reported about it."""
        if peer.node == sender and sender != self._me.node and is_valid_peer(peer):
            return True
        self._ignored_count += 1
        return False

    def _is_admissible(self, peer: Peer) -> bool:
        """Return whether a peer that another node mentions may enter a view."""
        if peer.node == self._me.node:
            return False
        if self._roster.is_gone(peer):
            return False
        if is_valid_peer(peer):
            return True
        self._ignored_count += 1
        return False
