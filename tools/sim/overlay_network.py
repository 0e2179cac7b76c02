"""A lightweight network for overlay cores alone, on a virtual clock.

Links are dialled, lose their in-flight messages when they close, and fail when used towards a dead peer. Only the
overlay's core runs on each node, as in the papers, so ten thousand nodes fit into one process. There is no failure
detector: `tell`, `bury` and `start_member` inject membership changes. `tools.sim.membership` simulates whole members.
"""

import dataclasses
import functools
import math
import random
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from fdn.topologies.hyparview import Peer
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    Connect,
    DropLink,
    LinkDown,
    LinkUp,
    Overlay,
    OverlayInput,
    OverlayReceived,
    OverlaySend,
    Pinned,
)
from fdn.topologies.swim import MemberChanged, MemberClaim, Status, Tick
from tools.sim.graphs import Graph
from tools.sim.world import World

__all__ = ("Flood", "Host", "Link", "OverlayNetwork", "claim_of", "is_server", "peer_of", "pin")

_REDIAL_S: Final = 0.5


@functools.cache  # one shared object: ten thousand equal copies would take most of the memory
def claim_of(node: str, status: Status = Status.ALIVE, generation: int = 1, reason: str = "") -> MemberClaim:
    """Return the membership claim about a node."""
    endpoints = {"gossip": f"tcp://{node}:{generation}"}
    tags = {"server": ""} if is_server(node) else {}
    return MemberClaim(NodeId(node), (generation, 0), status, node, endpoints, tags, NodeId(node), reason)


def is_server(node: str) -> bool:
    """Return whether the node has the tag `server`, as every fourth node does."""
    return node[1:].isdigit() and int(node[1:]) % 4 == 0


def peer_of(node: str, generation: int = 1) -> Peer:
    """Return the node's entry for HyParView's views."""
    claim = claim_of(node, generation=generation)
    return Peer(claim.subject, claim.incarnation, claim.endpoints)


class Link:
    """One direction of a connection between two nodes."""

    __slots__ = ("closed", "last_arrival", "open", "pending")

    def __init__(self) -> None:
        self.open = self.closed = False
        self.pending: list[Any] = []
        self.last_arrival = 0.0


class Host:
    """A node: its overlay, its links, and what applications sent it."""

    __slots__ = ("dials", "due", "generation", "id", "inbox", "links", "overlay", "sent", "up")

    def __init__(self, node: NodeId, overlay: Overlay, generation: int) -> None:
        self.id = node
        self.overlay = overlay
        self.generation = generation
        self.links: dict[NodeId, Link] = {}
        self.due: float | None = None
        self.up = True
        self.inbox: Any = None
        self.dials: dict[NodeId, int] = {}
        self.sent = 0


@dataclasses.dataclass(slots=True)
class Flood:
    """One flooded message, with the hop count at which each node received it."""

    hops: dict[NodeId, int] = dataclasses.field(default_factory=dict)


