"""The result of `node.stats()`.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from fdn.blobs.stats import BlobsStats
from fdn.calls.stats import CallerStats
from fdn.events.delivery.acked_delivery import AckedDeliveryStats
from fdn.events.stats import EventsStats
from fdn.handlers.stats import DispatchStats
from fdn.registry.resilience.resilient_caller import ServicesStats
from fdn.runtime.stats import ControlPlaneStats, DataPlaneStats, OutsideStats, TimersStats
from fdn.transports.stats import PoolStats

__all__ = ("NodeStats",)


@dataclass(frozen=True, slots=True)
class NodeStats:
    """One frozen snapshot of every component's counters."""

    control: ControlPlaneStats
    data: DataPlaneStats
    calls: CallerStats
    dispatch: DispatchStats
    events: EventsStats
    timers: TimersStats
    blobs: BlobsStats
    delivery: AckedDeliveryStats
    # the pool of shared memory
    shared: PoolStats
    services: ServicesStats
    # the HTTP and DNS servers
    outside: OutsideStats
    parts: Mapping[str, Any] = field(default_factory=dict)  # counters of the loaded parts, by name
