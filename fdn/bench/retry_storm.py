"""The retry storm benchmark: goodput and recovery time when a service is slow for a while and its callers retry.

Calls arrive at a fixed rate below the instances' capacity. Then every call takes several times as long, so the capacity
falls below the demand. Attempts time out and are retried, which raises the demand further. For each retry policy, the
benchmark reports the goodput and the attempts during the storm, and the time to recover once the service is fast again.
"""

import collections
import dataclasses
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from fdn.bench.balance import cluster
from fdn.bench.plan import REPLY_TIMEOUT_S, rotated
from fdn.bench.service_nodes import SLICE_S

__all__ = ("POLICIES", "StormPlan", "measure_storm", "recovery_s")

_RETRYING: Final = {"retries": 3, "eject_after": 0}
POLICIES: Final[Mapping[str, Mapping[str, Any]]] = {
    "no retries": {"eject_after": 0},
    "no budget": {**_RETRYING, "retry_share_max": 10.0},
    "budget": _RETRYING,
    "budget, breaker": {**_RETRYING, "breaker_share": 0.5, "breaker_open_s": 0.25},
    "budget, 12 at once": {**_RETRYING, "calls_max": 12},
}
_RECOVERED_SHARE: Final = 0.9  # the service has recovered at this share of its goodput before the storm


@dataclasses.dataclass(frozen=True, slots=True)
class StormPlan:
    """The options of one run of the retry storm benchmark.

    Attributes:
        instances: The number of service instances, one process each.
        work_s: The normal duration of a call.
        workers: The number of calls that an instance handles concurrently.
        load: The offered rate as a share of the normal capacity.
        slow: The factor by which a call takes longer during the storm.
        deadline_s: The deadline of a call, with all its attempts.
        try_timeout_s: The timeout of one attempt.
        storm_s: The duration of the storm. The measurement begins `calm_s` before it, and ends `storm_s` after it.
        rounds: The number of rounds. The report has their medians.
        say: Called with a progress message when a step begins.
    """

    instances: int = 2
    work_s: float = 0.04
    workers: int = 4
    load: float = 0.7
    slow: float = 5.0
    deadline_s: float = 2.4
    try_timeout_s: float = 0.6
    storm_s: float = 3.0
    rounds: int = 3
    say: Callable[[str], None] = lambda text: None

    @property
    def calm_s(self) -> float:
        """The seconds measured before the storm: half its duration, and at least three time slices."""
        return max(self.storm_s / 2, 3 * SLICE_S)

    @property
    def rate(self) -> float:
        """Calls a second."""
        return self.load * self.instances * self.workers / self.work_s


def measure_storm(plan: StormPlan) -> dict[str, Any]:
    """Return for each policy the goodput, the rate of attempts during the storm, and the time to recover."""
    rounds: dict[str, list[dict[str, Any]]] = collections.defaultdict(list)
    seconds = plan.calm_s + 2 * plan.storm_s
    with cluster(plan.instances, plan.work_s, plan.workers) as (instances, caller):

        def set_work_s(work_s: float) -> int:
            """Set the duration of a call at every instance, and return the number of attempts begun so far."""
            return sum(one.request("work", REPLY_TIMEOUT_S, work_s=work_s)["begun"] for one in instances)

        for number in range(plan.rounds):
            for name in rotated(POLICIES, number):
                plan.say(f"round {number + 1} of {plan.rounds}: {name}")
                policy = {**POLICIES[name], "try_timeout_s": plan.try_timeout_s}
                arguments = {"policy": policy, "rate": plan.rate, "deadline_s": plan.deadline_s, "seed": number}
                caller.send("calls", seconds=seconds, **arguments)
                time.sleep(plan.calm_s)
                before = set_work_s(plan.work_s * plan.slow)
                time.sleep(plan.storm_s)
                begun = set_work_s(plan.work_s) - before
                result = caller.read_reply(seconds + REPLY_TIMEOUT_S)
                rounds[name].append(_figures(plan, result["slices"], begun))
    return {
        "plan": {key: value for key, value in dataclasses.asdict(plan).items() if key != "say"} | {"rate": plan.rate},
        "rows": [
            {"policy": name, **{key: round(statistics.median(one[key] for one in of), 3) for key in of[0]}}
            for name, of in rounds.items()
        ],
    }


def recovery_s(slices: Sequence[int], rate: float, over_at_s: float) -> float:
    """Return the time from the storm's end to the start of the first second with nearly the former goodput.

    If the goodput never recovers, return the whole time measured after the storm.

    Args:
        slices: The number of replies in each `SLICE_S`.
        rate: Replies a second before the storm.
        over_at_s: The end of the storm, in seconds from the first slice.
    """
    first, width = round(over_at_s / SLICE_S), round(1.0 / SLICE_S)
    for begin in range(first, len(slices) - width + 1):
        if sum(slices[begin : begin + width]) >= _RECOVERED_SHARE * rate:
            return (begin - first) * SLICE_S
    return (len(slices) - first) * SLICE_S


def _figures(plan: StormPlan, slices: Sequence[int], begun: int) -> dict[str, float]:
    calm, over = round(plan.calm_s / SLICE_S), round((plan.calm_s + plan.storm_s) / SLICE_S)
    storm_capacity = plan.instances * plan.workers / (plan.work_s * plan.slow)
    # The first slice is left out, because no calls were in flight when it began.
    calm_per_s = sum(slices[1:calm]) / (plan.calm_s - SLICE_S)
    return {
        "calm_per_s": calm_per_s,
        "storm_per_s": sum(slices[calm:over]) / plan.storm_s,
        "could_do_per_s": storm_capacity,
        "begun_per_s": begun / plan.storm_s,
        "recovery_s": recovery_s(slices, calm_per_s, plan.calm_s + plan.storm_s),
    }
