"""The `fdn.capacity.*` requests, and the capacity estimates that they return.

A *knee* is the rate at which one instance of a service saturates.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = ("Bottleneck", "CapacityReport", "GetCapacity", "InstanceKnee", "MeasureKnees", "ServiceCapacity")

Bottleneck: TypeAlias = Literal["", "workers", "event loop", "cores", "contention"]
_READ = Permission("admin", "capacity.read")


class InstanceKnee(msgspec.Struct, frozen=True):
    """The knee of one service on one node.

    Attributes:
        service: The service's name.
        node: The node's name.
        calls: The calls and casts on which the estimate rests.
        knee_per_s: The rate at which the instance saturates; None with too few calls.
        bottleneck: The resource that saturates first: `workers`, `event loop`, `cores` or `contention`.
        load_seen: The highest measured rate, as a share of the knee. Below 0.1, the knee is a rough guess.
        is_shared: Whether there is no knee because the processor time of other work cannot be told from the service's.
    """

    service: str
    node: str
    calls: int = 0
    knee_per_s: float | None = None
    bottleneck: Bottleneck = ""
    load_seen: float = 0.0
    is_shared: bool = False


class ServiceCapacity(msgspec.Struct, frozen=True, kw_only=True):
    """The capacity and the demand of one service.

    Attributes:
        service: The service's name.
        instances: The instances that run now.
        knee_per_s: The knee of the median instance; None with too few calls.
        bottleneck: The resource that saturates first on the median instance.
        rate_per_s: The calls and casts of all instances in the last minute.
        peak_per_s: The highest rate of the last 7 days, as far as the members' history reaches.
        forecast_per_s: The 90 % bound of the next 7 days' peak; None with too little history.
        needed: The instances for the higher of `peak_per_s` and `forecast_per_s`; None without a knee.
        notes: What limits the trust in these figures.
        nodes: The knee of each instance.
    """

    service: str
    instances: int
    knee_per_s: float | None
    bottleneck: Bottleneck
    rate_per_s: float
    peak_per_s: float
    forecast_per_s: float | None
    needed: int | None
    notes: list[str]
    nodes: list[InstanceKnee]


class CapacityReport(msgspec.Struct, frozen=True):
    """The capacity of the cluster's services.

    Attributes:
        services: The services, by name.
        utilization: The share of its knee at which `needed` lets an instance run at the peak.
        missing: The members that did not answer, each with a reason as in `fdn.MissingAnswer`.
    """

    services: list[ServiceCapacity]
    utilization: float
    missing: dict[str, str]


@request("fdn.capacity.get", _READ, "read")
class GetCapacity(Request[CapacityReport]):
    """Requests the capacity of `service`, or of all services. The measurements may be up to `age_max_s` old."""

    service: Annotated[str, msgspec.Meta(max_length=200)] = ""
    utilization: Annotated[float, msgspec.Meta(ge=0.05, le=1)] | None = None
    age_max_s: Annotated[float, msgspec.Meta(ge=0, le=86_400)] = 0.0
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 4.0


@request("fdn.capacity.knees", _READ, "read")
class MeasureKnees(Request[list[InstanceKnee]]):
    """Requests the knees of a member's own services."""
