"""The overlay's driver: chooses the members that this node keeps links to, and switches the topology live.

The overlay is a full mesh, HyParView, client-server or static. The core `fdn.topologies.switching` runs the current
overlay, and coordinates a switch to another one. This driver applies the core's effects to `ControlLinks`, and sends
its messages on the `gossip` channel.

A neighbour normally has two *kept* links, `coordination` and `gossip`, which redial by themselves.
`fdn.runtime.control.control_links` offers three ways to save connections, and this driver decides where each applies:

- A *resting* `coordination` link is closed while it is unused. No link rests with the pace `wan`, or to a pinned
  member.
- *Paced* links are dialled one member at a time. That applies to a full mesh during a join storm.
- *Gossip only*: in a large HyParView cluster, only the `gossip` link is kept, unless the member is pinned.

The topology changes in two ways. `switch` and `begin` start a switch on the coordinator, and consensus stores its
choice. `grow` replaces an outgrown default full mesh by HyParView, on any node that notices the growth.
"""

import asyncio
import collections
import logging
import math
import random
import sys
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from fdn.errors import BadRequest, Conflict
from fdn.runtime.control.control_links import ControlLinks
from fdn.runtime.diagnostics import facts
from fdn.runtime.loops.core_pump import CorePump
from fdn.scopes.background import settle
from fdn.settings import Settings
from fdn.topologies import overlay, switching
from fdn.topologies.cluster_sizes import LARGE_MEMBERS
from fdn.topologies.full_mesh import FullMesh
from fdn.topologies.hyparview import Peer
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberChanged, MemberClaim, Status
from fdn.topologies.switching import Shape
from fdn.topologies.switching.messages import AnnounceDecision
from fdn.transports.channel import Channel

if TYPE_CHECKING:
    from fdn.topologies.stats import SwitcherStats

__all__ = ("OVERLAY", "OverlayDriver", "OverlayOwner", "shape_named")

OVERLAY = "fdn.overlay"

_SHUFFLE_INTERVAL_S = 120.0  # rarer than in the paper: membership already removes the dead from passive views
_GROWN_DIRECT_MIN = 100  # after an automatic switch, clusters up to this size keep the direct delivery of a full mesh
_HISTORY_MAX = 32
_KEY = "fdn/topology"  # the key under which consensus stores the chosen topology
_log = logging.getLogger(__name__)


Decided = Callable[[int, str], None]  # called with the revision, or with the reason of a failure


class OverlayOwner(Protocol):
    """The receiver of overlay events: the control plane."""

    def on_neighbours(self) -> None:
        """The neighbours have changed, or the overlay has changed to or from a full mesh."""

    def fact(self, fact: facts.Fact) -> None: ...

    def send_core(self, peer: NodeId, protocol: str, body: bytes, endpoints: Mapping[str, str]) -> None:
        """Send a core's message. `endpoints` is used if membership does not know the peer."""

    def name_of(self, node: str) -> str:
        """Return a member's name."""

    def is_join_storm(self) -> bool:
        """Whether a join storm is in progress."""

    def decide(self, key: str, value: str, timeout_s: float, done: Decided) -> None:
        """Have a majority agree on a value; see `fdn.runtime.control.control_interface.TopologyDecider`."""


