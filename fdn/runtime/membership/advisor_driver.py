"""The driver of the topology advisor, which estimates the cost of each overlay for the current cluster.

The driver supplies the cluster's size, round trips and rate of updates. It reports a recommendation, and with
`overlay.automatic` the coordinator also starts the switch.
"""

import logging
from collections.abc import Callable
from typing import Any

import msgspec

from fdn.errors import Conflict
from fdn.runtime.diagnostics.facts import Fact, TopologyRecommended
from fdn.runtime.loops.core_pump import CorePump
from fdn.runtime.membership.overlay_driver import OverlayDriver
from fdn.settings import OverlaySettings
from fdn.topologies.advisor import (
    AdvisorSettings,
    BroadcastSeen,
    ClusterMeasured,
    ClusterMeasurements,
    MeasureCluster,
    OverlayAdvisor,
    Recommend,
    TopologyInstalled,
    costs,
)
from fdn.topologies.identity import NodeId
from fdn.topologies.relay.direct_route import median
from fdn.topologies.switching import Shape

__all__ = ("AdvisorDriver",)

_log = logging.getLogger(__name__)


class AdvisorDriver:
    """Feeds the overlay advisor, and acts on its recommendations. All methods belong to the control plane's loop.

    Args:
        overlays: The driver of the overlay that is assessed, and switched if `overlay.automatic` is set.
        rtt_s: Returns the shortest measured round trip to a member, or None.
        publish: Publishes the fact that another overlay is recommended.
        is_slow: Returns whether all members are slow just now. Round trips are then no measure of the overlay.
    """

    def __init__(
        self,
        overlays: OverlayDriver,
        pump: CorePump,
        settings: OverlaySettings,
        rtt_s: Callable[[NodeId], float | None],
        publish: Callable[[Fact], None],
        is_slow: Callable[[], bool] = bool,
    ) -> None:
        self._is_slow = is_slow
        self._overlays = overlays
        self._shape = overlays.shape
        # the last reported recommendation, so that it is not repeated every minute
        self._recommended: Shape | None = None
        self._loop = pump.loop
        self._is_automatic = settings.automatic
        self._prices = AdvisorSettings(active_max=settings.active_max, homes=settings.homes)
        self._server_tag = settings.server_tag
        self._servers: int | None = None  # the other members with that tag; None until counted after an update
        self._rtt_s = rtt_s
        self._publish = publish
        self._core = OverlayAdvisor(self._prices, self._loop.time())
        self._driven = pump.drive(self._core, self._carry_out, slack_s=1.0)

    def on_update(self) -> None:
        """Count one membership or record update, which every member receives."""
        self._servers = None
        self._driven.feed(BroadcastSeen())

    def plan(self) -> dict[str, Any]:
        """Return the advisor's current assessment, without changing anything.

        `saw` holds its inputs, `costs` the cost of each overlay with the cheapest first, and `recommended` the cheapest
        overlay. `automatic` says whether recommendations are applied.
        """
        seen = msgspec.structs.replace(self._measure(), news_per_s=self._core.updates_per_s(self._loop.time()))
        ranked = costs(seen, self._prices)
        return {
            "topology": self._overlays.shape.value,
            "recommended": ranked[0].shape.value,
            "automatic": self._is_automatic,
            "saw": msgspec.structs.asdict(seen),
            "costs": [msgspec.structs.asdict(cost) for cost in ranked],
            "prices": msgspec.structs.asdict(self._prices),
        }

    def _measure(self) -> ClusterMeasurements:
        """Measure the advisor's inputs. The caller or the core fills in the rate of updates."""
        members, neighbours = self._overlays.members, self._overlays.neighbours
        probed = members if neighbours is None else neighbours  # only their round trips are measured
        round_trips = [rtt_s for node in probed if (rtt_s := self._rtt_s(node)) is not None]
        if self._servers is None:
            self._servers = sum(self._server_tag in claim.tags for claim in members.values())
        servers = self._servers + self._overlays.is_server
        return ClusterMeasurements(len(members) + 1, servers, median(round_trips) if round_trips else 0.0, 0.0)

    def _carry_out(self, effect: MeasureCluster | Recommend) -> None:
        match effect:
            case MeasureCluster():
                if self._overlays.shape is not self._shape:
                    self._shape, self._recommended = self._overlays.shape, None
                    self._driven.feed_now(TopologyInstalled())
                if not self._is_slow():
                    self._driven.feed_now(ClusterMeasured(self._overlays.shape, self._measure()))
            case Recommend(shape, why):
                if shape is not self._recommended:
                    self._recommended = shape
                    _log.info("topology %s is recommended: %s", shape, why, extra={"automatic": self._is_automatic})
                    self._publish(TopologyRecommended(self._loop.time(), shape.value, why))
                if self._is_automatic and self._overlays.is_coordinator:
                    self._switch(shape)

    def _switch(self, shape: Shape) -> None:
        try:
            self._overlays.begin(shape)
        except Conflict as conflict:
            _log.info("the topology is not changed: %s", conflict)
