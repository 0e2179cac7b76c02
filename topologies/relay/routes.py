"""The routing core: one node's choice of a direct or relayed route to each member.

The docstring of `fdn.topologies.relay` explains the protocol. A *target* is a member whose route is tracked, because
this node sends to it or a neighbour has requested a path to it. An *offer* is a path to a target that a neighbour has
reported.

The driver's duties, in order:

1. Feed `LinksUp` whenever the set of open links to members that support relaying changes, or the set of failed links.
   Feed `PeerGone` when a member is dead, has left or is forgotten.
2. Feed `TargetsInUse` when the set of members that this node sends to changes, or a direct connection to one fails or
   recovers. While a route is relayed, retry the direct connection periodically, and report the result.
3. Feed `AdoptRoute` when a member has reached this node over relays, so that replies take the same route back. Feed
   `Undeliverable` when a relay reports that it could not forward a message.
4. Carry out the effects. `RelaySend` never waits and may fail. After `RouteChanged`, send over the new route.
5. Call `handle(Tick(), now)` when `next_deadline()` has come; query the deadline again after every input.
"""

import random
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, assert_never

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.relay.direct_route import DirectRouteMeter
from fdn.topologies.relay.messages import RELAYS_MAX, Echo, PathReply, PathRequest, Probe, RelayMessage
from fdn.topologies.relay.settings import RouteSettings
from fdn.topologies.swim.interface import Tick

if TYPE_CHECKING:
    from fdn.topologies.stats import RelayStats

__all__ = (
    "AdoptRoute",
    "LinksUp",
    "PeerGone",
    "RelayEffect",
    "RelayInput",
    "RelayReceived",
    "RelayRoutes",
    "RelaySend",
    "Route",
    "RouteChanged",
    "TargetsInUse",
    "Undeliverable",
)

Route = tuple[NodeId, ...]
"""The relays to a member, in order; empty for the direct route."""

_DIRECT: Final[Route] = ()
# round trips of a path, for which the direct route must be down before that path replaces it
_FAILOVER_ROUND_TRIPS: Final = 10
# in a large cluster, the intervals between two probes of a healthy direct route
_IDLE_PROBE_INTERVALS: Final = 5

# -- inputs


class LinksUp(msgspec.Struct, frozen=True):
    """An input: the members that have an open link and support relaying.

    A member that is not listed may still be reachable: its link may be unwanted, or still being dialled. `down` names
    the members whose link should be open, but was lost or could not be made.
    """

    peers: frozenset[NodeId]
    down: frozenset[NodeId] | None = None  # None means all members that are not in `peers`


class TargetsInUse(msgspec.Struct, frozen=True):
    """An input: the members that this node sends to. The value is False where a direct connection has failed."""

    targets: Mapping[NodeId, bool]


class AdoptRoute(msgspec.Struct, frozen=True):
    """An input: a member has reached this node over relays. `relays` is ordered from this node to `target`."""

    target: NodeId
    relays: Route


class Undeliverable(msgspec.Struct, frozen=True):
    """An input: these relays failed to forward a message to `target`."""

    target: NodeId
    relays: Route


class PeerGone(msgspec.Struct, frozen=True):
    """An input: a member is dead, has left, or was forgotten."""

    peer: NodeId


class RelayReceived(msgspec.Struct, frozen=True):
    """An input: a message arrived from a live member."""

    sender: NodeId
    message: RelayMessage


RelayInput = LinksUp | TargetsInUse | AdoptRoute | Undeliverable | PeerGone | RelayReceived | Tick

# -- effects


class RelaySend(msgspec.Struct, frozen=True):
    """An effect: send a message to `peer` directly, if it is reachable. The message may be lost."""

    peer: NodeId
    message: RelayMessage


class RouteChanged(msgspec.Struct, frozen=True):
    """An effect: messages to `target` take the route `after` from now on."""

    target: NodeId
    before: Route
    after: Route
    why: str


RelayEffect = RelaySend | RouteChanged


