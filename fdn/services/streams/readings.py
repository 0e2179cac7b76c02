"""The metrics of durable groups, read from the counters of the part."""

from typing import TYPE_CHECKING, Final

from fdn.metrics.readings import Labels, MetricValues, Readings, Value

if TYPE_CHECKING:
    from fdn.services.streams.consumers.part import ConsumerStats

__all__ = ("consumer_readings",)

# Each metric's name without `fdn_`, with the field of a group and a description.
_GROUPS: Final = {
    "consumer_lag_events": ("lag", "Events that a durable group has not finished or examined."),
    "consumer_lag_seconds": ("lag_s", "Age of the oldest event that a durable group has not finished or examined."),
    "consumer_dead_letters": ("dead", "Dead letters of a durable group."),
    "consumer_expired_events": ("expired", "Events that retention removed before a durable group had finished them."),
}


def consumer_readings(stats: "ConsumerStats") -> Readings:
    """Return the metrics of this node's subscriptions, and of the groups whose stream this node leads."""
    stopped = MetricValues("counter", {(): stats.stopped}, "Durable subscriptions that stopped by themselves.")
    readings = {"fdn_consumer_stopped_total": stopped}
    for name, (field, text) in _GROUPS.items():
        series: dict[Labels, Value] = {
            (("stream", group["stream"]), ("group", group["group"])): group[field] for group in stats.groups
        }
        readings[f"fdn_{name}"] = MetricValues("gauge", series, text)
    return readings
