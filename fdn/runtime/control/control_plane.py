"""The control plane: drives the membership protocols, and owns the `coordination` and `gossip` channels.

It never runs user code, so that heartbeats continue while the user's loop is blocked.

This module wires the pure cores together. SWIM detects failures, and anti-entropy replicates each node's *record* of
services and state. The overlay chooses neighbours, Plumtree broadcasts over them, and the relay core chooses routes.
`fdn.runtime.loops.core_pump` drives all of them. `MembershipDriver` turns the effects of SWIM and anti-entropy into
messages, or inputs of another core. The plane publishes the result as immutable views of the cluster, and watches the
user's loop for stalls. `ClusterLoad` says when its reactions must slow down.
"""

import asyncio
import contextlib
import functools
import logging
import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.runtime.control.broadcaster import BROADCAST, Broadcaster
from fdn.runtime.control.cluster_load import ClusterLoad
from fdn.runtime.control.control_bulk import BULK, ControlBulk
from fdn.runtime.control.control_interface import ControlLayer, DataPlaneSide, TopologyDecider
from fdn.runtime.control.control_links import NEWCOMER_FEATURE, ControlLinks
from fdn.runtime.control.control_requests import ControlRequests
from fdn.runtime.control.member_sender import MemberSender
from fdn.runtime.control.membership_driver import MembershipDriver
from fdn.runtime.data.route_driver import RELAY, RouteDriver
from fdn.runtime.diagnostics import facts
from fdn.runtime.diagnostics.stall_watch import LoopStall
from fdn.runtime.links.dial_back import DIAL_BACK, DialBack
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.links.link import REPLY_ROUND_TRIPS, ROUND_TRIP_S_MAX, Link
from fdn.runtime.links.sessions import Session
from fdn.runtime.loops.core_pump import CorePump
from fdn.runtime.membership.advisor_driver import AdvisorDriver
from fdn.runtime.membership.batch_admission import RECORDS, SWIM, BatchAdmission
from fdn.runtime.membership.cluster_view import DecodedRecords, make_view
from fdn.runtime.membership.duplicate_nodes import DuplicateWatch, lives_elsewhere
from fdn.runtime.membership.joiner import Joiner
from fdn.runtime.membership.member_claims import (
    claim_of,
    is_live,
    name_refusal,
)
from fdn.runtime.membership.member_facts import MemberReports
from fdn.runtime.membership.network_partition import CutOffNotices
from fdn.runtime.membership.overlay_driver import OVERLAY, OverlayDriver
from fdn.runtime.membership.own_record import OwnRecord
from fdn.runtime.membership.view import EMPTY_VIEW, NodeRecord, Standing, View
from fdn.runtime.membership.view_pacer import ViewPacer
from fdn.settings import Settings
from fdn.topologies import records, relay, swim, switching
from fdn.topologies.anti_entropy import Message as RecordsMessage
from fdn.topologies.cluster_sizes import HUGE_MEMBERS, LARGE_MEMBERS
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import Incarnation, NodeId
from fdn.topologies.swim.messages import PushPull
from fdn.transports.channel import Channel
from fdn.transports.transport import ConnectionEvent, EventKind, Transport
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import HANDOVER, Hello, Identity, Refused, RefusedCode, Role

if TYPE_CHECKING:
    from fdn.runtime.control.store_guard import StoreGuard
    from fdn.runtime.stats import ControlPlaneStats

__all__ = ("ControlPlane",)

_log = logging.getLogger(__name__)
_EVIDENCE = {
    EventKind.CLOSED: swim.EvidenceKind.CLOSED,
    EventKind.REFUSED: swim.EvidenceKind.REFUSED,
    EventKind.UNREACHABLE: swim.EvidenceKind.UNREACHABLE,
    EventKind.FAILED: swim.EvidenceKind.UNREACHABLE,
}
_RECORDS_SLACK_S = 1.0  # an anti-entropy round may wait this long, to share a wake-up with a probe
_STARVED_LAG_S = 0.25
_LINK_REPORT_DELAY_S = 0.5
_FIRST_NEIGHBOUR_S = 60.0  # the first view of a huge cluster waits this long for a link to a neighbour
_READ_S_MAX = 0.1  # after a stall of this loop: time to read pending replies, before any peer is suspected
_encode = msgspec.msgpack.Encoder().encode
_DRAINING = Envelope(Kind.CORE, "fdn.draining")
_STOPPING = Envelope(Kind.CORE, "fdn.draining", body=msgspec.Raw(msgspec.msgpack.encode({"stopping": True})))


