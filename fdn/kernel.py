"""The kernel as parts see it: the components that every node has."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.stream_calls import StreamCaller
from fdn.coordination.lazy_consensus import LazyConsensus
from fdn.events.service import Events
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.meters import Recorder
from fdn.metrics.histogram import HistogramMetric
from fdn.registry.directory import RegistryDirectory
from fdn.runtime.control_plane import ControlPlane
from fdn.runtime.data_plane import DataPlane
from fdn.runtime.facts import Fact
from fdn.runtime.identity import NodeIdentity
from fdn.runtime.journal import Journal
from fdn.runtime.plane_thread import PlaneHost
from fdn.runtime.view import View
from fdn.settings import Settings

__all__ = ("Kernel",)


class Kernel(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a part may use, grouped by the loop that it may be used on."""

    # Either loop.
    settings: Settings
    identity: NodeIdentity
    loop: asyncio.AbstractEventLoop  # the user's loop
    host: PlaneHost  # the control plane's loop
    rng: random.Random
    wall: Callable[[], float]  # seconds since 1970
    boottime: Callable[[], float]  # monotonic seconds that include the time in which the machine slept
    started_at: float  # loop time
    recorder: Recorder
    journal: Journal
    audit: Callable[..., None] | None  # `AuditLog.write`; None for a node without keys
    loop_lag: HistogramMetric  # of the user's loop
    load: Callable[[str], Awaitable[Any]]  # returns another part by name, started
    started: Callable[[str], Any]  # returns another part by name if it has started, or None
    problems: Callable[[str], Awaitable[list[Any]]]  # returns each `Problem` that the parts of one plane report
    allows: Callable[[str, str, str], bool] | None  # whether a peer may do an act to a subject; None without keys

    # The control plane's loop.
    control: ControlPlane
    consensus: LazyConsensus

    # The user's loop.
    node: Any  # the `fdn.Node`, which is a layer above this module
    injected: Mapping[type, object]  # values that handlers get by annotation
    data: DataPlane
    caller: Caller
    streams: StreamCaller
    dispatcher: Dispatcher
    events: Events
    directory: RegistryDirectory
    view: Callable[[], View]
    is_ready: Callable[[], bool]  # whether the node takes new work
    publish_fact: Callable[[Fact], object]
    publish_offers: Callable[[], None]
    offer_bytes_left: Callable[[], int]
