"""Settings of an overlay switch, with their units and trade-offs."""

import msgspec

from fdn.topologies.range_check import check_positive

__all__ = ("SwitchingSettings",)


class SwitchingSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts and limits of a switch.

    Attributes:
        timeout_s: Time for all members to build a connected new overlay; otherwise every member keeps the old one. A
            higher value suits larger clusters and slower networks.
        round_s: Interval at which the leader of a switch repeats its request, while replies are missing.
        direct_max: Most members that the leader contacts directly in one round, because they have not replied to the
            flood. The old overlay may be disconnected. Further members get their turn once these have replied.
        drain_s: Time for which a node keeps the old overlay's links after its cut-over. Peers may still send over them.
        early_max: Most buffered messages of an overlay that this node does not know of yet. Past it the oldest are
            dropped, and the overlay's own timers repeat them.
    """

    timeout_s: float = 20.0
    round_s: float = 1.0
    direct_max: int = 16
    drain_s: float = 2.0
    early_max: int = 256

    def __post_init__(self) -> None:
        check_positive(self)