class ControlPlane:
    """One node's control plane. All methods belong to the control plane's loop.

    The cores are fed through the pump, which calls `_on_settled` when no input is left. A change of a member or a
    record only marks the view as stale, so that many changes share one view. `_on_settled` then lets `ViewPacer`
    publish it.

    A joining node is a *newcomer* until it has a member list or stops joining; `Joiner` decides that. Meanwhile:

    - Its HELLO carries `NEWCOMER_FEATURE`.
    - From its first handshake until `_end_joining`, SWIM's `is_joining` is set. Anti-entropy's timers wait, and an
      adaptive or HyParView overlay defers the changes of members.
    - In a huge cluster, it publishes no view. With HyParView, its first view also waits for a link to a neighbour.

    Args:
        identity: This node's identity; the endpoints are filled in by `start`.
        greeter: Builds and checks this plane's handshakes. It is expected to consult `check_hello` for each HELLO.
        data_side: Carries views, facts and heartbeats to the user's loop.
        is_overloaded: Returns whether the machine has far more runnable threads than processors just now.
        is_busy: Returns whether the machine has no free processor just now.

    Attributes:
        layers: The layers above this plane, in the order in which they get views and messages.
        on_tick: Callbacks for when a timer has woken the loop, called at most once per probe timeout.
        decider: Commits a value to consensus. The default reports that the cluster has no consensus.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        settings: Settings,
        identity: Identity,
        greeter: Greeter,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        data_side: DataPlaneSide,
        # The default `bool`, called without an argument, returns False.
        is_overloaded: Callable[[], bool] = bool,
        is_busy: Callable[[], bool] = bool,
    ) -> None:
        self._is_overloaded = is_overloaded
        self._is_busy = is_busy
        self._transport = transport
        self._settings = settings
        self._identity = identity
        self._greeter = greeter
        self._loop = loop
        self._rng = rng
        self._data_side = data_side
        self._claims: dict[NodeId, swim.MemberClaim] = {}  # SWIM's current claim about each other member
        self.load = load = ClusterLoad(self._claims, loop, is_overloaded)
        self.is_join_storm, self.is_starved = load.is_join_storm, load.is_starved
        self.is_huge, self.saves_work = load.is_huge, load.saves_work
        self._pump = CorePump(loop, self._on_settled, has_pure_cores=True)
        self._views = ViewPacer(self._pump, self._publish_view, data_side.fact, self.load.is_starved_now)
        self.fact = self.publish_fact = self._views.publish_fact  # publishes a fact on the user's loop
        self.links = ControlLinks(
            transport=transport,
            greeter=greeter,
            settings=settings.links,
            loop=loop,
            rng=rng,
            publish=self.fact,
            owner=self,
            is_cluster_slow=self.load.is_cluster_slow,
            has_joiners=lambda: self._swim is not None and bool(self._swim.waiting),
        )
        self._make_link = functools.partial(Link, transport=transport, settings=settings.links, loop=loop, rng=rng)
        self.duplicates = DuplicateWatch(greeter, loop, self._make_link)
        self.dial_back = DialBack(
            identity.node,
            self.links,
            loop,
            transport=transport,
            is_remote=not settings.bind_address.base.is_loopback,
            endpoints_of=self._endpoints_of,
            name_of=self.name_of,
            round_trip_s=lambda node: self.round_trip_s([node]),
        )
        self.requests = ControlRequests(identity.node, loop, rng.getrandbits(63), self._send_envelope)
        self.links.client_fence = self.requests.clients
        self.bulk = ControlBulk(self.links, loop, rng.getrandbits(63), self._on_bulk, endpoint_of=self._gossip_endpoint)
        self.overlays: OverlayDriver | None = None
        self.advisor: AdvisorDriver | None = None
        self._broadcaster: Broadcaster | None = None
        self._admission: BatchAdmission | None = None
        self._swim: swim.Swim | None = None
        self._reports = MemberReports(self._claims, self.load.is_huge_and_starved)
        self._published = b""  # this node's last published record, encoded
        self._records: records.Records | None = None
        self._decoded = DecodedRecords(lambda node: None if self._records is None else self._records.get(node))
        self.own = OwnRecord(settings.data, loop, data_side, self._publish_record, adapts=settings.adapts_topology)
        self.own.on_stall.append(self._notify_clients_of_wedge)
        self.layers: list[ControlLayer] = []
        self.on_tick: list[Callable[[], None]] = []
        # `done(0, "")` means no revision and no failure: the cluster has no consensus.
        self.decider: TopologyDecider = lambda key, value, timeout_s, done: done(0, "")
        sender = MemberSender(self._claims, self.links, self.bulk)
        self.send, self.send_core = sender.send, sender.send_core
        self.joiner = Joiner(
            identity.node,
            settings,
            self._claims,
            self._pump,
            self.links.dial,
            self.record_version,
            self.load.is_seed_slow,
            lambda: greeter.cluster_id,
        )
        self.routes = RouteDriver(self._claims, self._pump, self.send_core, self._on_route_changed)
        self._membership = membership = MembershipDriver(
            self,
            self._claims,
            loop,
            sender=sender,
            joiner=self.joiner,
            load=load,
            views=self._views,
            reports=self._reports,
            decoded=self._decoded,
        )
        self._driven, self._feed = membership.driven, membership.feed
        self.broadcast, self.on_neighbours = membership.broadcast, membership.on_neighbours
        self.join, self.set_discovered = self.joiner.join, self.joiner.set_discovered
        self.seeds = self.joiner.seeds
        self.next_view, self.wait_current_view = self._views.next_view, self._views.wait_current
        self._view = EMPTY_VIEW
        self._cut_off = CutOffNotices(lambda: self.links.send_clients(Envelope(Kind.CORE, "fdn.cut_off")))
        self.requests.guard = lambda *request: self._store_guard().guard(*request)
        self._malformed = self._unknown_kinds = 0
        # when the load is next checked, and until when views wait for a first neighbour (`_lacks_first_neighbour`)
        self._load_due_at = self._views_wait_until = loop.time()
        self._has_linked_neighbour = self._is_link_report_due = self._is_newcomer = False
        self._refuses_clients = self._closed = False

    # -- life cycle

    async def check_versions(self, seeds: Sequence[str], *, is_thorough: bool) -> None:
        """Ask the seeds, before `start`, whether this version may be a member. See `VersionProbe.check`."""
        from fdn.runtime.membership.version_probe import VersionProbe  # imported late: only a restart needs it

        await VersionProbe(self._greeter, self._make_link).check(seeds, is_thorough=is_thorough)

    def start(self, identity: Identity, offers: bytes) -> None:
        """Create and start the cores. Call it once all endpoints are bound.

        Args:
            identity: This node's identity, with its endpoints.
            offers: The encoded services and subscriptions of this node.
        """
        self._identity = identity
        self._greeter.set_identity(identity)
        pace = {"local": swim.SwimSettings.local, "lan": swim.SwimSettings.lan, "wan": swim.SwimSettings.wan}
        swim_settings = pace[self._settings.pace]()
        self._ack_timeout_s = swim_settings.ack_timeout_s
        me = claim_of(identity)
        node, pump = NodeId(identity.node), self._pump
        self.own.start(pump.on_other_timer, self.load.may_defer_beats, self.saves_work, self.is_join_storm)
        pump.on_wake = self._on_wake
        self._swim = self.load.swim = swim.Swim(
            me, swim_settings, self._rng, self._is_overloaded, self.links.is_host_silent, self._is_busy
        )
        sync = records.RecordsSettings.local() if self._settings.pace == "local" else records.RecordsSettings()
        self._records = records.Records(node, identity.generation, sync, self._rng, self.saves_work)
        self._driven |= {
            SWIM: pump.drive(self._swim, self._membership.on_swim, on_late=self._on_late),
            RECORDS: pump.drive(self._records, self._membership.on_records, self._set_records_slack),
        }
        self.joiner.start(self._rng, identity.endpoints)
        self.routes.start(node, self._settings.relay, self._rng, self.load.is_cluster_slow)
        self._broadcaster = Broadcaster(
            node, identity.generation, pump, self.send_core, self._on_broadcast, self._membership.repair
        )
        # without chunks, which need further turns of the loop: after a batch, a seed is short of processor time
        send_whole = functools.partial(self.send_core, is_whole=True)
        self._admission = BatchAdmission(self._claims, self._records, send_whole, self._membership.broadcast_on_tree)
        self.overlays = OverlayDriver(
            me=me, settings=self._settings, links=self.links, pump=pump, rng=self._rng, owner=self
        )
        self._membership.start(self._swim, self._records, self._broadcaster, self._admission, self.overlays)
        self.advisor = AdvisorDriver(
            self.overlays, pump, self._settings.overlay, self._swim.least_rtt_s, self.fact, self.load.is_cluster_slow
        )
        self.own.offer(offers, draining=False)
        self._on_wake()

    async def wait_settled(self, timeout_s: float) -> None:
        """Wait for the members' records, up to `timeout_s`. In a huge cluster, also wait for the first neighbour."""
        await self.joiner.wait_settled(timeout_s)
        if self._lacks_first_neighbour():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.next_view(), self._views_wait_until - self._loop.time())

    def offer(self, offers: bytes, draining: bool) -> None:
        """Publish this node's encoded services and subscriptions, and whether it is draining."""
        self.own.offer(offers, draining)

    def set_raft_status(self, raft_status: Standing, *, gossips: bool = True) -> None:
        """Publish this node's role in consensus in its handshakes, and, if `gossips`, in its record."""
        self._greeter.set_raft_status(raft_status)
        if gossips:
            self.own.set_raft_status(raft_status)

    def publish_part(self, name: str, data: bytes) -> None:
        """Gossip a part's bytes in this node's record."""
        self.own.set_part(name, data)

    def is_responsive(self) -> bool:
        """Whether the user's loop is not wedged, which means blocked for `data.stall_max_s`."""
        return self.own.is_responsive

    @property
    def stalls(self) -> list[LoopStall]:
        """The latest stalls of the user's loop, oldest first."""
        return list(self.own.watch.stalls)

    def notify_clients_of_drain(self, only: Collection[str] | None = None) -> None:
        """Notify all clients, or the clients `only`, that this node will stop. Wire specification: section 5."""
        self.links.send_clients(_DRAINING, only)

    def notify_clients_of_stop(self) -> None:
        """Send away the clients with `handover`, and refuse further ones. Wire specification: section 6.4."""
        self._refuses_clients = True
        self.links.send_clients(_STOPPING, feature=HANDOVER)

    def _notify_clients_of_wedge(self) -> None:
        if not self.own.is_responsive:
            self.links.send_clients(Envelope(Kind.CORE, "fdn.wedged"), feature=HANDOVER)

    def leave(self, reason: str) -> None:
        """Announce to the cluster that this node leaves.

        Call `close` with a goodbye afterwards, to flush the sockets.
        """
        # a duplicate process must not announce that the real member leaves
        if self._swim is not None and self.duplicates.conflict is None:
            self._feed(SWIM, swim.LeaveCluster(reason))
            self._membership.broadcast_claim(self._swim.me)

    async def close(self, goodbye: str) -> None:
        """Stop everything and release the sockets. Idempotent."""
        self._closed = True
        self.own.close()
        self._views.close()
        self._reports.flush()
        self._pump.close()
        self.joiner.close()
        await self.requests.close()
        self.bulk.close()
        self.duplicates.close()
        self.links.close(goodbye)
        await self.dial_back.close()
        await self._transport.close()

    # -- queries and requests

    def view(self) -> View:
        """Build a fresh view of the cluster. It has current round trips, whose changes alone publish no view."""
        return self._make_view()

    def round_trips(self) -> tuple[dict[str, float], float]:
        """Return the smoothed round trip to each probed member by name, and the probe timeout, in seconds."""
        assert self._swim is not None
        alive = (it for it in self._view.members.values() if it.status == "alive")
        measured = ((it.name, self._swim.rtt_s(NodeId(it.node))) for it in alive)
        return {name: rtt_s for name, rtt_s in measured if rtt_s is not None}, self._ack_timeout_s

    def round_trip_s(self, nodes: Iterable[str]) -> float:
        """Return the longest round trip to these members; 0 if none is known. Any thread may call it.

        TCP knows a round trip from its first packet on. Only the probes see beyond a proxy.
        """
        if (detector := self._swim) is None:
            return 0.0
        measured = (max(self.links.round_trip_s(node), detector.steady_rtt_s(NodeId(node))) for node in nodes)
        return min(max(measured, default=0.0), ROUND_TRIP_S_MAX)

    def is_undiallable(self, node: str) -> bool:
        """Whether a member is suspected, and has never accepted a dial. It is not worth a wait, as behind NAT."""
        claim = self._claims.get(NodeId(node))
        return claim is not None and claim.status is swim.Status.SUSPECT and self.links.was_never_reached(node)

    def stretched(self, wait_s: float, nodes: Iterable[str]) -> float:
        """Return the time to wait for replies of these members: `wait_s`, or more if they are far away."""
        return max(wait_s, REPLY_ROUND_TRIPS * self.round_trip_s(nodes))

    @property
    def last_view(self) -> View:
        """The newest view that was made. Any thread may read it."""
        return self._view

    @property
    def node(self) -> str:
        """Our node id."""
        return self._identity.node

    def record_version(self, node: str) -> tuple[int, int] | None:
        """Return the version of our replica of a node's record, or None if no record has arrived."""
        record = None if self._records is None else self._records.get(NodeId(node))
        return None if record is None else record.version

    async def send_request(self, node: str, request: str, payload: Any, timeout_s: float) -> Any:
        """Send a system request to a member's control plane, or to this one, and return the reply.

        Raises:
            As `ControlRequests.request`.
        """
        if node == self._identity.node:
            return await self.requests.handle_locally(request, payload)
        return await self.requests.request(node, request, payload, timeout_s)

    async def ping(self, node: str, channel: Channel, timeout_s: float) -> None:
        """Return when a member's control plane has replied on `coordination` or `gossip`.

        Raises:
            As `ControlRequests.request`.
        """
        if node != self._identity.node:
            await self.requests.request(node, "fdn.node.ping", None, timeout_s, channel)

    def blocking_code(self) -> str:
        """Describe the code that is blocking the user's loop, for logs and operators."""
        return self._data_side.blocking_code()

    def watch_stalls(self, on_stall: Callable[[], None]) -> None:
        """Call `on_stall` on this plane's loop whenever the user's loop stalls. Either loop may call this method."""
        self.own.on_stall.append(on_stall)

    def blocking_work(self) -> tuple[str, bool]:
        """Return a name for the work that has wedged the user's loop, and whether that work has no waiting caller.

        The name is empty while the loop is not wedged.
        """
        return ("", False) if self.own.is_responsive else self._data_side.blocking_work()

    def gone_s(self) -> dict[str, float]:
        """Return the seconds since each remembered member died or left, by node id."""
        assert self._swim is not None
        claims = self._swim.members(self._loop.time())
        return {node: claim.age_s for node, claim in claims.items() if not is_live(claim)}

    def status_evidence(self, node: str) -> list[tuple[float, swim.ClaimHistoryEntry]]:
        """Return the evidence behind another member's status, oldest first, each statement with its age in seconds."""
        assert self._swim is not None
        now = self._loop.time()
        return [(now - statement.at, statement) for statement in self._swim.claim_history(NodeId(node))]

    def stats(self) -> "ControlPlaneStats":
        from fdn.runtime.stats import ControlPlaneStats

        assert self._swim is not None
        assert self._records is not None
        assert self.overlays is not None
        assert self._broadcaster is not None
        return ControlPlaneStats(
            swim=self._swim.stats(),
            records=self._records.stats(),
            bulk=self.bulk.stats(),
            relay=None if self.routes.core is None else self.routes.core.stats(),
            topology=self.overlays.stats(),
            broadcasts=self._broadcaster.stats(),
            sessions=self.links.session_stats(),
            listeners=self.links.listener_stats(),
            links=self.links.link_stats(),
            unsent=self.links.unsent,
            malformed=self._malformed,
            unknown_kinds=self._unknown_kinds,
            data_lag_s=self.own.lag_s,
            data_lag_worst_s=self.own.watch.worst_lag_s,
        )

    def check_hello(self, hello: Hello) -> Refused | None:
        """Return why an otherwise valid HELLO is refused, or None.

        This node may be not ready or leaving, or a live member may already have the peer's id or name.
        """
        if self._swim is None or self._closed:
            return Refused(RefusedCode.LEAVING, f"node {self._identity.name!r} is not ready", retry=True)
        if self._swim.me.status is swim.Status.LEFT or (
            self._refuses_clients and hello.role is Role.CLIENT and HANDOVER in hello.features
        ):
            return Refused(RefusedCode.LEAVING, f"node {self._identity.name!r} is leaving", retry=True)
        them = hello.identity
        if refused := self.duplicates.refusal_for(hello, self._claims.get(NodeId(them.node))):
            # The member may have moved: a probe of its former address settles that soon.
            self._feed(
                SWIM, swim.LinkEvidence(NodeId(them.node), swim.EvidenceKind.CLOSED, "its id dials from elsewhere")
            )
            return refused
        claims = (self._swim.me, *self._claims.values(), *self._swim.waiting.values())
        return name_refusal(hello, claims, self._probe_name_holder)

    def _probe_name_holder(self, node: NodeId) -> bool:
        """Probe a member whose name another node wants. Return whether an earlier probe is still unanswered."""
        assert self._swim is not None
        is_silent = self._swim.is_probing(node)
        if node in self._claims and not is_silent:
            self._feed(SWIM, swim.LinkEvidence(node, swim.EvidenceKind.CLOSED, "another node wants its name"))
        return is_silent

    def on_incarnation(self, incarnation: Incarnation) -> None:
        """Use this node's raised incarnation in further handshakes."""
        self._identity = msgspec.structs.replace(self._identity, incarnation=incarnation)
        self._greeter.set_identity(self._identity)

    def on_beat(self) -> None:
        """Record that the user's loop has replied to a heartbeat."""
        self.own.on_beat()

    def decide(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        """Have a majority agree on a value; see `TopologyDecider`."""
        self.decider(key, value, timeout_s, done)

    def pin(self, nodes: Collection[str]) -> None:
        """Keep direct links to these members, such as the voters, in any overlay. See `OverlayDriver.pin`."""
        assert self.overlays is not None
        self.overlays.pin(nodes)

    # -- events from the links; see `LinksOwner`

    def on_handshake(self, identity: Identity, inbound: bool, is_newcomer: bool = False) -> None:
        if inbound:
            self.requests.on_dialled_by(identity.node)
            self.joiner.on_dialled_by(identity.node)
        if identity.endpoints and not lives_elsewhere(identity, self._claims.get(NodeId(identity.node))):
            if self._swim is not None and self._records is not None and self.joiner.is_newcomer:
                self._swim.is_joining = True
                self._driven[RECORDS].waits_until = math.inf  # anti-entropy rounds would dial other joiners
                is_new = (
                    identity.node not in self._claims and identity.node != self._identity.node
                )  # the seed list may name this node itself
                if is_new and (record := self._records.published()) is not None:
                    self.send_core(NodeId(identity.node), RECORDS, records.encode(record), identity.endpoints)
            self._feed(SWIM, swim.PeerMet(claim_of(identity), is_newcomer))

    def on_id_taken(self, refused: Refused) -> None:
        # A refusal without `retry` comes from the duplicate process itself. An established member does not yield to it.
        if refused.retry or self.joiner.is_newcomer:
            self.duplicates.check(refused.endpoint)

    def on_evidence(self, node: str, event: ConnectionEvent) -> None:
        claim = self._claims.get(NodeId(node))
        if claim is None or event.endpoint not in claim.endpoints.values():
            return  # the evidence concerns a former address of the member
        self._feed(SWIM, swim.LinkEvidence(NodeId(node), _EVIDENCE[event.kind], event.detail))

    def on_link_lost(self, node: str, why: str) -> None:
        self.requests.on_link_lost(node)
        for layer in self.layers:
            layer.on_lost(node, why)

    def on_seed(self, endpoint: str, outcome: Identity | Refused | ConnectionEvent) -> None:
        self.joiner.on_seed(endpoint, outcome)

    def on_link_up(self, node: str, channel: Channel) -> None:
        self.dial_back.on_link_up()
        if self.overlays is not None and self.links.keeps(node, channel) and self.links.are_open(node):
            self.overlays.on_link(node, is_up=True)
        if channel is Channel.GOSSIP and is_live(self._claims.get(NodeId(node))):
            self._membership.on_reachable(NodeId(node))

    def on_link_down(self, node: str, channel: Channel, why: str) -> None:
        if self.overlays is not None:
            self.overlays.on_link(node, is_up=False, why=f"{channel}: {why}")
        self.routes.on_links(self.links)

    def on_envelope(self, session: Session, envelope: Envelope) -> None:
        if envelope.kind == Kind.CORE and not session.is_client:
            self._on_core(NodeId(session.peer), envelope)
        elif not self.requests.on_envelope(session, envelope):
            self._unknown_kinds += 1

    def on_returned(self, node: str, envelope: Envelope) -> None:
        if envelope.kind == Kind.CORE:
            self._on_core(NodeId(node), envelope)
        else:
            self.requests.on_reply(node, envelope)

    def on_links_changed(self) -> None:
        had_linked_neighbour = self._has_linked_neighbour
        self._has_linked_neighbour = any(map(self.links.leads_to, self._membership.neighbours or ()))
        # while a neighbour is linked, the other links do not affect the view
        if not (had_linked_neighbour and self._has_linked_neighbour):
            self._membership.changed = None
            self._views.request()
        self._report_links_soon()

    def _report_links_soon(self) -> None:
        """Report the state of the links to the relay core. With very many links, batch the reports.

        A seed's links change by the thousand, and each report iterates over all of them.
        """

        def report() -> None:
            self._is_link_report_due = False
            self.routes.on_links(self.links)

        if self.links.count < HUGE_MEMBERS:
            self.routes.on_links(self.links)
        elif not self._is_link_report_due:
            self._is_link_report_due = True
            self._loop.call_later(_LINK_REPORT_DELAY_S, report)

    # -- incoming messages, and the steps of the pump

    def _on_core(self, sender: NodeId, envelope: Envelope) -> None:
        try:
            # a node never sends to itself over the network, and would trust such a message
            if sender == self._identity.node:
                raise RemoteProtocolError("the peer claims to be this node")
            if envelope.to == BULK:
                self._on_bulk_message(sender, envelope.body)
            else:
                self._dispatch(sender, envelope.to, envelope.body)
        except RemoteProtocolError as error:
            self._on_malformed(sender, error)

    def _on_malformed(self, peer: str, error: RemoteProtocolError) -> None:
        # Log only when the count is a power of two, so that a hostile peer cannot fill the disk.
        self._malformed += 1
        if self._malformed & (self._malformed - 1) == 0:
            _log.warning("message from %s dropped: %s", peer, error, extra={"peer": peer})

    def _on_bulk_message(self, sender: NodeId, body: msgspec.Raw) -> None:
        if not is_live(self._claims.get(sender)):  # no later membership event would free the chunks of such a sender
            raise RemoteProtocolError(f"bulk from {sender}, which is not a living member")
        self.bulk.on_message(sender, body)

    def _gossip_endpoint(self, node: str) -> str:
        return self._endpoints_of(node).get(Channel.GOSSIP.value, "")

    def _endpoints_of(self, node: str) -> Mapping[str, str]:
        """Return the endpoints of this node or of a live member, and none for any other node."""
        if node == self._identity.node:
            return self._identity.endpoints
        claim = self._claims.get(NodeId(node))
        return claim.endpoints if claim is not None and is_live(claim) else {}

    def _on_bulk(self, sender: str, protocol: str, body: bytearray) -> None:
        """Dispatch a message that was reassembled from chunks."""
        self._dispatch(NodeId(sender), protocol, body)

    def _dispatch(self, sender: NodeId, protocol: str, body: msgspec.Raw | bytearray) -> None:
        """Pass a member's message to the core or the layer that implements its protocol."""
        if protocol == SWIM:
            message = swim.decode(body)
            self._feed(SWIM, swim.Received(sender, message))
            if isinstance(message, PushPull):
                self.joiner.on_member_list(sender, [claim.subject for claim in message.claims])
                self._pump.run(lambda: None)  # runs `_on_settled`, which ends the joining state
        elif protocol == RECORDS:
            self._on_records_message(sender, records.decode(body))
        elif protocol == RELAY and self.routes.core is not None and is_live(self._claims.get(sender)):
            self.routes.feed(relay.RelayReceived(sender, relay.decode(body)))
        elif protocol == OVERLAY and self.overlays is not None:
            self.overlays.on_message(sender, switching.decode(body))
        elif protocol == BROADCAST and self._broadcaster is not None:
            self._broadcaster.on_message(sender, body)
        elif protocol == DIAL_BACK and not self._closed:
            self.dial_back.on_message(sender, body)
        elif not self._pass_to_layers(sender, protocol, body):
            self._unknown_kinds += 1

    def _on_records_message(self, sender: NodeId, message: RecordsMessage) -> None:
        """Feed an anti-entropy message to its core, unless the sender is a joiner that waits for admission."""
        if self._swim is None or self._admission is None or sender not in self._swim.waiting:
            self._feed(RECORDS, records.RecordReceived(sender, message, passes_on=True))
        else:
            self._admission.hold(sender, message, self._swim.waiting)

    def _end_joining(self) -> None:
        """Resume anti-entropy and the overlay, once this node has a member list or has stopped joining."""
        if self._swim is not None and self.overlays is not None and not self.joiner.is_newcomer:
            self._swim.is_joining = False
            # End the unlimited wait that `on_handshake` has imposed on anti-entropy's timers.
            self._driven[RECORDS].waits_until = self._loop.time()
            self.overlays.on_joined()

    def _pass_to_layers(self, sender: NodeId, protocol: str, body: msgspec.Raw | bytearray) -> bool:
        for layer in self.layers:  # noqa: SIM110  # a generator would cost every Raft message more
            if layer.on_message(sender, protocol, body):
                return True
        return False

    def _on_settled(self) -> None:
        """Update the joining state, and publish a view if one is due. The pump calls this when it has no input left."""
        if self.joiner.is_newcomer != self._is_newcomer:
            self._is_newcomer = not self._is_newcomer
            self._greeter.set_feature(NEWCOMER_FEATURE, self._is_newcomer)
            # Only in a huge cluster do views wait for the first neighbour.
            self._views_wait_until = self._loop.time() + _FIRST_NEIGHBOUR_S * self.is_huge()
        if self._swim is not None and self._swim.is_joining:
            self._end_joining()
        if self._membership.has_updates and self.advisor is not None:
            self._membership.has_updates = False
            if self.is_huge():
                self.links.use_return_paths()
            if not self.load.is_huge_and_starved():
                self._reports.flush()
            self.advisor.on_update()
        # a seed sends the member list of a huge batch in several parts, and each would cost a view
        has_preview = self._is_newcomer and self.is_huge()
        if not (has_preview or self._lacks_first_neighbour()):
            self._views.publish_if_due(len(self._claims))
        self.joiner.check_settled()

    def _lacks_first_neighbour(self) -> bool:
        """Whether a view would show a huge cluster as unreachable, so that the next one would change every member."""
        is_early = not self._has_linked_neighbour and self._loop.time() < self._views_wait_until
        return is_early and self.overlays is not None and self.overlays.shape is switching.Shape.HYPARVIEW

    def _store_guard(self) -> "StoreGuard":
        from fdn.runtime.control.store_guard import StoreGuard  # imported late: it needs a cluster with consensus

        return StoreGuard(self._greeter, self.requests, self.links.send_clients)

    def _publish_view(self) -> None:
        self._reports.flush()
        if self.overlays is not None:
            self.overlays.grow(self._decoded.adapts)
        view = self._make_view()
        self._cut_off.on_view(view)
        if self._greeter.store != self._greeter.cluster_id:
            self._store_guard().on_view(view)
        self._data_side.view_changed(view)
        for layer in self.layers:
            layer.on_view(view)

    def _on_wake(self) -> None:
        """Do the periodic work that has no timer of its own: heartbeats, `on_tick` and the check of the load."""
        self.own.on_wake()
        if (now := self._loop.time()) >= self._load_due_at:
            self._load_due_at = now + self._ack_timeout_s
            for callback in self.on_tick:
                callback()
            if self.load.check():
                self._feed(SWIM, swim.CpuStarved())

    def _on_late(self, lag_s: float) -> float:
        """Tell SWIM that this loop ran late. Return how long its ticks wait, so that pending replies are read first."""
        # The members of a huge cluster that share a machine may starve it without an overload; see `is_busy`.
        if lag_s > _STARVED_LAG_S and self.is_huge() and self._is_busy():
            self._driven[SWIM].feed_now(swim.CpuStarved())
        # before any queued input, because SWIM restarts its probes on it
        self._driven[SWIM].feed_now(swim.RanLate(lag_s))
        return min(lag_s, _READ_S_MAX)

    def _set_records_slack(self) -> None:
        """Let anti-entropy share wake-ups with other timers in a large cluster, unless it has a batch to forward."""
        is_urgent = self._records is None or self._records.has_batch or len(self._claims) < LARGE_MEMBERS
        if driven := self._driven.get(RECORDS):
            driven.slack_s = 0.0 if is_urgent else _RECORDS_SLACK_S

    def _send_envelope(self, node: str, envelope: Envelope, channel: Channel) -> bool:
        claim = self._claims.get(NodeId(node))
        endpoint = ""
        # a full mesh always has a kept link, so nothing is dialled
        if claim is not None and self._membership.neighbours is not None:
            endpoint = claim.endpoints.get(channel.value, "")
        return self.links.send(node, channel, envelope, endpoint)

    def _on_broadcast(self, root: NodeId, protocol: str, body: msgspec.Raw) -> None:
        try:
            if protocol == SWIM:
                self._feed(SWIM, swim.ClaimsBroadcast(swim.decode(body).claims))
            elif protocol == RECORDS:
                self._feed(RECORDS, records.RecordReceived(root, records.decode(body)))
            elif not self._pass_to_layers(root, protocol, body):
                self._unknown_kinds += 1
        except RemoteProtocolError as error:
            self._on_malformed(root, error)

    def name_of(self, node: str) -> str:
        """Return a member's name, or the id itself if the node is unknown."""
        if node == self._identity.node:
            return self._identity.name
        return self._claims[NodeId(node)].name if node in self._claims else node

    # -- records, views and facts

    def _on_route_changed(self, fact: facts.RouteChanged) -> None:
        self._membership.note_changed(NodeId(fact.node))
        self.fact(fact)

    def _publish_record(self, record: NodeRecord) -> None:
        if self._records is not None:
            self._feed(RECORDS, records.PublishRecord(payload := _encode(record)))
            if payload != self._published:
                self._published = payload
                self._views.request()

    def _make_view(self) -> View:
        assert self._swim is not None
        changed = self._membership.changed
        self._membership.changed = dict.fromkeys(sorted(self._membership.neighbours or ()))  # their round trips vary
        self._view = make_view(
            self._swim.me,
            self._claims.values(),
            records=self._decoded,
            rtt_s=self._swim.rtt_s,
            is_linked=self.links.leads_to,
            neighbours=self._membership.neighbours,
            broadcast_peers=frozenset() if self.overlays is None else self.overlays.broadcast_peers,
            routes={} if self.routes.core is None else self.routes.core.routes(),
            former=self._view,
            # Before the overlay exists, `EMPTY_VIEW` supplies the default of the same attribute.
            direct_max=(self.overlays or EMPTY_VIEW).direct_max,
            changed=None if changed is None else filter(None, map(self._claims.get, changed)),
        )
        return self._view
