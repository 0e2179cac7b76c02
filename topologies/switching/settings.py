"""Settings of a switch: units, and what is traded by changing them."""

import dataclasses

from fdn.topologies.ranges import check_positive

__all__ = ("SwitchingSettings",)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SwitchingSettings:
    """The timeouts and limits of a switch.

    Attributes:
        timeout_s: Time for all members to build the new overlay, and for the whole to hang together; otherwise every
            member stays with the old one. Higher suits larger clusters and slower networks.
        round_s: The leader of a switch repeats its request this often, while answers are missing.
        direct_max: Members to which the leader speaks itself in a round, when they have not answered to what neighbours
            passed on: an overlay may have come apart. The others get their turn when these have answered.
        drain_s: Links of the old overlay are kept this long after a node has left it: others may still speak over them.
        early_max: Messages of an overlay that we have not been told of yet, kept until we are. Past it the oldest go,
            and are repeated by its own timers.
    """

    timeout_s: float = 20.0
    round_s: float = 1.0
    direct_max: int = 16
    drain_s: float = 2.0
    early_max: int = 256

    def __post_init__(self) -> None:
        check_positive(self)
