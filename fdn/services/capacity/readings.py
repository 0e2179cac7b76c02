"""The metrics that an autoscaler reads."""

from typing import TYPE_CHECKING

from fdn.metrics.readings import MetricValues, Readings

if TYPE_CHECKING:
    from fdn.services.capacity.part import CapacityStats

__all__ = ("capacity_readings",)


def capacity_readings(stats: "CapacityStats") -> Readings:
    """Return the figures of this node's services. All nodes of a service report the same cluster-wide values."""
    gauges = (
        ("instances_needed", stats.needed, "Instances that a service needs for the peak of the next 7 days."),
        ("knee_per_second", stats.knee_per_s, "Calls and casts a second at which one instance saturates."),
    )
    return {
        f"fdn_capacity_{name}": MetricValues("gauge", {(("service", key),): it for key, it in values.items()}, text)
        for name, values, text in gauges
    }
