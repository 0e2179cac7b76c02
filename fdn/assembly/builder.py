"""The composition root of a node: builds the kernel's components and wires them together.

The kernel is what every node has: two planes, messaging, the registry, and the host of the parts in `fdn.parts`. The
*control plane* runs membership and system requests on its own thread, where user code cannot delay it. The *data plane*
carries calls, casts and events on the user's event loop. `fdn.verbs` adds the methods that users call, and `fdn.node`
adds the life cycle. `fdn.assembly.planes` creates the two planes.

Invariants:

- A plane's components are used only on that plane's loop, because sockets are not thread-safe. Code on the user's loop
  reaches the control plane through `_host`, and `LoopSide` carries the notifications back.
- A component that needs closing is added to `_closers` when it is built. The node closes them in reverse order, also
  after a failed start.
- Large components are imported where they are built, so that a program which starts no node does not load them.
- The gateways for clients, acknowledged delivery and the resilient caller are `Lazy`: their first use or first message
  builds them. Code that only notifies, drains or closes such a component reads `built`, and builds nothing.
"""

import asyncio
import contextlib
import contextvars
import functools
import logging
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from threading import get_ident
from typing import TYPE_CHECKING, Any, cast

import msgspec

from fdn import __version__
from fdn.assembly.instrumentation import HAS_TRACES, otel_observer, span_ring
from fdn.assembly.lazy import Closer, Lazy
from fdn.assembly.lazy_routes import LazyRoutes
from fdn.assembly.planes import PlaneFactory, TransportFactory, connect_planes
from fdn.blobs.blob_store import NodeBlobStore
from fdn.blobs.held_blobs import blob_requests
from fdn.calls.arrivals import Arrivals
from fdn.calls.caller import Caller
from fdn.calls.frame_router import FrameRouter, by_channel
from fdn.calls.retry import Retry
from fdn.calls.send_barrier import SendBarrier
from fdn.calls.stream_calls import StreamCaller
from fdn.errors import Error
from fdn.events.delivery.wire_format import SEQUENCE_BITS
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.interceptors import Interceptor, sees_messages
from fdn.messages.message_metrics import Recorder
from fdn.messages.observers import Observer, combined
from fdn.messages.payloads import PLAIN, decoder_for
from fdn.messages.spans import SpanRing
from fdn.parts import PARTS
from fdn.registry.index import Change
from fdn.registry.routing_table import RegistryDirectory
from fdn.registry.service import Registry
from fdn.registry.system.change_recorder import ChangeRecorder
from fdn.registry.system.topology import topology_handlers
from fdn.runner.function_runner import Runner
from fdn.runtime.clocks.cluster_clock import ClusterClock
from fdn.runtime.control.data_side import LoopSide
from fdn.runtime.data.flow_credit import ALLOWANCES
from fdn.runtime.data.send_options import NO_OPTIONS
from fdn.runtime.data.shared_memory import NodeSharedMemory
from fdn.runtime.diagnostics.facts import FactStream
from fdn.runtime.diagnostics.journal import Journal
from fdn.runtime.loops.fork import ForkGuard
from fdn.runtime.loops.loop_call import run_there
from fdn.runtime.loops.plane_thread import InlinePlane, PlaneHost, PlaneThread
from fdn.runtime.membership.identity import NodeIdentity
from fdn.runtime.membership.view import EMPTY_VIEW, NodeState, View
from fdn.runtime.parts.part_host import PartHost
from fdn.scopes.background import settle
from fdn.scopes.context import get_scope
from fdn.settings import Settings
from fdn.settings.journal import JournalSettings
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Kind
from fdn.transports.wire.handshake import Identity
from fdn.values.imported_modules import imported
from fdn.values.process_hooks import ProcessHooks

if TYPE_CHECKING:
    from fdn.assembly.access_control import AccessControl
    from fdn.assembly.client_gateways import ClientGateways
    from fdn.assembly.kernel import KernelNode
    from fdn.events.delivery.acked_delivery import AckedDelivery
    from fdn.messages.record_acks import Receivers
    from fdn.registry.resilience.resilient_caller import ResilientCaller
    from fdn.warnings.problems import Problem