class OverlayNetwork:
    """Hosts, links between them, and a clock.

    Args:
        seed: The random seed.
        make: Makes the overlay of a node.
        settings: The settings of HyParView, which is the overlay if `make` is None.
        latency: A message's latency in seconds: the bounds of a uniform distribution, or a function of both ends.
        own_rng: Whether each node has its own random generator, as in production. Sharing one saves memory.

    Attributes:
        world: The clock and randomness.
        hosts: By id, dead ones included.
        cut: Returns whether the path from one node to another is cut.
        drop: Returns whether the network loses a message.
        is_frozen: Whether lost links go unreported, so that no node repairs its views.
        messages: The number of overlay messages that all hosts have sent.
        app_lost: The number of application messages lost on closed or absent links between live nodes.
        on_neighbours: Called on every change of a host's neighbours, with the sets before and after.
    """

    def __init__(
        self,
        seed: int,
        make: Callable[[Peer, random.Random], Overlay] | None = None,
        *,
        settings: HyParViewSettings | None = None,
        latency: tuple[float, float] | Callable[[NodeId, NodeId], float] = (0.0001, 0.0001),
        own_rng: bool = False,
    ) -> None:
        self.world = World(seed)
        self.rng = self.world.rng("overlays")
        chosen = settings or HyParViewSettings()
        self.make = make or (lambda me, rng: HyParView(me, chosen, rng))
        self.latency = latency
        self.own_rng = own_rng
        self.hosts: dict[NodeId, Host] = {}
        self.cut: Callable[[NodeId, NodeId], bool] | None = None
        self.drop: Callable[[NodeId, NodeId, Any], bool] | None = None  # messages that the network loses
        self.messages = 0  # of overlays, all hosts
        self.app_lost = 0  # of applications, on links that were closed or absent while both ends lived
        self.on_neighbours: Callable[[Host, frozenset[NodeId], frozenset[NodeId]], None] | None = None
        self.is_frozen = False
        self._in_flight = 0  # pending deliveries and dials, without timers

    @property
    def now(self) -> float:
        return self.world.now

    # -- driving the network

    def start(self, name: str, contacts: Sequence[str] = (), generation: int = 1) -> Host:
        """Start a node that knows these contacts, and joins through one of them."""
        me = peer_of(name, generation)
        rng = random.Random(self.rng.getrandbits(64)) if self.own_rng else self.rng
        host = self.hosts[me.node] = Host(me.node, self.make(me, rng), generation)
        for contact in contacts:
            self.tell(host, contact)
        return host

    def start_member(self, name: str, generation: int = 1) -> Host:
        """Start a node, and introduce it and all live members to each other."""
        former = self.hosts.get(NodeId(name))
        before = None if former is None else Status.DEAD
        others = [host for host in self.living() if host.id != name]
        host = self.start(name, [other.id for other in others], generation)
        for other in others:
            self.tell(other, name, before=before)
        return host

    def bury(self, names: Iterable[NodeId], status: Status = Status.DEAD) -> None:
        """Notify every live node that these nodes are gone."""
        for node in names:
            for host in self.living():
                self.tell(host, node, status, before=Status.ALIVE)

    def tell(self, host: Host, about: str, status: Status = Status.ALIVE, before: Status | None = None) -> None:
        """Feed a host's overlay a membership change about another node."""
        subject = NodeId(about)
        other = self.hosts.get(subject)
        generation = other.generation if other is not None else 1
        former = None if before is None else claim_of(about, before, generation)
        self.feed(host, MemberChanged(subject, former, claim_of(about, status, generation), self.now))

    def kill(self, names: Iterable[NodeId], notice: bool = False) -> None:
        """Kill these nodes at once. Without `notice`, their peers find out only when they use a link."""
        dead = set(names)
        for node in dead:
            self.hosts[node].up = False
        if notice:
            for host in self.living():
                for peer, link in host.links.items():
                    if peer in dead and link.open:
                        self._after(self._delay(host.id, peer), self._lost, host, peer, link, "closed")

    def living(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.up]

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.world.run(seconds)

    def settle(self) -> None:
        """Run until nothing is in flight. Timers may remain."""
        self.world.run(math.inf, lambda: not self._in_flight)

    def flood(self, origin: NodeId) -> Flood:
        """Start a broadcast; `settle` or `run` carries it."""
        flood = Flood({origin: 0})
        self._forward(self.hosts[origin], flood, None, 1)
        return flood

    def send_app(self, host: Host, peer: NodeId, payload: Any) -> None:
        """Send an application message over the existing link, or count it as lost."""
        link = host.links.get(peer)
        if link is None:
            self.app_lost += 1
        else:
            self._enqueue(host, peer, link, payload)

    def feed(self, host: Host, input: OverlayInput) -> None:
        """Hand a host's overlay one input and carry out what it returns."""
        if not host.up:
            return
        overlay = host.overlay
        before = overlay.neighbours() if self.on_neighbours is not None else None
        self._carry_out(host, overlay.handle(input, self.now))
        self._set_timer(host)
        if before is not None and self.on_neighbours is not None:
            after = overlay.neighbours()
            if after != before:
                self.on_neighbours(host, before, after)

    def _after(self, delay: float, act: Callable[..., None], *args: Any) -> None:
        self._in_flight += 1
        self.world.after(delay, self._do, act, args)

    def timer(self, at: float, act: Callable[..., None], *args: Any) -> None:
        """Schedule an action at a point in time; `settle` does not wait for it."""
        self.world.at(max(at, self.now), act, *args)

    # -- inspection

    def graph(self) -> Graph:
        """Return the live neighbours of each live node."""
        hosts = self.hosts
        return {
            host.id: tuple(sorted(peer for peer in host.overlay.neighbours() if hosts[peer].up))
            for host in self.living()
        }

    def asymmetric(self) -> list[tuple[NodeId, NodeId]]:
        """Return the one-sided links: a node lists a live neighbour that does not list it."""
        neighbours = {host.id: host.overlay.neighbours() for host in self.living()}
        return [
            (node, peer) for node, peers in neighbours.items() for peer in peers if node not in neighbours.get(peer, ())
        ]

    # -- the network

    def _do(self, act: Callable[..., None], args: tuple[Any, ...]) -> None:
        self._in_flight -= 1
        act(*args)

    def _delay(self, one: NodeId, other: NodeId) -> float:
        if callable(self.latency):
            return self.latency(one, other)
        low, high = self.latency
        return low if low == high else self.rng.uniform(low, high)

    def _carry_out(self, host: Host, effects: Iterable[Any]) -> None:
        for effect in effects:
            match effect:
                case OverlaySend(peer, message):
                    self.messages += 1
                    host.sent += 1
                    link = host.links.get(peer)
                    if link is not None:
                        self._enqueue(host, peer, link, message)
                    else:
                        self._after(3 * self._delay(host.id, peer), self._arrive, host, peer, None, message)
                case Connect(peer):
                    assert peer not in host.links, "connected twice"
                    assert peer != host.id
                    link = host.links[peer] = Link()
                    self._dial(host, peer, link)
                case DropLink(peer):
                    link = host.links.pop(peer)
                    link.open = False
                    link.closed = True

    def _set_timer(self, host: Host) -> None:
        due = host.overlay.next_deadline()
        if due is not None and (host.due is None or due < host.due):
            host.due = due
            self.timer(due, self._timer, host, due)

    def _timer(self, host: Host, due: float) -> None:
        if host.due != due or not host.up:
            return
        host.due = None
        wanted = host.overlay.next_deadline()
        if wanted is not None and wanted <= self.now:
            self.feed(host, Tick())
        else:
            self._set_timer(host)

    def _dial(self, host: Host, peer: NodeId, link: Link) -> None:
        if not link.closed and host.up:
            host.dials[peer] = host.dials.get(peer, 0) + 1
            took_s = 2 * self._delay(host.id, peer)
            self._after(took_s, self._dialled, host, peer, link, took_s)

    def _dialled(self, host: Host, peer: NodeId, link: Link, took_s: float) -> None:
        if link.closed or not host.up:
            return
        if not self._reaches(host.id, peer):
            self._lost(host, peer, link, "refused")
            return
        link.open = True
        pending, link.pending = link.pending, []
        for message in pending:
            self._enqueue(host, peer, link, message)
        self.feed(host, LinkUp(peer, took_s))

    def _enqueue(self, host: Host, peer: NodeId, link: Link, message: Any) -> None:
        if not link.open:
            link.pending.append(message)
            return
        delay = self._delay(host.id, peer)
        arrival = max(self.now + delay, link.last_arrival)  # a link is FIFO
        link.last_arrival = arrival
        self._after(arrival - self.now, self._arrive, host, peer, link, message)

    def _arrive(self, host: Host, peer: NodeId, link: Link | None, message: Any) -> None:
        if link is not None and (link.closed or not link.open):
            if self._is_app(message) and host.up and self.hosts[peer].up:
                self.app_lost += 1
            return
        if not self._reaches(host.id, peer):
            if link is not None:
                self._lost(host, peer, link, "closed")
            return
        if self.drop is not None and self.drop(host.id, peer, message):
            return
        target = self.hosts[peer]
        if self._is_app(message):
            self._on_app(target, host.id, message)
        else:
            self.feed(target, OverlayReceived(host.id, message))

    def _is_app(self, message: Any) -> bool:
        return isinstance(message, tuple)

    def _on_app(self, host: Host, sender: NodeId, message: Any) -> None:
        if isinstance(message[0], Flood):
            flood, hop = message
            if host.id not in flood.hops:
                flood.hops[host.id] = hop
                self._forward(host, flood, sender, hop + 1)
        elif host.inbox is not None:
            host.inbox(sender, message)

    def _forward(self, host: Host, flood: Flood, sender: NodeId | None, hop: int) -> None:
        for peer in sorted(host.overlay.neighbours()):
            link = host.links.get(peer)
            if peer != sender and link is not None:
                self._enqueue(host, peer, link, (flood, hop))

    def _reaches(self, one: NodeId, other: NodeId) -> bool:
        target = self.hosts.get(other)
        return target is not None and target.up and not (self.cut is not None and self.cut(one, other))

    def _lost(self, host: Host, peer: NodeId, link: Link, why: str) -> None:
        if link.closed or not host.up or self.is_frozen:
            return
        link.open = False
        link.pending = []
        self.feed(host, LinkDown(peer, why))
        if not link.closed:
            self.timer(self.now + _REDIAL_S, self._dial, host, peer, link)


def pin(network: OverlayNetwork, names: Collection[str]) -> None:
    """Pin these to one another."""
    for name in names:
        peers = {NodeId(other): claim_of(other).endpoints for other in names}
        network.feed(network.hosts[NodeId(name)], Pinned(peers))
