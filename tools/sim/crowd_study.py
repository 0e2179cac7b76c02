"""`sim crowd`: a join storm, in which all nodes start at once on shared processors.

SWIM and HyParView are the production code. Links, processor time and the scheduler are a model. Records and Plumtree
enter only as costs of a member change and of a new link. The variant `unguarded` turns off all that
`topologies.swim.join_storm` adds: batches, longer timeouts in a join storm, and the direct choice of neighbours.
"""

import collections
import dataclasses
import heapq
import itertools
import math
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from fdn.runtime.membership.machine_load import RUNNABLE_PER_CORE
from fdn.topologies import overlay, swim
from fdn.topologies.cluster_sizes import LARGE_MEMBERS
from fdn.topologies.hyparview import Peer
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import Gossip, PushPull
from tools.sim.study import Study, StudyRequest

__all__ = ("CROWD", "play")

# Processor seconds, rounded from the callbacks of real nodes in a cluster of 30 on loopback.
_START_S: Final = 0.38  # the interpreter and the imports
_WAKE_S: Final = 0.15e-3  # a timer, or a message that arrives
_SEND_S: Final = 0.1e-3
_CLAIM_S: Final = 0.004e-3  # decoding and comparing one claim
_CHANGE_S: Final = 0.2e-3  # a member change, with its record, log line and share of a view
_DIAL_S: Final = 1.5e-3
_ACCEPT_S: Final = 0.5e-3
_BROADCAST_S: Final = 1.25e-3  # five messages at each member, while concurrent senders keep changing the tree
_RECORD_S: Final = 0.02e-3  # comparing one record with a new neighbour

_NODES_PER_CORE: Final = 50  # as with 100 processes on two cores
_SLICE_S: Final = 0.003  # of the round-robin scheduler
_HANDSHAKE_S: Final = 2.0
_STORM_TIMEOUT_FACTOR: Final = 8
_LATE_S: Final = 0.05
_LIMIT_S: Final = 120.0
_CALM_S: Final = 10.0  # watched after the formation
_SEED: Final = NodeId("n0")
_LIVE: Final = (swim.Status.ALIVE, swim.Status.SUSPECT)


class _Machine:
    """A virtual clock, and a round-robin scheduler of `cores` processors."""

    def __init__(self, cores: int) -> None:
        self.now = self.used_s = 0.0
        self.nodes: dict[NodeId, _Node] = {}
        self.counts: collections.Counter[str] = collections.Counter()
        self._cores = self._free = cores
        self._runnable: collections.deque[_Node] = collections.deque()
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, when: float, act: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._events, (when, next(self._order), act, arguments))

    def post(self, node: "_Node", act: Callable[..., None], *arguments: Any) -> None:
        """Queue an action that the node runs when it gets a processor."""
        node.inbox.append((act, arguments))
        if not node.is_runnable:
            node.is_runnable = True
            self._runnable.append(node)

    @property
    def is_overloaded(self) -> bool:
        return len(self._runnable) > RUNNABLE_PER_CORE * self._cores

    def run(self, until: float) -> None:
        while True:
            while self._free and self._runnable:
                self._give_slice(self._runnable.popleft())
            if not self._events or self._events[0][0] > until:
                self.now = until
                return
            self.now, _, act, arguments = heapq.heappop(self._events)
            act(*arguments)

    def _give_slice(self, node: "_Node") -> None:
        while node.inbox and node.owed_s < _SLICE_S:
            act, arguments = node.inbox.popleft()
            node.owed_s += _WAKE_S
            node.notice_lag()
            act(*arguments)
        took_s = min(node.owed_s, _SLICE_S)
        node.owed_s -= took_s
        self.used_s += took_s
        self._free -= 1
        self.at(self.now + took_s, self._end_slice, node)

    def _end_slice(self, node: "_Node") -> None:
        self._free += 1
        while node.outbox and node.outbox[0][0] <= node.paid_s + _SLICE_S:
            _, peer, act, arguments = node.outbox.popleft()
            self.post(peer, act, *arguments)
        node.paid_s += _SLICE_S
        if not node.owed_s:
            node.paid_s = 0.0
            while node.outbox:
                _, peer, act, arguments = node.outbox.popleft()
                self.post(peer, act, *arguments)
        node.is_runnable = bool(node.owed_s or node.inbox)
        if node.is_runnable:
            self._runnable.append(node)
        node.set_timer()


@dataclasses.dataclass(slots=True, eq=False)
class _Link:
    is_open: bool = False
    pending: list[Any] = dataclasses.field(default_factory=list)


