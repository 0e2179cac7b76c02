"""`Kernel`: the components that every node has, as the interface that its parts use.

A part is a feature that plugs into a node, such as consensus or tasks. `fdn.parts` lists the parts, and
`fdn.assembly.builder` builds the kernel.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, overload

import msgspec

from fdn.blobs.blob_store import NodeBlobStore
from fdn.calls.caller import Caller
from fdn.calls.stream_calls import StreamCaller
from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.events.pubsub import Events
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.message_metrics import Recorder
from fdn.metrics.histogram import HistogramMetric
from fdn.registry.own_services import OwnServices
from fdn.registry.routing_table import RegistryDirectory
from fdn.runner.function_runner import Runner
from fdn.runtime.clocks.cluster_clock import ClusterClock
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.data.data_plane import DataPlane
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.diagnostics.journal import Journal
from fdn.runtime.loops.plane_thread import PlaneHost
from fdn.runtime.membership.identity import NodeIdentity
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.runtime.parts.part_host import PartHost
from fdn.settings import Settings

if TYPE_CHECKING:
    from fdn.assembly.access_control import AccessControl
    from fdn.assembly.client_gateways import ClientGateways
    from fdn.assembly.lazy import Lazy
    from fdn.coordination.key_value.kv import Kv
    from fdn.coordination.locks.election import Election
    from fdn.declarations import AppContents, DeclaredSubscription
    from fdn.errors import Error
    from fdn.events.queue import Gap
    from fdn.events.subscriptions import Event, Subscription
    from fdn.handlers.draining import DrainReport
    from fdn.metrics.api import Metrics
    from fdn.registry.service import Registry
    from fdn.verbs.stats import NodeStats

__all__ = ("Kernel", "KernelNode", "PartLoader")


class PartLoader(Protocol):
    """Starts another part if necessary, and returns it. Pass its class for a typed result; a name gives a `Part`."""

    @overload
    async def __call__[PartT: Part](self, part: type[PartT], /) -> PartT: ...
    @overload
    async def __call__(self, part: str, /) -> Part: ...


class KernelNode(Protocol):
    """The members of `fdn.Node` that parts use. `Node` itself is in a higher layer, and cannot be imported here."""

    _draining: bool

    @property
    def endpoint(self) -> str: ...
    @property
    def registry(self) -> "Registry": ...
    @property
    def metrics(self) -> "Metrics": ...
    @property
    def kv(self) -> "Kv": ...

    @property
    def _apps(self) -> "tuple[AppContents, ...]": ...
    @property
    def _app_streams(self) -> Mapping[str, Mapping[str, Mapping[str, Any]]]: ...

    def config(self, section: Any, /) -> Any: ...

    def election(self, name: str, *, value: bytes = b"") -> "Election": ...

    async def call(self, target: str, /, *args: Any, **options: Any) -> Any: ...

    def stream(self, target: str, /, *args: Any, **options: Any) -> Any: ...

    async def stats(self) -> "NodeStats": ...

    async def drain(self) -> "DrainReport": ...

    async def subscribe(
        self, pattern: str, *, payload: Any, policy: str, queue_max: int
    ) -> "Subscription[Event[Any] | Gap]": ...

    def _check_running(self) -> None:
        """Raise unless the node is running."""

    async def _work_stats(self, *, builds: bool = True) -> dict[str, Any]:
        """Return the counters above the planes. Without `builds`, a component that was never used has None."""

    def _subscription_options(self, subscription: "DeclaredSubscription") -> dict[str, Any]:
        """Return the options of a declared subscription, with the handler that runs on the loop."""

    @property
    def _import_s(self) -> float:
        """The time that the command line took to import the node and its apps."""

    def _stop_for(self, error: "Error") -> None:
        """Begin an orderly stop, which `error` explains to the program."""

    def _serve_map(self) -> None:
        """Let `node.map` of other nodes run this node's tasks."""

    def _config_holder(self) -> Any:
        """Return the state of the live configuration, which the node reads before any part starts."""


class Kernel(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a part may use, grouped by the loop that it may be used on."""

    # Usable on either loop.
    settings: Settings
    identity: NodeIdentity
    loop: asyncio.AbstractEventLoop  # the user's loop
    host: PlaneHost  # runs functions on the control plane's loop
    rng: random.Random
    wall: Callable[[], float]  # the cluster's time, in seconds since 1970
    clock: ClusterClock
    boottime: Callable[[], float]  # monotonic seconds that include the time in which the machine slept
    started_at: float  # loop time
    recorder: Recorder
    journal: Journal
    audit: Callable[..., None] | None  # `AuditLog.write`; None for a node without keys
    loop_lag: HistogramMetric  # of the user's loop
    load: PartLoader
    started: Callable[[str], Any]  # returns another part by name if it has started, or None
    problems: Callable[[str], Awaitable[list[Any]]]  # returns each `Problem` that the parts of one plane report
    access: "AccessControl | None"  # the keys and their rules; None without keys
    # whether a peer may perform an action on a subject; None without keys
    allows: Callable[[str, str, str], bool] | None

    # Usable only on the control plane's loop.
    control: ControlPlane
    consensus: LazyConsensus

    # Usable only on the user's loop.
    node: KernelNode
    parts: PartHost
    injected: Mapping[type, object]  # values that handlers get by annotation
    runner: Runner
    data: DataPlane
    caller: Caller
    streams: StreamCaller
    dispatcher: Dispatcher
    events: Events
    directory: RegistryDirectory
    own_services: OwnServices
    client_gateways: "Lazy[ClientGateways]"
    blobs: NodeBlobStore
    view: Callable[[], View]
    is_ready: Callable[[], bool]  # whether the node takes new work
    publish_fact: Callable[[Fact], object]
    publish_offers: Callable[[], None]
    offer_bytes_left: Callable[[], int]

    def generation(self) -> int:
        """Return this node's boot generation as the members know it. Call it on the user's loop.

        After a start from an older copy of the data directory, it exceeds the generation with which the node has
        started.
        """
        me = self.view().members.get(self.identity.node)
        return self.identity.generation if me is None else me.generation
