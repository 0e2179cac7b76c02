"""Creates a node's two planes from its settings, and connects them with each other."""

import asyncio
import functools
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.events.delivery.wire_format import HANDLED
from fdn.runtime.control.data_side import LoopSide
from fdn.runtime.data.data_plane import DataPlane
from fdn.runtime.data.flow_credit import FLOWS, PROGRESS
from fdn.runtime.data.shared_memory import SHM, NodeSharedMemory
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.links.greeter import Greeter, fingerprint
from fdn.runtime.links.plane_limits import control_limits, data_limits
from fdn.runtime.loops.plane_thread import InlinePlane, PlaneHost
from fdn.runtime.membership.machine_load import is_busy, is_overloaded
from fdn.settings import Settings
from fdn.transports.keys import Keys
from fdn.transports.limits import Limits
from fdn.transports.transport import ATTACHMENTS, CHUNKS, Transport
from fdn.transports.wire.handshake import DELIVERY_REPORTS, HANDOVER, Identity
from fdn.transports.wire.runs import CAST_RUNS, EVENT_RUNS, MIXED_RUNS

if TYPE_CHECKING:
    from fdn.assembly.access_control import AccessControl
    from fdn.runtime.control.control_plane import ControlPlane

__all__ = ("PlaneFactory", "TransportFactory", "connect_planes")

TransportFactory = Callable[[asyncio.AbstractEventLoop, Limits, Keys | None], Transport]

# The data plane announces these features in HELLO and WELCOME, because clients and members of 0.6.0 test for them.
# This node tests only its clients, for the features that have a constant.
_DATA_FEATURES: Final = (
    *(ATTACHMENTS, CHUNKS, FLOWS, PROGRESS, HANDLED, HANDOVER, CAST_RUNS, EVENT_RUNS, MIXED_RUNS, DELIVERY_REPORTS),
    *("zlib", "sent", "runs", "member_event_runs", "drains", "detours", "wide_stripes", "batch_trace"),
    *("match", "subscription_end", "latest", "call_all", "policies", "instances", "header_runs"),
)


class PlaneFactory:
    """Creates the planes of one node, which share its identity, its keys and its limits.

    Args:
        access: The node's keys; None for a node without keys.
        make_transport: Creates each plane's transport. None uses ZeroMQ.
    """

    def __init__(
        self,
        settings: Settings,
        identity: Identity,
        access: "AccessControl | None",
        make_transport: TransportFactory | None,
        rng: random.Random,
    ) -> None:
        self._settings = settings
        self._identity = identity
        self._check_key = None if access is None else access.check_key
        self._keys = None if access is None else access.keyring
        self._make_transport = make_transport or _zmq_transport
        self._rng = rng
        self._limits = data_limits(settings)
        self._settings_digest = fingerprint(
            {"cluster": settings.cluster, "pace": settings.pace, "body_bytes_max": settings.data.body_bytes_max}
        )

    def control_plane(self, loop: asyncio.AbstractEventLoop, data_side: LoopSide) -> "ControlPlane":
        """Create the control plane. Call this method on that plane's `loop`."""
        from fdn.runtime.control.control_plane import ControlPlane

        settings = self._settings
        # With another transport, as in a simulation, the machine's load is ignored: `bool()` is False.
        has_sockets = self._make_transport is _zmq_transport
        control: ControlPlane = ControlPlane(
            transport=self._make_transport(loop, control_limits(self._limits, settings), self._keys),
            settings=settings,
            identity=self._identity,
            greeter=Greeter(
                settings.cluster,
                self._identity,
                self._settings_digest,
                check_hello=lambda hello: control.check_hello(hello),
                features=_control_features(settings),
                check_key=self._check_key,
                frame_bytes_max=self._limits.body_bytes_max,
            ),
            loop=loop,
            rng=random.Random(self._rng.getrandbits(64)),
            data_side=data_side,
            is_overloaded=is_overloaded if has_sockets else bool,
            is_busy=is_busy if has_sockets else bool,
        )
        return control

    def data_greeter(self, shared_memory: NodeSharedMemory) -> Greeter:
        """Create the data plane's side of the handshake."""
        settings = self._settings
        return Greeter(
            settings.cluster,
            self._identity,
            self._settings_digest,
            (settings.data.credit_messages, settings.data.credit_bytes),
            features=_DATA_FEATURES,
            probe=shared_memory.checked_probe,
            sees=shared_memory.sees,
            bulk=settings.data.bulk_window_bytes,
            check_key=self._check_key,
            frame_bytes_max=self._limits.body_bytes_max,
            body_bytes_max=self._limits.transfer_bytes_max,
        )

    def data_plane(
        self,
        loop: asyncio.AbstractEventLoop,
        greeter: Greeter,
        shared_memory: NodeSharedMemory,
        publish: Callable[[Fact], None],
    ) -> DataPlane:
        """Create the data plane on the user's `loop`. It passes its facts to `publish`."""
        settings = self._settings
        spin_s = settings.data.spin_s if settings.data.latency == "spin" else 0.0
        transport_limits = msgspec.structs.replace(self._limits, spin_s=spin_s, io_nice=settings.data.io_nice)
        data = DataPlane(
            transport=self._make_transport(loop, transport_limits, self._keys),
            greeter=greeter,
            settings=settings,
            loop=loop,
            rng=self._rng,
            publish=publish,
            limits=self._limits,
        )
        data.map_shared = shared_memory.map_shared
        data.links.lender = shared_memory.lender
        data.links.staging = shared_memory.staging
        data.protocols[SHM] = shared_memory.on_mapped
        return data


def connect_planes(control: "ControlPlane", host: PlaneHost, data: DataPlane, loop: asyncio.AbstractEventLoop) -> None:
    """Let the planes tell each other about links and routes. `host` runs `control`, and `loop` runs `data`."""
    links = data.links
    links.is_starved = control.is_starved
    links.on_dial = functools.partial(host.post, control.dial_back.on_dial)
    control.dial_back.open_link = functools.partial(InlinePlane(loop).post, links.open)
    links.on_reached = lambda node, relays: host.post(control.routes.on_reached, node, relays)
    links.on_undeliverable = lambda node, relays: host.post(control.routes.on_undeliverable, node, relays)


def _zmq_transport(loop: asyncio.AbstractEventLoop, limits: Limits, keys: Keys | None) -> Transport:
    # imported lazily, so that tests on the in-memory transport need no ZeroMQ
    from fdn.transports.zmq import ZmqTransport

    return ZmqTransport(loop, limits, keys=keys)


def _control_features(settings: Settings) -> tuple[str, ...]:
    """Return the optional protocol features that the control plane announces in HELLO and WELCOME."""
    from fdn.runtime.data.route_driver import RELAY_FEATURE

    always = ("bulk", "overlay", "direct", "dial_back", HANDOVER)  # members of 0.6.0 test for the first four
    return (*always, RELAY_FEATURE) if settings.relay.enabled else always
