"""Settings of relay routing, with their units and trade-offs."""

import msgspec

from fdn.topologies.range_check import check_positive
from fdn.topologies.relay.messages import RELAYS_MAX

__all__ = ("RouteSettings",)


class RouteSettings(msgspec.Struct, frozen=True, kw_only=True):
    """When and how a node sends to a member through other members.

    Attributes:
        candidates: Neighbours that are queried for a path at a time (best of k). More find better paths. Each costs two
            messages per interval while a direct route is bad.
        ttl: Most relays on one path. 1 finds paths over a common neighbour only.
        interval_s: Time between probes of each member in use, and between path requests. A shorter time detects changes
            sooner.
        timeout_s: Time after which an unanswered probe or path request counts as lost.
        missed_max: Consecutive lost probes after which a direct route counts as down, though its link is still open.
        factor: Least speed-up for which a path replaces a working direct route.
        gain_s: Least time that a path must save to replace a working direct route.
        hold_s: Time for which `factor` and `gain_s` must hold. The direct route returns after it has been good for as
            long.
        asked_s: Time for which a member is still measured after a neighbour's last request for a path to it.
        targets_max: Most members that are measured at once. Further members get no relayed route.
    """

    candidates: int = 3
    ttl: int = 3
    interval_s: float = 1.0
    timeout_s: float = 1.0
    missed_max: int = 3
    factor: float = 3.0
    gain_s: float = 0.02
    hold_s: float = 2.0
    asked_s: float = 5.0
    targets_max: int = 1024

    def __post_init__(self) -> None:
        check_positive(self)
        if self.ttl > RELAYS_MAX:
            raise ValueError(f"ttl is {self.ttl}; the wire takes {RELAYS_MAX} relays at most")
        if self.factor < 1:
            raise ValueError(f"factor is {self.factor}; below 1 every path would be preferred to every other")