class _Node:
    """One process. Its messages leave when the processor time before them has been spent."""

    def __init__(self, machine: _Machine, name: NodeId, is_guarded: bool, rng: random.Random) -> None:
        self.inbox: collections.deque[tuple[Callable[..., None], tuple[Any, ...]]] = collections.deque()
        self.outbox: collections.deque[tuple[float, _Node, Callable[..., None], tuple[Any, ...]]] = collections.deque()
        self.is_runnable = False
        self.owed_s = _START_S * rng.uniform(0.9, 1.1) if name != _SEED else 0.0
        self.paid_s = 0.0
        self._machine, self._name, self._is_guarded = machine, name, is_guarded
        me = swim.MemberClaim(name, (1, 0), swim.Status.ALIVE, name, {"gossip": name}, by=name)
        unguarded = swim.SwimSettings(crowd_members_min=1 << 30, crowd_intervals_max=0)
        self.swim = swim.Swim(me, swim.SwimSettings() if is_guarded else unguarded, rng)
        self.swim.handle(swim.Neighbours(frozenset()), 0.0)
        large = LARGE_MEMBERS if is_guarded else 1 << 30
        views = HyParViewSettings(shuffle_interval_s=120.0, large_members=large)
        self._overlay = HyParView(Peer(name, me.incarnation, me.endpoints), views, rng, self._is_crowded)
        self._neighbours: frozenset[NodeId] = frozenset()
        self._links: dict[NodeId, _Link] = {}
        self._wanted: set[NodeId] = set()
        self._held_back: list[swim.MemberChanged] = []
        self._timer_at = self._due_at = math.inf

    def join(self) -> None:
        self.swim.is_joining = self._is_guarded
        self._check_load()
        self._dial(_SEED)

    def notice_lag(self) -> None:
        lag_s = self._machine.now - self._due_at
        if lag_s >= _LATE_S:
            self._due_at = math.inf
            self._feed(swim.RanLate(lag_s))

    def set_timer(self) -> None:
        deadlines = (self.swim.next_deadline(), self._overlay.next_deadline())
        at = max(min((it for it in deadlines if it is not None), default=math.inf), self._machine.now + 0.001)
        if at < self._timer_at:
            self._timer_at = self._due_at = at
            self._machine.at(at, self._on_timer, at)

    def _on_timer(self, at: float) -> None:
        if at == self._timer_at:
            self._machine.post(self, self._tick)  # behind the messages that wait, as in production

    def _tick(self) -> None:
        self._timer_at = self._due_at = math.inf
        self._feed(swim.Tick())
        self._feed_overlay(swim.Tick())
        self._check_load()

    def _check_load(self) -> None:
        if self._is_guarded and self._machine.is_overloaded:
            self._feed(swim.CpuStarved())

    def _is_crowded(self) -> bool:
        return self.swim.is_join_storm(self._machine.now)

    # -- the cores

    def _feed(self, input: swim.Input) -> None:
        for effect in self.swim.handle(input, self._machine.now):
            if isinstance(effect, swim.Send):
                self._send(effect.peer, effect.message)
            elif isinstance(effect, swim.MemberChanged):
                self._on_changed(effect)
            elif isinstance(effect, swim.JoinersAdmitted):
                for change in effect.changes:
                    self._on_changed(change)
                self._announce(effect.joiners)

    def _on_changed(self, change: swim.MemberChanged) -> None:
        self.owed_s += _CHANGE_S
        if not self._is_crowded():  # the claim is a broadcast of its own, and so is a joiner's record
            self.owed_s += _BROADCAST_S * (1 + (change.before is None))
        if change.after is not None:
            self._machine.counts[change.after.status.value] += 1
        if self.swim.is_joining:
            self._held_back.append(change)
        else:
            self._feed_overlay(change)

    def _announce(self, joiners: tuple[NodeId, ...]) -> None:
        claims = self.swim.members()
        told = Gossip(tuple(claims[joiner] for joiner in joiners), is_told=True)
        for peer in sorted(claims.keys() - {self._name, *joiners}):
            if claims[peer].status in _LIVE:
                self._send(peer, told)

    def _feed_overlay(self, input: overlay.OverlayInput) -> None:
        effects = self._overlay.handle(input, self._machine.now)
        if self._overlay.neighbours() != self._neighbours:
            self._neighbours = self._overlay.neighbours()
            self._feed(swim.Neighbours(self._neighbours))
        for effect in effects:
            if isinstance(effect, overlay.OverlaySend):
                self._send(effect.peer, effect.message)
            elif isinstance(effect, overlay.Connect):
                self._wanted.add(effect.peer)
                self.owed_s += _RECORD_S * self.swim.stats().members
                if not self._is_guarded:  # a second connection, for `coordination`
                    self.owed_s += _DIAL_S + _ACCEPT_S
                if self._dial(effect.peer).is_open:
                    self._machine.post(self, self._feed_overlay, overlay.LinkUp(effect.peer))
            else:
                self._wanted.discard(effect.peer)
                self._links.pop(effect.peer, None)

    def _on_message(self, sender: NodeId, message: Any) -> None:
        self._machine.counts["messages"] += 1
        if isinstance(message, overlay.OverlayMessage):
            self._feed_overlay(overlay.OverlayReceived(sender, message))
            return
        self.owed_s += _CLAIM_S * len(message.claims)
        self._feed(swim.Received(sender, message))
        if isinstance(message, PushPull) and self.swim.is_joining:
            self.swim.is_joining = False
            changes, self._held_back = self._held_back, []
            for change in changes:
                self._feed_overlay(change)

    # -- links

    def _emit(self, peer: NodeId, act: Callable[..., None], *arguments: Any) -> None:
        self.outbox.append((self.paid_s + self.owed_s, self._machine.nodes[peer], act, arguments))

    def _send(self, peer: NodeId, message: Any) -> None:
        link = self._dial(peer)
        if link.is_open:
            self.owed_s += _SEND_S
            self._emit(peer, self._machine.nodes[peer]._on_message, self._name, message)
        else:
            link.pending.append(message)

    def _dial(self, peer: NodeId, timeout_factor: int = 1) -> _Link:
        if peer not in self._links:
            link = self._links[peer] = _Link()
            self._machine.counts["dials"] += 1
            self.owed_s += _DIAL_S
            self._emit(
                peer, self._machine.nodes[peer]._on_hello, swim.PeerMet(self.swim.me, self.swim.is_joining), link
            )
            timeout_s = _HANDSHAKE_S * (
                _STORM_TIMEOUT_FACTOR if self.swim.is_cluster_slow(self._machine.now) else timeout_factor
            )
            self._machine.at(self._machine.now + self.owed_s + timeout_s, self._on_handshake_due, peer, link)
        return self._links[peer]

    def _on_hello(self, met: swim.PeerMet, link: _Link) -> None:
        self.owed_s += _ACCEPT_S
        self._emit(met.claim.subject, self._machine.nodes[met.claim.subject]._on_welcome, self.swim.me, link)
        self._feed(met)

    def _on_welcome(self, claim: swim.MemberClaim, link: _Link) -> None:
        peer = claim.subject
        if self._links.get(peer) is link:
            link.is_open = True
            self._feed(swim.PeerMet(claim))
            while link.pending:
                self._send(peer, link.pending.pop(0))
            if peer in self._wanted:
                self._feed_overlay(overlay.LinkUp(peer))

    def _on_handshake_due(self, peer: NodeId, link: _Link) -> None:
        if not link.is_open:
            self._machine.post(self, self._give_up, peer, link)

    def _give_up(self, peer: NodeId, link: _Link) -> None:
        if link.is_open or self._links.get(peer) is not link:
            return
        del self._links[peer]
        if peer in self._wanted:
            self._feed_overlay(overlay.LinkDown(peer, "no WELCOME"))
            self._feed(swim.LinkEvidence(peer, swim.EvidenceKind.UNREACHABLE))
        if not self.swim.stats().members:
            self._dial(_SEED, _STORM_TIMEOUT_FACTOR if self._is_guarded else 1)


