"""The retry storm benchmark: goodput and recovery time when a service is slow for a while and its callers retry.

Calls come at a fixed rate that the instances can well do. Then each call takes several times as long: less can be done
than is asked for, tries run out of time and are made again, which asks for still more. What matters is how much is
answered meanwhile, how much more the service is asked for, and how long it takes to do all of it again once it is as
quick as before.
"""

import collections
import dataclasses
import statistics
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from fdn.bench.balance import cluster
from fdn.bench.plan import ANSWER_S, in_turn
from fdn.bench.service_nodes import SLICE_S

__all__ = ("POLICIES", "StormPlan", "measure_storm", "recovery_s")

_INSISTENT: Final = {"retries": 3, "eject_after": 0}
POLICIES: Final[Mapping[str, Mapping[str, Any]]] = {
    "no retries": {"eject_after": 0},
    "no budget": {**_INSISTENT, "retry_share_max": 10.0},
    "budget": _INSISTENT,
    "budget, breaker": {**_INSISTENT, "breaker_share": 0.5, "breaker_open_s": 0.25},
    "budget, 12 at once": {**_INSISTENT, "calls_max": 12},
}
_BACK: Final = 0.9  # of what was answered in a second before the storm is recovered


@dataclasses.dataclass(frozen=True, slots=True)
class StormPlan:
    """One run.

    Attributes:
        instances: How many, a process each.
        work_s: What a call takes.
        workers: Calls that an instance works on at once.
        load: Which part of what they can do is asked for.
        slow: How many times as long a call takes during the storm.
        deadline_s: Of a call.
        try_timeout_s: Of a single try.
        storm_s: Seconds for which it is slow. Before, it is watched for half as long; afterwards, for as long.
        rounds: How often all is done; the medians count.
        say: Told what begins.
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
        """Seconds before the storm; enough to count what is answered."""
        return max(self.storm_s / 2, 3 * SLICE_S)

    @property
    def rate(self) -> float:
        """Calls a second."""
        return self.load * self.instances * self.workers / self.work_s


def measure_storm(plan: StormPlan) -> dict[str, Any]:
    """For each policy the goodput, the tries for each call during the storm, and the time to recover."""
    rounds: dict[str, list[dict[str, Any]]] = collections.defaultdict(list)
    seconds = plan.calm_s + 2 * plan.storm_s
    with cluster(plan.instances, plan.work_s, plan.workers) as (instances, caller):

        def all_take(work_s: float) -> int:
            """Calls begun so far."""
            return sum(one.ask("work", ANSWER_S, work_s=work_s)["begun"] for one in instances)

        for number in range(plan.rounds):
            for name in in_turn(POLICIES, number):
                plan.say(f"round {number + 1} of {plan.rounds}: {name}")
                policy = {**POLICIES[name], "try_timeout_s": plan.try_timeout_s}
                asked = {"policy": policy, "rate": plan.rate, "deadline_s": plan.deadline_s, "seed": number}
                pause = threading.Event()
                caller.tell("calls", seconds=seconds, **asked)
                pause.wait(plan.calm_s)
                before = all_take(plan.work_s * plan.slow)
                pause.wait(plan.storm_s)
                begun = all_take(plan.work_s) - before
                result = caller.answer(seconds + ANSWER_S)
                rounds[name].append(_figures(plan, result["slices"], begun))
    return {
        "plan": {key: value for key, value in dataclasses.asdict(plan).items() if key != "say"} | {"rate": plan.rate},
        "rows": [
            {"policy": name, **{key: round(statistics.median(one[key] for one in of), 3) for key in of[0]}}
            for name, of in rounds.items()
        ],
    }


def recovery_s(slices: Sequence[int], rate: float, over_at_s: float) -> float:
    """Seconds from the end of the storm until a second begins in which nearly as much is answered as before it.

    If there is none, all that was measured.

    Args:
        slices: Answers, for each `SLICE_S`.
        rate: Answers a second before the storm.
        over_at_s: When it ended.
    """
    first, width = round(over_at_s / SLICE_S), round(1.0 / SLICE_S)
    for begin in range(first, len(slices) - width + 1):
        if sum(slices[begin : begin + width]) >= _BACK * rate:
            return (begin - first) * SLICE_S
    return (len(slices) - first) * SLICE_S


def _figures(plan: StormPlan, slices: Sequence[int], begun: int) -> dict[str, float]:
    calm, over = round(plan.calm_s / SLICE_S), round((plan.calm_s + plan.storm_s) / SLICE_S)
    could_do = plan.instances * plan.workers / (plan.work_s * plan.slow)
    calm_per_s = sum(slices[1:calm]) / (
        plan.calm_s - SLICE_S
    )  # without the first, when there was nothing to answer yet
    return {
        "calm_per_s": calm_per_s,
        "storm_per_s": sum(slices[calm:over]) / plan.storm_s,
        "could_do_per_s": could_do,
        "begun_per_s": begun / plan.storm_s,
        "recovery_s": recovery_s(slices, calm_per_s, plan.calm_s + plan.storm_s),
    }