class _Offer(msgspec.Struct):
    """A path to a target that a neighbour has reported. That neighbour is the first relay."""

    relays: Route
    rtt_s: float | None  # sum of the worst recent round trips of its links; None if not measured yet


class _Target:
    """The routing state for one member.

    A target is tracked while this node uses it, or until `requested_until`. Its direct route is *cut* if a wanted link
    is not open. It is *down* if it is cut, a connection has failed, or `missed_max` probes in a row are lost. While all
    members are slow, only a cut makes a direct route in use count as down.

    Attributes:
        direct: The measurements of the direct route.
        used: Whether this node itself sends to the member.
        requested_until: Until when the member is tracked because of a neighbour's path request.
        avoid: The requesting nodes, which must not be on the path.
        pending_requests: The pending path requests by sequence number: the neighbour, and the time of sending.
        next_probe_at: In a large cluster, a healthy direct route is not probed before this time.
        why: The reason for the current route, for people.
    """

    def __init__(self) -> None:
        self.direct = DirectRouteMeter()
        self.used = False
        self.connects = True  # False after a direct connection has failed
        self.requested_until = 0.0
        self.ttl = 0  # most relays on a path that is searched for
        self.avoid: Route = ()
        self.offers: dict[NodeId, _Offer] = {}  # by the neighbour that reported the path
        self.pending_requests: dict[int, tuple[NodeId, float]] = {}
        self.route = _DIRECT
        self.better_since: float | None = None  # since when another route has been better
        # since when the direct route has been down; None while it is up
        self.down_since: float | None = None
        self.next_probe_at = 0.0
        self.relays_from = 0.0  # when the link to this member may relay again, after it was down
        self.why = "no problem was detected"