class OverlayDriver:
    """Drives one node's overlay and its switches. All methods belong to the control plane's loop.

    Args:
        me: This node's claim about itself.

    Attributes:
        members: The other members that are alive or suspect.
    """

    def __init__(
        self,
        *,
        me: MemberClaim,
        settings: Settings,
        links: ControlLinks,
        pump: CorePump,
        rng: random.Random,
        owner: OverlayOwner,
    ) -> None:
        self._me = me
        self._settings = settings
        self._links = links
        self._owner = owner
        self._rng = rng
        self.members: dict[NodeId, MemberClaim] = {}
        self._pinned: frozenset[NodeId] = frozenset()
        # Across sites, a dial takes long, and the `gossip` link is pinged too rarely to stand in for the other link.
        links.may_rest = lambda node: settings.pace != "wan" and node not in self._pinned
        self._core = switching.OverlaySwitcher(
            me.subject,
            Shape.FULL_MESH if settings.topology == "auto" else Shape(settings.topology),
            self._make,
            switching.SwitchingSettings(timeout_s=settings.overlay.switch_timeout_s),
            joins=settings.joins,
            name=me.name,
            may_delay_dials=True,
        )
        self._driven = pump.drive(self._core, self._carry_out, self._check_neighbours)
        self._loop = pump.loop
        self._has_known_all = False  # whether this node has at some time held the records of all members
        self._deferred: list[MemberChanged] = []
        # the state that `_check_neighbours` has last reported
        self._known: tuple[Any, ...] = ()
        # The futures of the `switch` calls that wait for the end of a switch.
        self._waiting: list[asyncio.Future[switching.SwitchEnded]] = []
        # The past switches, as (loop time, epoch, topology, summary).
        self._history: collections.deque[tuple[float, int, str, str]] = collections.deque(maxlen=_HISTORY_MAX)

    # -- queries and commands

    @property
    def shape(self) -> Shape:
        """The active overlay."""
        return self._core.shape

    @property
    def neighbours(self) -> frozenset[NodeId] | None:
        """Return the members to which links are wanted; None means all."""
        return self._core.neighbours() if self._core.shape.is_partial else None

    @property
    def direct_max(self) -> int:
        """The largest number of nodes that a publisher or a new subscriber contacts directly."""
        if not self._core.shape.is_partial:
            return sys.maxsize
        return max(self._settings.events.direct_max, _GROWN_DIRECT_MIN if self._core.has_grown else 0)

    @property
    def broadcast_peers(self) -> frozenset[NodeId]:
        """Return the targets of broadcasts. A full mesh has none."""
        return self._core.broadcast_peers()

    @property
    def coordinator(self) -> NodeId:
        """Return the member that leads a switch."""
        return self._core.coordinator

    @property
    def is_coordinator(self) -> bool:
        return self._core.coordinator == self._me.subject

    @property
    def is_server(self) -> bool:
        """Whether this node carries the server tag."""
        return self._is_server(self._me)

    def pin(self, nodes: Collection[str]) -> None:
        """Keep direct links to these members, in addition to the overlay's neighbours. This replaces earlier pins.

        Every pinned node is given the same set. This node's own id in the set is ignored.
        """
        pinned = frozenset(map(NodeId, nodes))
        if pinned != self._pinned:
            self._pinned = pinned
            living = self.members
            pins = {node: living[node].endpoints if node in living else None for node in sorted(pinned)}
            self._driven.feed(overlay.Pinned(pins))
            # A pinned neighbour may have only a `gossip` link so far. `connect` makes its `coordination` link kept too.
            for node in sorted(pinned & living.keys()):
                if self._links.is_resting(node):
                    self._links.reach(node, Channel.COORDINATION, "")
                elif self._links.is_wanted(node) and not self._links.is_open(node):
                    self._links.connect(node, living[node].endpoints)

    async def switch(self, name: str) -> dict[str, Any]:
        """Switch the cluster's overlay, and wait until the switch has ended. Call it only on the `coordinator`.

        Returns:
            A map of `topology`, `epoch`, `why_not`, `late` and `took_s`, as in the fact `TopologySwitchEnded`.

        Raises:
            BadRequest: There is no such overlay.
            Conflict: The overlay is already active, or another switch is in progress.
        """
        shape = shape_named(name)
        ended: asyncio.Future[switching.SwitchEnded] = self._loop.create_future()
        self._waiting.append(ended)
        try:
            self.begin(shape)
            return self._describe_outcome(await ended)
        finally:
            if ended in self._waiting:
                self._waiting.remove(ended)

    def begin(self, shape: Shape) -> None:
        """Like `switch`, without waiting for the end.

        Raises:
            Conflict: As `switch`.
        """
        try:
            self._driven.feed(switching.Switch(shape))
        except ValueError as error:
            raise Conflict(
                str(error), hint="`fdn topology show` shows the current topology and any switch in progress"
            ) from error

    def grow(self, adapts: Callable[[NodeId], bool | None]) -> None:
        """Switch a full mesh above `overlay.mesh_members_max` to HyParView, unless a member or operator chose the mesh.

        Args:
            adapts: Returns whether a member allows an automatic topology, or None if its record has not arrived. In a
                join storm some record is always missing. So such a member is ignored, once this node has held all
                records at some time.
        """
        # `settled` is the switch that was last decided, and its `layer` the overlay in force; `planned` is one in
        # preparation.
        layer = self._core.settled.layer
        # A non-zero epoch means that a switch has chosen this overlay, which is then left alone.
        if not self._settings.adapts_topology or layer.epoch or layer.shape != Shape.FULL_MESH:
            return
        # members by answer: True allows an automatic topology, False forbids it, and None has no record yet
        counts = collections.Counter(map(adapts, self.members))
        # An empty member table counts as complete only for a node that joins no other.
        self._has_known_all |= not counts[None] and bool(self.members or not self._settings.joins)
        # The 1 is this node.
        is_large = counts[True] + 1 > self._settings.overlay.mesh_members_max
        if is_large and self._has_known_all and not counts[False] and self._core.planned is None:
            why = f"the cluster has grown to {len(self.members) + 1} members"
            self._driven.feed_now(switching.UpgradeOverlay(Shape.HYPARVIEW, why))

    def describe(self) -> dict[str, Any]:
        """Describe the active overlay, any switch in preparation, and each link with its reason, for operators."""
        settled, planned = self._core.settled, self._core.planned
        return {
            "topology": self._core.shape.value,
            "epoch": settled.epoch,
            "preparing": "" if planned is None else planned.shape,
            "coordinator": self._owner.name_of(self._core.coordinator),
            "members": len(self.members) + 1,
            "neighbours": len(self._core.neighbours()),
            "links": [
                self._describe_link(node, claim) for node, claim in self.members.items() if self._links.has(node)
            ],
        }

    def history(self) -> list[dict[str, Any]]:
        """Return this node's past switches, oldest first, as maps of `age_s`, `epoch`, `topology` and `said`."""
        now = self._loop.time()
        return [
            {"age_s": round(now - at, 3), "epoch": epoch, "topology": shape, "said": summary}
            for at, epoch, shape, summary in self._history
        ]

    def stats(self) -> "SwitcherStats":
        return self._core.stats()

    # -- inputs

    def on_member_changed(self, change: MemberChanged, *, waits: bool = False) -> None:
        """Apply a member's change at once, so that its link is wanted before SWIM's next effects send to it.

        Args:
            waits: Defer the change until `on_joined` or `on_admitted`. Otherwise every joiner of a join storm would ask
                the same seed to be its neighbour. The seed would also dial a whole batch that ends its full mesh.
        """
        peer, before, after = change.subject, change.before, change.after
        if after is not None and after.status in (Status.ALIVE, Status.SUSPECT):
            self.members[peer] = after
            if before is not None and before.endpoints != after.endpoints:
                self._links.on_moved(peer, after.endpoints)
        elif self.members.pop(peer, None) is not None:
            self._links.disconnect(peer)
        # Once one change is deferred, later changes are too, which keeps their order.
        if self._deferred or (waits and (self._settings.adapts_topology or self.shape is Shape.HYPARVIEW)):
            self._deferred.append(change)
        else:
            self._driven.feed_now(change)

    def on_joined(self) -> None:
        """Apply the deferred member changes. Call it when the first member list arrives, or the join has ended."""
        changes, self._deferred = self._deferred, []
        if changes:
            self._driven.feed_all_now(changes)

    def on_admitted(self, joiners: Collection[NodeId], adapts: Callable[[NodeId], bool | None]) -> None:
        """Apply an admitted batch. If the full mesh has been outgrown, announce the new topology first.

        Otherwise the members would extend the full mesh to the batch when they learn of it.
        """
        # If the cluster had grown before this batch, only the joiners lack the decision. Otherwise all members do.
        receivers = joiners if self._core.has_grown else tuple(self.members)
        self.grow(adapts)
        self.on_joined()
        if self._core.has_grown:
            body = switching.encode(AnnounceDecision(self._core.settled))
            for node in receivers:
                self._owner.send_core(node, OVERLAY, body, {})

    def on_link(self, node: str, is_up: bool, why: str = "") -> None:
        """Tell the overlay that the links to a neighbour are open, or that one of them was lost."""
        peer = NodeId(node)
        took_s = self._links.handshake_s(node)
        self._driven.feed(overlay.LinkUp(peer, took_s) if is_up else overlay.LinkDown(peer, why))

    def on_message(self, sender: NodeId, message: switching.Message) -> None:
        self._driven.feed(overlay.OverlayReceived(sender, message))

    # -- the core's callbacks and effects

    def _make(self, shape: Shape) -> overlay.Overlay:
        """Create the core of an overlay. Raise `ValueError` if the settings or the members do not allow it."""
        me, chosen = self._me, self._settings.overlay
        match shape:
            case Shape.FULL_MESH:
                return FullMesh()
            case Shape.HYPARVIEW:
                from fdn.topologies.hyparview.hyparview import HyParView
                from fdn.topologies.hyparview.settings import HyParViewSettings

                views = HyParViewSettings(
                    active_max=chosen.active_max,
                    passive_max=chosen.passive_max,
                    shuffle_interval_s=_SHUFFLE_INTERVAL_S,
                    optimise_interval_s=chosen.optimise_interval_s or math.inf,
                    large_members=LARGE_MEMBERS,
                )
                return HyParView(
                    Peer(me.subject, me.incarnation, me.endpoints), views, self._rng, self._owner.is_join_storm
                )
            case Shape.CLIENT_SERVER:
                if self.members and not (self.is_server or any(map(self._is_server, self.members.values()))):
                    raise ValueError(f"no member carries the tag {chosen.server_tag!r}")
                try:  # imported late, because only an operator chooses this overlay
                    from fdn.topologies.client_server.client_server import ClientServer
                    from fdn.topologies.client_server.settings import ClientServerSettings
                except OSError as error:  # such as a lack of file descriptors
                    raise ValueError(f"the overlay cannot be loaded: {error}") from error
                parts = ClientServerSettings(
                    server_tag=chosen.server_tag, homes=chosen.homes, clients_max=chosen.clients_max
                )
                return ClientServer(me.subject, me.endpoints, self.is_server, parts, self._rng)
            case Shape.STATIC:
                if not chosen.links:
                    raise ValueError("overlay.links is empty in its settings")
                try:  # imported late, because only an operator chooses this overlay
                    from fdn.topologies.static import StaticOverlay
                except OSError as error:
                    raise ValueError(f"the overlay cannot be loaded: {error}") from error
                return StaticOverlay(me.subject, me.name, chosen.pairs)

    def _is_server(self, claim: MemberClaim) -> bool:
        return self._settings.overlay.server_tag in claim.tags

    def _carry_out(self, effect: switching.SwitcherEffect) -> None:
        match effect:
            case overlay.Connect(peer, endpoints):
                self._connect(peer, endpoints)
                if self._links.are_open(peer):  # transient links were open already, so no event will follow
                    self._driven.feed(overlay.LinkUp(peer, self._links.handshake_s(peer)))
            case overlay.DropLink(peer):
                self._links.release(peer, "no neighbour any more")
            case overlay.OverlaySend(peer, message, endpoints):
                self._owner.send_core(peer, OVERLAY, switching.encode(message), endpoints)
            case switching.CommitSwitch(layer):
                self._owner.decide(
                    _KEY,
                    layer.shape,
                    self._settings.overlay.switch_timeout_s / 2,
                    lambda revision, why_not: self._driven.feed(switching.SwitchCommitResult(layer, revision, why_not)),
                )
            case switching.Switched():
                self._on_switched(effect)
            case switching.SwitchEnded():
                self._on_ended(effect)

    def _connect(self, peer: NodeId, endpoints: Mapping[str, str]) -> None:
        """Keep links to a peer: paced in a full mesh's join storm, and gossip only in a large HyParView cluster."""
        # While a switch is in preparation, the empty shape turns both optimisations off.
        shape = self._core.settled.layer.shape if self._core.planned is None else ""
        is_lean = shape == Shape.HYPARVIEW and len(self.members) >= LARGE_MEMBERS and peer not in self._pinned
        paced = shape == Shape.FULL_MESH and self._owner.is_join_storm()
        self._links.connect(peer, endpoints, paced=paced, gossip_only=is_lean)

    def _check_neighbours(self) -> None:
        """Notify the owner if the overlay, the neighbours or the broadcast peers have changed."""
        # In a full mesh `neighbours` is None, which saves comparing all members at each change.
        known = (self._core.shape, self.neighbours, self._core.broadcast_peers())
        if known != self._known:
            self._known = known
            self._owner.on_neighbours()

    def _on_switched(self, effect: switching.Switched) -> None:
        before, after, epoch = effect.before.shape, effect.after.shape, self._core.settled.epoch
        _log.info("topology %s instead of %s: %s", after, before, effect.why, extra={"epoch": epoch})
        self._history.append((self._loop.time(), epoch, after, f"instead of {before}: {effect.why}"))
        self._owner.fact(facts.TopologyChanged(self._loop.time(), before, after, epoch, effect.why))

    def _on_ended(self, effect: switching.SwitchEnded) -> None:
        outcome = self._describe_outcome(effect)
        now, shape, epoch, why_not = self._loop.time(), outcome["topology"], outcome["epoch"], effect.why_not
        if why_not:
            _log.warning("the topology stays %s: %s", shape, why_not, extra={"epoch": epoch})
        late = f"; not confirmed by {', '.join(outcome['late'])}" if outcome["late"] else ""
        summary = f"it stays: {why_not}" if why_not else f"all have followed in {effect.took_s:.2f} s"
        self._history.append((now, epoch, shape, summary + late))
        self._owner.fact(
            facts.TopologySwitchEnded(now, shape, epoch, why_not, tuple(outcome["late"]), round(effect.took_s, 3))
        )
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            settle(waiter, effect)

    def _describe_outcome(self, effect: switching.SwitchEnded) -> dict[str, Any]:
        """Describe the outcome of a switch as a map."""
        return {
            "topology": effect.settled.layer.shape,
            "epoch": effect.settled.epoch,
            "why_not": effect.why_not,
            "late": sorted(map(self._owner.name_of, effect.late)),
            "took_s": round(effect.took_s, 3),
        }

    def _describe_link(self, node: NodeId, claim: MemberClaim) -> dict[str, Any]:
        is_neighbour = node in self._core.neighbours()
        if node in self._pinned:
            why = "pinned"
        elif is_neighbour:
            why = "neighbour"
        elif self._links.is_wanted(node):
            why = "it is being asked, or drains"
        else:
            why = "for a request or a probe; closed when idle"
        return {
            "node": node,
            "name": claim.name,
            "neighbour": is_neighbour,
            "open": self._links.are_open(node),
            "why": why,
        }


def shape_named(name: str) -> Shape:
    """Return the overlay with the name that a user has given.

    Raises:
        BadRequest: There is no overlay of that name.
    """
    try:
        return Shape({"mesh": "full-mesh"}.get(name, name))
    except ValueError:
        known = ", ".join(Shape)
        raise BadRequest(f"there is no topology {name!r}", hint=f"expected one of {known}") from None
