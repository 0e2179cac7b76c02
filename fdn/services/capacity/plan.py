"""Turns the knees and the demand of a service into a number of instances. Pure.

A *knee* is the rate at which one instance saturates.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.metrics.forecast import DAY_S, forecast, history_needed_s, resample
from fdn.metrics.query import MetricPoint
from fdn.services.capacity.knee import CALLS_MIN
from fdn.services.capacity.requests import InstanceKnee, ServiceCapacity

__all__ = ("ROUGH_BELOW", "STEP_S", "WeeklyDemand", "plan_service", "weekly_demand")

STEP_S: Final = 1800.0
ROUGH_BELOW: Final = 0.1  # a knee is only a rough guess if the load stayed below this share of it
_WEEK_S: Final = 7 * DAY_S
_MINUTE_STEPS: Final = 6


class WeeklyDemand(NamedTuple):
    """The highest rate of the last week, and the 90 % bound of next week's highest rate."""

    peak: float = 0.0
    forecast: float | None = None


def weekly_demand(points: Sequence[MetricPoint]) -> WeeklyDemand:
    """Return a service's weekly demand from its rates in steps of `STEP_S`. The forecast uses the daily peaks."""
    rates = resample(points, STEP_S)
    day = round(DAY_S / STEP_S)
    peaks = [max(rates[start : start + day]) for start in range(len(rates) % day, len(rates), day)]
    ahead = forecast(peaks, DAY_S, _WEEK_S, peak=True)
    return WeeklyDemand(max(rates[-round(_WEEK_S / STEP_S) :], default=0.0), None if ahead is None else ahead.high)


def plan_service(
    nodes: Sequence[InstanceKnee],
    recent: Sequence[MetricPoint],
    week: WeeklyDemand,
    utilization: float,
    *,
    is_complete: bool,
) -> ServiceCapacity:
    """Return the capacity of one service. A forecast only ever raises the number of instances.

    Args:
        recent: The service's calls and casts in the last hour, in steps of 10 s.
        is_complete: Whether all members have reported their share of the demand.
    """
    # sliding windows of one minute
    minutes = [
        recent[max(0, end - _MINUTE_STEPS) : end] for end in range(min(_MINUTE_STEPS, len(recent)), len(recent) + 1)
    ]
    rates = [sum(map(_count_within, steps)) / max(1.0, sum(it.seconds for it in steps)) for steps in minutes]
    peak = max(week.peak, *rates)
    known = sorted((it for it in nodes if it.knee_per_s), key=lambda it: it.knee_per_s or 0)
    median = known[(len(known) - 1) // 2] if known else nodes[0]
    needed, notes = None, []
    if median.knee_per_s:
        needed = max(1, math.ceil(max(peak, week.forecast or 0) / (utilization * median.knee_per_s)))
        if median.load_seen < ROUGH_BELOW:
            notes.append(f"rough: the load stayed under {ROUGH_BELOW:.0%} of the knee")
        if week.forecast is None:
            notes.append(f"no forecast: it needs {history_needed_s(_WEEK_S) / DAY_S:g} days of history")
        if not is_complete:
            needed = max(needed, len(nodes))
            notes.append("no scaling in: members are missing")
    elif any(it.is_shared for it in nodes):
        notes.append("no knee: its processor time cannot be told from that of other work on its nodes")
    else:
        notes.append(f"no knee: an instance needs {CALLS_MIN} timed calls")
    return ServiceCapacity(
        service=median.service,
        instances=len(nodes),
        knee_per_s=median.knee_per_s,
        bottleneck=median.bottleneck,
        rate_per_s=round(rates[-1], 2),
        peak_per_s=round(peak, 2),
        forecast_per_s=None if week.forecast is None else round(week.forecast, 2),
        needed=needed,
        notes=notes,
        nodes=sorted(nodes, key=lambda it: it.node),
    )


def _count_within(step: MetricPoint) -> float:
    """Return the count within a step. Its `value` can include all the time before a node's history began."""
    return step.value if step.rate is None else step.rate * step.seconds