class RelayRoutes:
    """One node's routing table, and the probes and path requests that maintain it.

    Args:
        rng: Chooses the neighbours to query, and the first sequence number.
        is_large: Returns whether the cluster is large. A working direct route is then probed less often.
        is_cluster_slow: Returns whether all members are slow. Only a lost link then starts a search for a path, because
            each search makes more members slow.
    """

    def __init__(
        self,
        me: NodeId,
        settings: RouteSettings,
        rng: random.Random,
        is_large: Callable[[], bool] = bool,
        is_cluster_slow: Callable[[], bool] = bool,
    ) -> None:
        # the default of both callbacks, `bool`, returns False
        self._is_large = is_large
        self._is_cluster_slow = is_cluster_slow
        self._me = me
        self._settings = settings
        self._rng = rng
        self._seq = rng.getrandbits(32)
        # `_up` and `_cut` are `peers` and `down` of the last `LinksUp`
        self._up: frozenset[NodeId] = frozenset()
        self._cut: frozenset[NodeId] | None = None
        self._targets: dict[NodeId, _Target] = {}
        self._tick_at = 0.0
        self._out: list[RelayEffect] = []
        self._n_changes = self._n_requests = self._n_ignored = 0

    def routes(self) -> dict[NodeId, Route]:
        """Return all routes that are not direct."""
        return {node: target.route for node, target in self._targets.items() if target.route}

    def explain(self, node: NodeId) -> str:
        """Describe the route to a member, its reason and its alternatives, for people."""
        target = self._targets.get(node)
        if target is None:
            return "direct: not in use"
        route = f"over {', '.join(target.route)}" if target.route else "direct"
        rtt = target.direct.rtt_s
        state = "down" if self._is_down(node, target) else "up"
        known = [f"direct {state}" + ("" if rtt is None else f" {rtt * 1e3:.1f} ms")]
        known += [
            f"{'+'.join(offer.relays)} {'?' if offer.rtt_s is None else f'{offer.rtt_s * 1e3:.1f}'} ms"
            for offer in sorted(target.offers.values(), key=_rank)
        ]
        return f"{route}: {target.why} ({'; '.join(known)})"

    def stats(self) -> "RelayStats":
        from fdn.topologies.stats import RelayStats

        return RelayStats(len(self._targets), len(self.routes()), self._n_changes, self._n_requests, self._n_ignored)

    def handle(self, input: RelayInput, now: float) -> list[RelayEffect]:
        """Process one input, and return the effects in the order in which to carry them out."""
        match input:
            case LinksUp(peers, down):
                self._on_links(peers, down, now)
            case TargetsInUse(targets):
                self._on_in_use(targets, now)
            case AdoptRoute(node, relays):
                self._on_adopt(node, relays, now)
            case Undeliverable(node, relays):
                self._on_undeliverable(node, relays, now)
            case PeerGone(peer):
                self._on_gone(peer, now)
            case RelayReceived(sender, message):
                self._on_received(sender, message, now)
            case Tick():
                if self._targets and now >= self._tick_at:
                    self._tick_at = now + self._tick_interval_s() * self._rng.uniform(0.9, 1.1)
                    self._on_tick(now)
            case _:
                assert_never(input)
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is due; None while no member is in use."""
        return self._tick_at if self._targets else None

    # -- inputs

    def _on_links(self, peers: frozenset[NodeId], down: frozenset[NodeId] | None, now: float) -> None:
        former, cut = self._up, {node for node in self._targets if self._is_cut(node)}
        self._up, self._cut = peers, down
        for node, target in self._targets.items():
            if (node in peers) != (node in former) or self._is_cut(node) != (node in cut):
                target.direct.reset()
                if node in cut:  # when a network heals, the other links come back too
                    target.relays_from = now + self._settings.hold_s
                self._review_route(node, target, now)
            for gone in target.offers.keys() - peers:
                target.offers.pop(gone, None)
                self._decide(node, target, now)

    def _on_in_use(self, targets: Mapping[NodeId, bool], now: float) -> None:
        for node, target in list(self._targets.items()):
            if node not in targets:
                target.used, target.connects, target.ttl = False, True, 0
        for node, connects in targets.items():
            if node not in self._targets and len(self._targets) >= self._settings.targets_max:
                self._evict_unused()
            known = self._track(node, now)
            if known is None:
                continue
            failed = known.connects and not connects
            known.used, known.connects, known.ttl, known.avoid = True, connects, self._settings.ttl, ()
            if failed:
                self._review_route(node, known, now)

    def _on_adopt(self, node: NodeId, relays: Route, now: float) -> None:
        target = self._track(node, now)
        if target is None or target.route or not self._is_valid_path(node, relays, self._settings.ttl):
            return
        target.used = True  # until the next `TargetsInUse`
        target.ttl = max(target.ttl, self._settings.ttl)
        target.offers.setdefault(relays[0], _Offer(relays, None))
        self._set_route(node, target, relays, "the peer uses this route to reach this node", now)

    def _on_undeliverable(self, node: NodeId, relays: Route, now: float) -> None:
        target = self._targets.get(node)
        if target is None or not relays:
            return
        offer = target.offers.get(relays[0])
        if offer is not None and offer.relays == relays:
            del target.offers[relays[0]]
        if target.route == relays:
            self._review_route(node, target, now)

    def _on_gone(self, peer: NodeId, now: float) -> None:
        target = self._targets.pop(peer, None)
        if target is not None and target.route:
            self._n_changes += 1
            self._out.append(RouteChanged(peer, target.route, _DIRECT, "it is gone"))
        for node, other in self._targets.items():
            broken = [via for via, offer in other.offers.items() if peer in offer.relays]
            for via in broken:
                del other.offers[via]
            if broken:
                self._review_route(node, other, now)

    def _on_received(self, sender: NodeId, message: RelayMessage, now: float) -> None:
        match message:
            case Probe(seq):
                self._send(sender, Echo(seq))
            case Echo(seq):
                target = self._targets.get(sender)
                if target is None or not target.direct.on_echo(seq, now):
                    self._n_ignored += 1
                else:
                    self._decide(sender, target, now)
            case PathRequest():
                self._on_path_request(sender, message, now)
            case PathReply():
                self._on_path_reply(sender, message, now)
            case _:
                assert_never(message)

    def _on_path_request(self, sender: NodeId, request: PathRequest, now: float) -> None:
        self._n_requests += 1
        node, avoid = request.target, {sender, self._me, *request.avoid}
        target = None if node in avoid else self._track(node, now)
        if target is None:
            self._send(sender, PathReply(request.seq, node, False))
            return
        # `asked_s` is how long a neighbour's request keeps a target tracked
        target.requested_until = now + self._settings.asked_s
        if not target.used:
            # `avoid` grows by one at each hop, and receivers reject a request that names more than `RELAYS_MAX` nodes.
            target.ttl, target.avoid = min(request.ttl - 1, RELAYS_MAX - len(request.avoid)), (*request.avoid, sender)
        if self._may_relay(node, now) and not self._is_down(node, target):
            # reached, without further relays
            self._send(sender, PathReply(request.seq, node, True, (), _us(target.direct.worst_s)))
        elif target.route and len(target.route) < request.ttl and avoid.isdisjoint(target.route):
            offer = target.offers.get(target.route[0])
            rtt_us = _us(None if offer is None else offer.rtt_s)
            self._send(sender, PathReply(request.seq, node, True, target.route, rtt_us))
        else:
            self._send(sender, PathReply(request.seq, node, False))

    def _on_path_reply(self, sender: NodeId, path: PathReply, now: float) -> None:
        target = self._targets.get(path.target)
        pending = None if target is None else target.pending_requests.get(path.seq)
        if target is None or pending is None or pending[0] != sender:
            self._n_ignored += 1
            return
        del target.pending_requests[path.seq]
        relays = (sender, *path.relays)
        if not path.reached:
            target.offers.pop(sender, None)
        elif not self._is_valid_path(path.target, relays, target.ttl):
            self._n_ignored += 1
            target.offers.pop(sender, None)
        else:
            first = self._targets.get(sender)
            # the round trip to the first relay: that of this request, or its worst recent probe
            first_s = max(now - pending[1], 0.0 if first is None else first.direct.worst_s or 0.0)
            rtt_s = first_s + path.rtt_us / 1e6 if path.rtt_us else None
            target.offers[sender] = _Offer(relays, rtt_s)
        self._decide(path.target, target, now)

    def _tick_interval_s(self) -> float:
        """Return the time until the next tick. In a large, slow cluster, healthy direct routes need few."""
        may_rest = self._is_large() and self._is_cluster_slow()
        may_rest = may_rest and not any(it.route or self._is_cut(node) for node, it in self._targets.items())
        return self._settings.interval_s * (_IDLE_PROBE_INTERVALS if may_rest else 1)

    def _on_tick(self, now: float) -> None:
        is_cluster_slow, is_large = self._is_cluster_slow(), self._is_large()
        for node, target in list(self._targets.items()):
            if is_cluster_slow and not target.route:
                target.direct.reset()
            target.direct.expire(now, self._settings.timeout_s)
            for seq, (peer, sent) in list(target.pending_requests.items()):
                if now - sent >= self._settings.timeout_s:
                    del target.pending_requests[seq]
                    target.offers.pop(peer, None)
            if not target.used and target.requested_until <= now:
                self._drop(node, target)
                continue
            is_quiet = not (self._is_down(node, target) or target.route or target.direct.missed or target.better_since)
            # a healthy direct route gets no probes in a slow cluster, and fewer in a large one
            if is_quiet and (is_cluster_slow or (is_large and now < target.next_probe_at)):
                continue
            target.next_probe_at = now + _IDLE_PROBE_INTERVALS * self._settings.interval_s
            # Under a partial overlay a relayed member may have no link. Only a probe can then restore the direct route.
            if node in self._up or (target.route and not self._is_cut(node)):
                self._seq += 1
                target.direct.on_sent(self._seq, now)
                self._send(node, Probe(self._seq))
            self._review_route(node, target, now)

    # -- route selection

    def _track(self, node: NodeId, now: float) -> _Target | None:
        """Return a member's routing state, and create it if needed.

        Return None for this node, or if the table is full.
        """
        target = self._targets.get(node)
        if target is None and node != self._me and len(self._targets) < self._settings.targets_max:
            if not self._targets:
                self._tick_at = now
            target = self._targets[node] = _Target()
        return target

    def _evict_unused(self) -> None:
        """Evict a target, so that other members' queries cannot crowd out this node's own targets."""
        for node, target in self._targets.items():
            if not target.used:
                self._drop(node, target)
                return

    def _drop(self, node: NodeId, target: _Target) -> None:
        del self._targets[node]
        if target.route:
            self._n_changes += 1
            self._out.append(RouteChanged(node, target.route, _DIRECT, "not in use any more"))

    def _is_down(self, node: NodeId, target: _Target) -> bool:
        """Return whether the direct route is unusable: its link is cut, a connection has failed, or probes are lost.

        While all members are slow, only a cut link counts against a direct route that is in use.
        """
        is_silent = not target.connects or target.direct.missed >= self._settings.missed_max
        return self._is_cut(node) or (is_silent and (bool(target.route) or not self._is_cluster_slow()))

    def _is_cut(self, node: NodeId) -> bool:
        """Return whether a link to this member should be open, but is not."""
        return node not in self._up and (self._cut is None or node in self._cut)

    def _review_route(self, node: NodeId, target: _Target, now: float) -> None:
        """Choose a route from the known paths. If the direct route is poor, request more paths from neighbours."""
        self._decide(node, target, now)
        rtt_s = target.direct.rtt_s
        # a path must save at least `gain_s`, so it cannot replace a direct route that is faster than that
        bad = self._is_down(node, target) or (rtt_s is not None and rtt_s > self._settings.gain_s)
        if target.ttl < 1 or not (bad or target.route):
            return
        pending_peers = {peer for peer, _ in target.pending_requests.values()}
        for peer in self._candidates(node, target):
            if peer in pending_peers:
                continue
            self._seq += 1
            target.pending_requests[self._seq] = peer, now
            self._send(peer, PathRequest(self._seq, node, target.ttl, target.avoid))

    def _candidates(self, node: NodeId, target: _Target) -> list[NodeId]:
        """Return the neighbours to query: the relay in use, the best known relay, and random others."""
        known = sorted(target.offers.values(), key=_rank)
        chosen = dict.fromkeys([*target.route[:1], *(offer.relays[0] for offer in known[:1])])
        others = sorted(self._up - {node, *target.avoid} - chosen.keys())
        free_slots = self._settings.candidates - len(chosen)
        if free_slots > 0:
            chosen.update(dict.fromkeys(self._rng.sample(others, min(free_slots, len(others)))))
        return [peer for peer in chosen if peer in self._up]

    def _is_valid_path(self, node: NodeId, relays: Route, ttl: int) -> bool:
        """Return whether these relays form a loop-free path to `node`, with at most `ttl` relays."""
        # this node, the target and all relays must differ
        return 0 < len(relays) <= ttl and len({self._me, node, *relays}) == len(relays) + 2

    def _decide(self, node: NodeId, target: _Target, now: float) -> None:
        """Choose a target's route from its offers.

        A broken route is replaced at once, and a working one with hysteresis. The first matching case applies:

        - The relay in use has no offer any more. The route becomes direct, unless the direct route is down and another
          offer exists.
        - The relay in use reports another path. The route follows it.
        - The route is direct, and has been down for long enough (`_is_failover_due`). It takes the best offer.
        - Otherwise the route changes only after another route has been better for `hold_s`.
        """
        target.offers = {via: offer for via, offer in target.offers.items() if self._may_relay(via, now)}
        best = min(target.offers.values(), key=_rank, default=None)
        down = self._is_down(node, target)
        if not down:
            target.down_since = None
        elif target.down_since is None:
            target.down_since = now
        current = target.offers.get(target.route[0]) if target.route else None
        if target.route and current is None:
            # The relay no longer forwards our messages.
            why = "its relay is gone, or does not reach it"
            self._set_route(node, target, _DIRECT if best is None or not down else best.relays, why, now)
        elif target.route and current is not None and current.relays != target.route:
            self._set_route(node, target, current.relays, "its relay takes another route", now)
        elif not target.route and best is not None and self._is_failover_due(target, best, now):
            self._set_route(node, target, best.relays, self._down_reason(node, target), now)
        else:
            self._switch_if_better(node, target, current, best, down, now)

    def _may_relay(self, neighbour: NodeId, now: float) -> bool:
        """Return whether the link to a neighbour may be part of a path: it is direct, and has not just recovered."""
        known = self._targets.get(neighbour)
        return known is None or (not known.route and now >= known.relays_from)

    def _is_failover_due(self, target: _Target, offer: _Offer, now: float) -> bool:
        """Return whether the direct route has been down for long enough to take this path.

        On a lossy network every link falls silent at times, and a path over two links does so more often.
        """
        if target.down_since is None:
            return False
        return now - target.down_since + self._settings.timeout_s >= _FAILOVER_ROUND_TRIPS * (offer.rtt_s or 0.0)

    def _switch_if_better(
        self, node: NodeId, target: _Target, current: _Offer | None, best: _Offer | None, down: bool, now: float
    ) -> None:
        """Switch to another route if it has been better than the current one for long enough."""
        direct_s = None if down else target.direct.rtt_s
        better: Route | None = None
        why = ""
        if not target.route:
            if best is not None and self._much_faster(best.rtt_s, direct_s):
                better, why = best.relays, "the direct route is much slower"
        elif self._is_good(direct_s, None if current is None else current.rtt_s):
            better, why = _DIRECT, "the direct route is good again"
        elif best is not None and current is not None and self._much_faster(best.rtt_s, current.rtt_s):
            better, why = best.relays, "another relay is much faster"
        if better is None:
            target.better_since = None
        elif target.better_since is None:
            target.better_since = now
        elif now - target.better_since >= self._settings.hold_s:
            self._set_route(node, target, better, why, now)

    def _much_faster(self, one_s: float | None, other_s: float | None) -> bool:
        if one_s is None or other_s is None:
            return False
        return one_s * self._settings.factor <= other_s and other_s - one_s >= self._settings.gain_s

    def _is_good(self, direct_s: float | None, relayed_s: float | None) -> bool:
        """Return whether the direct route is fast enough that it would not be abandoned again at once."""
        return direct_s is not None and (relayed_s is None or direct_s <= max(relayed_s, self._settings.gain_s))

    def _down_reason(self, node: NodeId, target: _Target) -> str:
        """Return the reason why the direct route counts as down."""
        if self._is_cut(node):
            return "the direct link is down"
        return "it cannot be connected to directly" if not target.connects else "it does not answer directly"

    def _set_route(self, node: NodeId, target: _Target, route: Route, why: str, now: float) -> None:
        """Set a target's route, and reconsider the routes whose first relay is that target."""
        target.better_since = None
        if route == target.route:
            return
        before, target.route, target.why = target.route, route, why
        self._n_changes += 1
        self._out.append(RouteChanged(node, before, route, why))
        for other, dependent in self._targets.items():
            if route and dependent.route[:1] == (node,):
                self._decide(other, dependent, now)

    def _send(self, peer: NodeId, message: RelayMessage) -> None:
        self._out.append(RelaySend(peer, message))


def _rank(offer: _Offer) -> tuple[bool, float, int, Route]:
    """Return the sort key of an offer: the fastest first, and unmeasured offers last."""
    return offer.rtt_s is None, offer.rtt_s or 0.0, len(offer.relays), offer.relays


def _us(rtt_s: float | None) -> int:
    """Return a round trip in microseconds for a `PathReply`: 0 if it is not measured, and at most one hour."""
    return 0 if rtt_s is None else max(1, min(round(rtt_s * 1e6), 3_600_000_000))