def play(count: int, seed: int, *, is_guarded: bool, progress: Callable[[str], object] = str) -> dict[str, Any]:
    """Start `count` nodes at once. The run ends early once the false deaths outnumber the nodes tenfold."""
    machine, rng = _Machine(max(1, count // _NODES_PER_CORE)), random.Random(seed)
    for number in range(count):
        name = NodeId(f"n{number}")
        node = machine.nodes[name] = _Node(machine, name, is_guarded, random.Random(rng.getrandbits(64)))
        if number:
            machine.post(node, node.join)
    start_s = sum(node.owed_s for node in machine.nodes.values())
    formed_s, counts = None, machine.counts
    while formed_s is None and machine.now < _LIMIT_S and counts["dead"] <= 10 * count:
        machine.run(machine.now + 0.5)
        if _all_see(machine.nodes.values(), count):
            formed_s = machine.now
        elif machine.now % 10 == 0:
            progress(f"{'guarded' if is_guarded else 'unguarded'}, {machine.now:.0f} virtual seconds")
    cost = {
        "cpu_s_beyond_start": round(machine.used_s - start_s, 1),
        "messages_per_node": round(counts["messages"] / count),
        "dials_per_node": round(counts["dials"] / count, 1),
    }
    if formed_s is not None:
        machine.run(machine.now + _CALM_S)
    false = {"false_suspicions": counts["suspect"], "false_deaths": counts["dead"]}
    return {"formed_s": formed_s, "ended_s": machine.now, **cost, **false}


def _all_see(nodes: Iterable[_Node], count: int) -> bool:
    return all(node.swim.stats().members == count - 1 for node in nodes)


def _measure(request: StudyRequest) -> Mapping[str, Any]:
    variants = {
        name: play(request.nodes, request.seed, is_guarded=name == "guarded", progress=request.progress)
        for name in ("guarded", "unguarded")
    }
    return {"cores": max(1, request.nodes // _NODES_PER_CORE), "limit_s": _LIMIT_S, **variants}


def _table(result: Mapping[str, Any]) -> list[str]:
    guarded, unguarded = result["guarded"], result["unguarded"]
    rows: list[tuple[str, ...]] = [(f"on {result['cores']} simulated cores", "guarded", "unguarded")]
    rows += [(key, *("never" if it[key] is None else str(it[key]) for it in (guarded, unguarded))) for key in guarded]
    return [f"{name:<24}{one:>12}{other:>12}" for name, one, other in rows]


CROWD: Final = Study(
    name="crowd",
    summary="all nodes start at once on shared processors, with and without the guards against a crowd",
    nodes=1000,
    messages=0,
    cycles=0,
    measure=_measure,
    table=_table,
)