__all__ = ("Assembly",)

_log = logging.getLogger(__name__)


class Assembly:
    """The base class of `fdn.Node` that holds the kernel. Nothing runs until `_assemble` has built it.

    Args:
        interceptors: Middleware around every send and every handler, outermost first.
        observer: Sees every message begin and end.
        inline: Whether the control plane runs on the user's loop instead of its own thread.
        make_transport: Creates each plane's transport. None uses ZeroMQ.
        rng: The source of all randomness, except for identities.
        wall: The machine's clock, in seconds since 1970.
        injected: The values that handlers receive through their parameters' annotations, by type.
    """

    # Every message reads these attributes. Slots are faster than an instance dict with more than 30 entries.
    __slots__ = ("__dict__", "__weakref__", "_call", "_cast", "_publish", "_thread")
    _loop: asyncio.AbstractEventLoop  # the user's loop, on which the node starts

    def __init__(
        self,
        settings: Settings,
        interceptors: tuple[Interceptor, ...],
        *,
        observer: Observer | None = None,
        inline: bool,
        make_transport: TransportFactory | None,
        rng: random.Random,
        wall: Callable[[], float],
        injected: Mapping[type, object],
    ) -> None:
        from fdn.registry.announcer import RecordAnnouncer

        self.settings = settings
        self._runner = Runner(interceptors)
        self._interceptors = tuple(filter(sees_messages, interceptors))
        self._observer = observer
        self._otel: Observer | None = None
        self._has_seen_otel = False
        self._attach_opentelemetry()
        self._inline = inline
        self._make_transport = make_transport
        self._access: AccessControl | None = None
        self._rng = rng
        self._clock = ClusterClock(wall)
        self._wall = self._clock.now
        self._injected = injected
        # With several lanes, even a message without options needs an options object, so that it gets a lane.
        self._no_options = NO_OPTIONS if settings.data.parallelism > 1 else None
        self._guard = ForkGuard("this node")
        # `fdn.node` moves this through "starting", "running", "stopping" and "stopped".
        self._state = "new"
        # The addresses on which the node listens, which may differ from the advertised `_endpoints`.
        self._bound: tuple[str, ...] = ()
        # the id of the user's loop's thread; comparing it is cheaper than asking asyncio for the running loop
        self._thread = 0
        self._journal = Journal(settings.parts.get("journal", JournalSettings()).entries_per_kind, self._wall)
        self._changes = ChangeRecorder(self._journal, lambda: self._loop.time())
        self._facts = FactStream(settings.facts.queue_max, self._changes.on_fact)
        self._view = EMPTY_VIEW
        self._directory = RegistryDirectory()
        self._registry: Registry | None = None  # None before the start
        self._identity: NodeIdentity | None = None
        # The node's endpoints by channel name; empty before the start.
        self._endpoints: dict[str, str] = {}
        self._has_joined = asyncio.Event()
        self._draining = False
        self._hands_over = False  # whether this node drains, and its clients can move to another member
        self._has_default_folder = False  # whether fdn has chosen the `data_dir`, and no setting states it
        self._drain_barrier: Callable[[], Awaitable[None]] | None = None  # waits for the nodes that stop with this one
        self._has_drained_for_stop = False
        self._import_s = 0.0  # the time that the command line took to import the node and its apps
        self._stopping: asyncio.Task[None] | None = None
        self._announcer = RecordAnnouncer(
            compose=lambda: self._own_services.compose(self._dispatcher.offers().services),
            compose_one=lambda service: self._own_services.compose_one(service),
            interests=lambda: self._events.interests(),
            of_clients=self._offers_of_clients,
            moving=self._moving_offers,
            send=self._send_offers,
            apply_here=lambda *change: self._on_instances(self._directory.put_unpublished(self.id, *change)),
        )
        self._parts = PartHost(PARTS)
        self._process_hooks = ProcessHooks()
        self._closers: list[Closer] = []  # in the order in which the components were opened

    @property
    def id(self) -> str:
        """The unique node id: the name and 64 random bits."""
        return "" if self._identity is None else self._identity.node

    @property
    def name(self) -> str:
        """The human-readable node name."""
        return self.settings.name if self._identity is None else self._identity.name

    # -- the planes

    async def _assemble(self, node_identity: NodeIdentity, stop_soon: Callable[[], None]) -> None:
        """Build the kernel's components, from the lowest layer upwards.

        Args:
            stop_soon: Called on the control plane's loop when `fdn leave` requests a stop.
        """
        from fdn.messages.record_acks import FLUSHED, KNOWS, RecordAcks
        from fdn.registry.system.diagnostics import diagnostics
        from fdn.registry.system.introspection import introspection_handlers
        from fdn.runtime.control.control_plane import ControlPlane

        settings = self.settings
        contextvars.Context().run(self._attach_opentelemetry)  # the node's tasks must not adopt the current span
        # The pair is the incarnation: the generation of this boot, and a counter within it.
        identity = Identity(node_identity.node, node_identity.name, (node_identity.generation, 0))
        planes = PlaneFactory(settings, identity, self._access, self._make_transport, self._rng)
        # `_host` reaches the control plane's loop: `run` takes a coroutine, `call` a plain function, and `post` does
        # not wait.
        self._host: PlaneHost = (
            InlinePlane(self._loop) if self._inline else PlaneThread(f"fdn-control-{node_identity.name}")
        )
        self._closers.append(self._close_host)
        data_side = LoopSide(
            self._loop,
            get_ident(),
            self._on_view,
            self._facts.publish,
            self._on_beat,
            lambda: self._data.links.has_periodic_work(),
        )

        self._loop_lag = data_side.lag
        metrics = settings.section("metrics")
        self._recorder = Recorder(
            # The limit on recorded targets is 0 while message metrics are off.
            self._loop,
            metrics.targets_max if metrics.messages else 0,
            self._span_ring(),
        )
        self._recorder.otel = self._otel
        created: list[ControlPlane] = []  # lets a start that is cancelled during the construction still close the plane

        def make_control() -> ControlPlane:
            control = planes.control_plane(self._host.loop, data_side)
            created.append(control)
            return control

        async def close_control() -> None:
            for control in created:
                await control.close("leaving")

        self._closers.append(lambda: self._host.run(close_control()))
        self._control = await self._host.call(make_control)
        self._control.requests.hooks = self._changes.request_hooks()
        self._record_acks = RecordAcks(self._control, self._host.loop, self._wait_for_user_loop, self._flush_to)
        self._control.requests.handlers = introspection_handlers(
            self._control, settings, __version__, lambda: self._endpoints, stop_soon, self._clock.describe
        ) | {
            KNOWS: self._record_acks.on_request,
            FLUSHED: self._record_acks.on_flush_request,
            **topology_handlers(self._control),
        }
        self._control.requests.handlers |= diagnostics(
            self._control, self._loop, lambda: self._endpoints, lambda: self._data.stats(), self._work_stats, self._ping
        )
        self._shared_memory = NodeSharedMemory(node_identity.node, settings.shared, self._loop)
        self._closers.append(self._shared_memory.close)
        self._data_greeter = planes.data_greeter(self._shared_memory)
        self._data = planes.data_plane(self._loop, self._data_greeter, self._shared_memory, self._facts.publish)
        self._closers.append(self._data.close)
        connect_planes(self._control, self._host, self._data, self._loop)
        self._clients = Lazy(self._build_client_gateways, self._closers)
        self._acked = Lazy(self._build_acked_delivery, self._closers)
        self._resilient = Lazy(self._build_resilient_caller, self._closers)
        self._build_calls(node_identity)
        self._build_blobs(node_identity)
        self._build_events(node_identity)
        routes = LazyRoutes(self._clients, self._acked)
        routes.route_acked_delivery(self._data, self._dispatcher, self._events)
        routes.route_clients(self._data, self._dispatcher, self._events)
        self._build_registry(node_identity)
        self._attach_parts(node_identity)
        if self._access is not None:
            from fdn.assembly.access_checks import install_access_checks

            on_rules_changed = install_access_checks(self._access, self._kernel, self._clients.get(), self._acked.get())
            attach = functools.partial(
                self._access.attach, self._control, self._consensus, self._host.loop, on_rules_changed
            )
            detach = await self._host.call(attach)
            self._closers.append(lambda: self._host.call(detach))

    def _attach_opentelemetry(self) -> None:
        """Add the OpenTelemetry observer once, if the program has imported the SDK."""
        if self._has_seen_otel or not imported("opentelemetry.sdk.trace"):
            return
        self._has_seen_otel = True
        self._otel = otel_observer(self.settings)
        self._observer = combined([it for it in (self._otel, self._observer) if it is not None])

    def _span_ring(self) -> SpanRing:
        """Create the ring buffer of recent spans, which loads the traces part when it needs it."""
        if not HAS_TRACES:
            return SpanRing()
        load_traces = functools.partial(self._host.post, self._parts.begin_loading, "traces")
        ring = span_ring(self.settings, load_traces, is_inline=self._inline)
        self._closers.append(ring.close)
        return ring

    def _load_credentials(self) -> str:
        """Load the credentials in `key_file`, if it is set, and return the node's name.

        With credentials, the key determines the name.

        Raises:
            ConfigError: The credentials cannot be used, or belong to another node.
        """
        if not self.settings.key_file:
            return self.settings.name
        from fdn.assembly.access_control import AccessControl

        self._access = AccessControl(self.settings, self._loop, self._facts.publish, self._wall, self._changes.on_keys)
        self._closers.append(self._access.close)
        return self._access.keyring.name

    # -- messaging

    def _build_calls(self, node_identity: NodeIdentity) -> None:
        """Build the components for calls and casts: the dispatcher and the callers."""
        from fdn.registry.balancing.load_balancer import LoadBalancer

        settings = self.settings
        self._data.links.may_note = node_identity.may_note
        self._data.links.may_write = node_identity.may_write
        self._dispatcher = Dispatcher(
            node_identity.name,
            node_identity.node,
            settings.calls.timeout_s,
            settings.data.body_bytes_max,
            (settings.calls.stream_window_items, settings.calls.stream_window_bytes),
            self._loop,
            self._recorder,
            node_identity.may_note,
            self._interceptors,
            self._observer,
        )
        self._closers.append(self._dispatcher.close)
        self._caller = Caller(
            node_identity.node, self._data.links, self._directory, self._dispatcher, settings, self._loop, self._rng
        )
        self._load_balancer = LoadBalancer(
            node_identity.node, settings.services, self._directory, self._loop, self._rng, self._facts.publish
        )
        self._streams = StreamCaller(self._caller, node_identity.node, settings, self._loop)
        self._closers += (self._close_streams, self._caller.returned.close)
        self._barrier = SendBarrier(self._caller, self._data.links)
        self._arrivals = Arrivals(node_identity.node, self._barrier, self._flush_members, settings.drain_timeout_s)
        self._closers.append(self._arrivals.close)
        self._clients.add_closer(lambda clients: clients.close_probe())
        self._clients.add_closer(lambda clients: clients.close_flows())
        self._clients.add_closer(lambda clients: clients.calls.close())
        self._clients.add_closer(lambda clients: clients.services.close())
        FrameRouter(self._caller, self._streams, self._dispatcher).attach(self._data)

    def _build_blobs(self, node_identity: NodeIdentity) -> None:
        """Build the blob store, and serve its requests."""
        # A download retries by itself, and fails over between holders.
        caller, no_retry = self._caller, Retry(0)
        self._blobs = NodeBlobStore(
            node_identity.node,
            node_identity.name,
            self.settings.blobs,
            self._loop,
            self._rng,
            lambda node, to, payload, timeout_s, kind: caller.call(
                f"{to}@{node}", payload, timeout_s, decoder_for(kind), no_retry
            ),
            lambda: sorted(member.node for member in self._view.members.values() if member.reachable and not member.me),
            lambda node: node in self._view.members,
            caller.sleep,
        )
        self._closers.append(self._blobs.close)
        self._dispatcher.add(blob_requests(self._blobs.service))

    def _build_events(self, node_identity: NodeIdentity) -> None:
        """Build publish and subscribe."""
        from fdn.events.pubsub import Events

        self._events = Events(
            node_identity.node,
            node_identity.name,
            node_identity.generation,
            self._data,
            self.settings,
            self._loop,
            self._interceptors,
            functools.partial(self._announce, only_interests=True),
            self._recorder,
            self._observer,
        )
        self._closers.append(self._events.close)
        self._events.flush_members = self._arrivals.of_pattern
        self._events.balance_groups(self._load_balancer.balance_group)
        self._first_sequence = self._rng.getrandbits(SEQUENCE_BITS)
        self._acked.add_closer(lambda acked: acked.close())
        self._clients.add_closer(lambda clients: clients.events.close())
        self._clients.add_closer(lambda clients: clients.late_subscribers.close())
        self._data.handlers[Kind.EVENT] = self._events.on_event
        self._data.protocols[ALLOWANCES] = by_channel(
            self._caller.allowances.on_notice, self._events.publisher.allowances.on_notice
        )
        self._caller.allowances.publish = self._events.publisher.allowances.publish = self._facts.publish
        self._watch_holdups(node_identity)

    def _watch_holdups(self, node_identity: NodeIdentity) -> None:
        """Start reporting the slow handlers that hold up waiting messages, and the progress of the others."""
        from fdn.assembly.receiver_reports import ReceiverReports
        from fdn.handlers.holdup_watch import HoldupWatch

        self._holdups = HoldupWatch(node_identity.name, self._loop)
        self._holdups.sources += (self._dispatcher.holdups, self._events.holdups)
        self._holdups.on_polled = self._events.avoid_stuck
        reports = ReceiverReports(self._data, self._caller, self._dispatcher, self._events, self._holdups, self._loop)
        self._closers += (self._holdups.close, reports.close)

    def _build_registry(self, node_identity: NodeIdentity) -> None:
        """Build the registry of this node's services, and its request handlers."""
        from fdn.registry.own_services import OwnServices
        from fdn.registry.registry_handlers import registry_handlers
        from fdn.registry.stored_registrations import StoredRegistrations

        self._own_services = OwnServices(
            self.settings.registry,
            self._loop,
            self._rng,
            call=lambda target, timeout_s: self._caller.call(
                f"{target}@{node_identity.node}", None, timeout_s, PLAIN, Retry(0)
            ),
            loads=self._dispatcher.loads,
            announce=self._announcer.publish,
            announce_one=self._announcer.service_changed,
            declared=self._dispatcher.offer_of,
            counts_cpu=not self._inline,
        )
        self._closers += (self._announcer.close, self._own_services.close)
        post = InlinePlane(self._loop).post
        self._control.dial_back.on_data_port = functools.partial(post, self._own_services.set_port_closed)
        stored = StoredRegistrations(node_identity.folder)
        self._registry = registry = Registry(self._directory, self._own_services, stored, self._check_running)
        self._control.requests.handlers |= registry_handlers(self._control, registry, self._own_services, self._loop)

    def _attach_parts(self, node_identity: NodeIdentity) -> None:
        """Give the parts their `Kernel`, and register their request handlers with the control plane."""
        from fdn.assembly.kernel import Kernel
        from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
        from fdn.events.receiver_counts import receiver_count_handlers
        from fdn.workers.loop_state import loop_pool_state

        parts = self._parts
        workers = loop_pool_state(self._loop)
        workers.settings = self.settings.workers

        async def problems(plane: str) -> "list[Problem]":
            found = await parts.problems(plane)
            found += self._holdups.problems() if plane == "data" else ()
            if plane == "data" and self._access is not None:
                from fdn.assembly.access_checks import denial_problems

                found += denial_problems(self._access, self._kernel)
            return [*found, *(workers.problems(node_identity.name) if plane == "data" else ())]

        self._clock.on_jump = parts.on_clock
        self._closers.append(lambda: self._host.run(self._clock.close()))

        self._consensus = LazyConsensus(self._control, self.settings, node_identity, self._host.loop, parts.load)
        self._kernel = Kernel(
            settings=self.settings,
            identity=node_identity,
            loop=self._loop,
            host=self._host,
            rng=self._rng,
            wall=self._wall,
            clock=self._clock,
            boottime=self._loop.time if self._inline else _boottime,
            started_at=self._loop.time(),
            recorder=self._recorder,
            journal=self._journal,
            audit=None if self._access is None else self._access.audit,
            loop_lag=self._loop_lag,
            load=parts.load,
            started=parts.get,
            problems=problems,
            access=self._access,
            allows=None if self._access is None else self._access.permissions.allows,
            control=self._control,
            consensus=self._consensus,
            node=cast("KernelNode", self),
            parts=parts,
            injected=self._injected,
            runner=self._runner,
            data=self._data,
            caller=self._caller,
            streams=self._streams,
            dispatcher=self._dispatcher,
            events=self._events,
            directory=self._directory,
            own_services=self._own_services,
            client_gateways=self._clients,
            blobs=self._blobs,
            view=lambda: self._view,
            is_ready=self._is_ready,
            publish_fact=self._facts.publish,
            publish_offers=self._announcer.publish,
            offer_bytes_left=self._announcer.bytes_left,
        )
        parts.attach(self._kernel)
        self._events.gate.attach(self._control, self._host, self._data_greeter, parts.begin_loading)
        self._control.requests.handlers |= self._consensus.request_handlers() | parts.request_handlers()
        self._control.requests.handlers |= receiver_count_handlers(self._events, self._directory, self._loop)
        self._control.requests.handlers["fdn.node.clients"] = lambda it: run_there(self._loop, self._list_clients(it))
        self._control.requests.find_handler = parts.find_handler
        self._closers += [*parts.closers(), lambda: self._host.call(self._consensus.close)]

    def _start_control(self, identity: Identity, offers: bytes) -> None:
        """Start the control plane, on its loop. The first HELLO already carries the cluster id."""
        self._control.start(identity, offers)
        self._clock.start(self._control, self._loop.time if self._inline else _boottime)
        self._consensus.start()
        self._control.layers.append(self._parts)

    async def _list_clients(self, request: Any) -> list[str]:
        return self._directory.list_clients(self.id, request)

    def _is_ready(self) -> bool:
        return self._state == "running" and not self._draining

    async def _start_discovery(self) -> None:
        """Start discovery, and join the nodes that it finds first."""
        from fdn.discovery.discovery_loop import (
            DiscoveryLoop,  # imported lazily, because only nodes with discovery need it
        )

        discovery = await self._host.call(
            lambda: DiscoveryLoop(
                self.settings, self._endpoints, self._control, self._host.loop, self._rng.getrandbits(64)
            )
        )
        self._closers.append(lambda: self._host.run(discovery.close()))
        await self._host.run(discovery.start())

    # -- the components that are built at their first use

    def _build_client_gateways(self) -> "ClientGateways":
        from fdn.assembly.client_gateways import ClientGateways
        from fdn.forwarding.client_policies import ClientPolicies

        clients = ClientGateways(
            self._kernel,
            self._holdups,
            self._barrier,
            self._arrivals,
            self._acked.get,
            self._announce,
            self._has_successor,
        )
        clients.calls.is_last_to_stop = lambda: self._stopping is not None and not self._hands_over
        clients.calls.is_starting = lambda: not self._announcer.is_offering
        clients.calls.is_joining = lambda: not self._has_joined.is_set()
        clients.calls.policies = ClientPolicies(
            self._resilient.get, lambda: self._stopping is not None, are_configured=bool(self.settings.services)
        )
        return clients

    def _build_acked_delivery(self) -> "AckedDelivery":
        from fdn.events.delivery.acked_delivery import AckedDelivery

        acked = AckedDelivery(
            self.id,
            self._data.links,
            self._directory,
            self._dispatcher,
            self._events,
            self.settings,
            self._loop,
            self._rng,
            self._facts.publish,
            self._caller.loopback,
            self._caller.allowances,
            first_sequence=self._first_sequence,
            is_stopping=self._has_drained_for_stop,
        )
        acked.on_view(self._view)
        self._barrier.sources.append(acked.unsent)
        self._events.on_acked_event = self._dispatcher.on_numbered = acked.intake.on_message
        return acked

    def _build_resilient_caller(self) -> "ResilientCaller":
        from fdn.registry.resilience.resilient_caller import ResilientCaller

        timeout_s = self.settings.calls.timeout_s
        resilient = ResilientCaller(
            self._caller, self._load_balancer, self._directory, timeout_s, self._loop, self._facts.publish
        )
        resilient.on_view(self._view)
        return resilient

    @property
    def _has_rate_limits(self) -> bool:
        return any(policy.rate_max for policy in self.settings.services.values())

    @property
    def _acked_delivery(self) -> "AckedDelivery":
        return self._acked.get()

    # -- the clients of this node

    def _offers_of_clients(self) -> "tuple[Collection[str], Collection[tuple[str, str]]]":
        """Return the names that this node's clients serve, and the events that they subscribe to."""
        clients = self._clients.built
        return ((), ()) if clients is None else (clients.services.names(), clients.events.subscriptions.interests())

    def _moving_offers(self) -> "tuple[Collection[str], Collection[tuple[str, str]]]":
        """Return the names and the interests of the clients that have yet to move from this draining node."""
        clients = self._clients.built
        if clients is None or not self._hands_over:
            return (), ()
        return clients.services.moving_names(), clients.events.subscriptions.moving_interests()

    def _has_successor(self) -> bool:
        """Return whether this node is draining, and another member could take over its clients."""
        others = (it for it in self._view.members.values() if it.reachable and not it.me)
        return self._draining and any(it.state is NodeState.SERVING for it in others)

    async def _close_streams(self) -> None:
        self._streams.close()

    # -- the node's offers: its services and subscriptions

    def _send_offers(self) -> None:
        """Hand the encoded offers to the control plane for gossip, and apply them to the local view."""
        self._host.post(self._control.offer, self._announcer.gossiped, self._draining)
        self._directory.forget_unpublished(self.id)
        self._on_view(self._view)

    async def _announce(self, timeout_s: float | None, *, only_interests: bool = False) -> tuple[str, ...]:
        """Publish the offers, and return the names of the members that have not confirmed them in time.

        With a `timeout_s` of None, it does not wait for confirmations. A joining node first waits for its members.
        """
        await self._announcer.publish_soon(only_interests=only_interests)
        if timeout_s is None:
            return ()
        if not self._has_joined.is_set():
            ends_at = self._loop.time() + timeout_s
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(ends_at):
                    await self._has_joined.wait()
            timeout_s = max(0.0, ends_at - self._loop.time())
        wait = self._record_acks.wait_confirmed
        return await self._announcer.confirmed(timeout_s, lambda: self._host.run(wait(timeout_s)))

    async def _flush_members(self, services: "Receivers", patterns: "Receivers", timeout_s: float) -> None:
        """Wait until the members' earlier messages for some receivers of this node have arrived."""
        senders = self._data.connected_members()
        await self._host.run(self._record_acks.wait_flushed(services, patterns, senders, timeout_s))

    async def _flush_to(self, node: str, services: "Receivers", patterns: "Receivers") -> None:
        """Pass the send barrier for another member. Runs on the control plane's loop."""
        await run_there(self._loop, self._barrier.flush_to(node, services, patterns))

    async def _wait_for_user_loop(self) -> None:
        """Wait until the user's loop has run all callbacks posted to it so far. Runs on the control plane's loop."""
        caught_up = self._host.loop.create_future()

        def notify() -> None:
            settle(caught_up)

        self._loop.call_soon_threadsafe(self._host.post, notify)
        await caught_up

    # -- notifications from the control plane, which `LoopSide` delivers on the user's loop

    def _on_view(self, view: View) -> None:
        """Pass a new view of the membership to every component on the user's loop."""
        if self._state == "stopped":
            return
        # the control plane's copy of this node's own offers may lag
        if view.offers.get(self.id) != self._announcer.encoded:
            view = msgspec.structs.replace(view, offers={**view.offers, self.id: self._announcer.encoded})
        self._view = view = view.after(self._view)
        if self._identity is not None and (me := view.members.get(self.id)) is not None:
            # The members know a higher generation if the data directory is an old copy. The next boot must exceed it.
            self._identity.catch_up(me.generation)
        self._announcer.on_view(view)
        self._load_balancer.on_view(view)
        self._on_instances(self._directory.on_view(view))
        self._caller.attempts.on_view(view)
        if self._resilient.built is not None:
            self._resilient.built.on_view(view)
        self._data.on_view(view)
        self._events.on_view(view)
        if self._acked.built is not None:
            self._acked.built.on_view(view)
        self._parts.on_data_view(view)
        self._events.gate.on_view(view)  # last, because it asks the streams part whether this view shows newer streams

    def _on_instances(self, changes: list[Change]) -> None:
        self._load_balancer.on_changes(changes)
        self._changes.on_instances(changes, self._view)

    def _on_beat(self) -> None:
        """Reply to the control plane's heartbeat of the user's loop, and report which links are in use."""
        self._host.post(self._control.on_beat)
        in_use = self._data.links.in_use()
        if in_use is not None:
            self._host.post(self._control.routes.on_in_use, in_use)

    async def _work_stats(self, *, builds: bool = True) -> dict[str, Any]:
        """Return the counters of everything above the planes. Without `builds`, an unused `Lazy` component has None."""
        acked = self._acked.get() if builds else self._acked.built
        resilient = self._resilient.get() if builds else self._resilient.built
        return {
            "calls": self._caller.stats(),
            "dispatch": self._dispatcher.stats(),
            "events": self._events.stats(),
            "delivery": None if acked is None else acked.stats(),
            "blobs": self._blobs.stats(),
            "shared": self._shared_memory.stats(),
            "services": None if resilient is None else resilient.stats(),
            "parts": await self._parts.stats(),
        }

    def _ping(self, node: str, channel: Channel, timeout_s: float) -> Awaitable[None]:
        return self._caller.ping(node, channel, timeout_s)

    async def _close_host(self) -> None:
        if not await self._host.close(self.settings.stop_timeout_s):
            _log.error("the control plane of node %s did not stop; its thread is abandoned", self.name)

    # -- checks against misuse

    async def _refuse_send(self, *_: Any) -> Any:
        """Raise the misuse error. It replaces `call`, `cast` and `publish` while the node is not running."""
        self._check_running()
        raise AssertionError("unreachable: a running node sends")

    def _check_running(self) -> None:
        """Raise unless the node is running, in this process and on the calling thread."""
        self._guard.check()
        # The constructor of a class with `threads=1` borrows the loop on another thread.
        if (self._state != "running" and not self._is_early_handler()) or (
            get_ident() != self._thread and asyncio._get_running_loop() is not self._loop
        ):
            raise self._misuse_error()

    def _is_early_handler(self) -> bool:
        """Return whether a handler runs on a node that still joins. Clients and former members can reach it then."""
        return self._state == "starting" and bool(self._bound) and get_scope() is not None

    def _misuse_error(self) -> Error:
        """Return the error for a node that is not running, or that is used from another thread than its loop's."""
        from fdn.assembly.misuse import misuse_error

        self._guard.check()
        return misuse_error(self.name, self._state, is_early_handler=self._is_early_handler())


def _boottime() -> float:
    """Return monotonic seconds that include the time in which the machine slept, if the system has such a clock."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
