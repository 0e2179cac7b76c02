"""The load balancing benchmark: the shares of equal instances, and the tail latency while one instance is slow."""

import collections
import contextlib
import dataclasses
import random
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S, rotated, start_members
from fdn.bench.round_statistics import median_of, percentile, tail
from fdn.bench.worker import BenchProcess
from fdn.registry.balancing.pool import BackendPool, BackendTraits, InstancePicker
from fdn.settings.policy import BALANCES, Policy

__all__ = ("BalancePlan", "cluster", "measure_balance", "measure_picks")

_ROUNDS: Final = 3
_PICKS: Final = 100_000
_PICK_INSTANCES: Final = 10  # the number of equal instances in the measurement of picks
_DEADLINE_S: Final = 5.0
_WARM_UP_S: Final = 0.5
# The measured policies. "hash" is left out, because these calls have no key. Hedging helps with any strategy.
_POLICIES: Final = {balance: {"balance": balance} for balance in BALANCES if balance != "hash"} | {
    "round-robin, hedged": {"hedge_after_s": 0.05}
}


@dataclasses.dataclass(frozen=True, slots=True)
class BalancePlan:
    """The options of one run of the load balancing benchmark.

    Attributes:
        instances: The number of service instances, one process each. The last instance is slow.
        slow: The factor by which a call takes longer at the slow instance.
        work_s: The duration of a call at the other instances.
        workers: The number of calls that an instance handles concurrently.
        rate: Calls a second, with Poisson arrivals.
        duration_s: Seconds spent on each policy, summed over all rounds.
        say: Called with a progress message when a step begins.
    """

    instances: int = 4
    slow: float = 10.0
    work_s: float = 0.02
    workers: int = 8
    rate: float = 100.0
    duration_s: float = 6.0
    say: Callable[[str], None] = lambda text: None


def measure_balance(plan: BalancePlan) -> dict[str, Any]:
    """Return each policy's latencies and the slow instance's share of calls, and the results of `measure_picks`."""
    seconds = plan.duration_s / _ROUNDS
    rounds: dict[str, list[dict[str, Any]]] = collections.defaultdict(list)
    with cluster(plan.instances, plan.work_s, plan.workers) as (instances, caller):
        slow = f"instance-{plan.instances}"
        instances[-1].request("work", REPLY_TIMEOUT_S, work_s=plan.work_s * plan.slow)

        def run(policy: dict[str, Any], seconds: float, seed: int) -> dict[str, Any]:
            arguments = {
                "policy": policy,
                "rate": plan.rate,
                "seconds": seconds,
                "deadline_s": _DEADLINE_S,
                "seed": seed,
            }
            return caller.request("calls", REPLY_TIMEOUT_S + seconds, **arguments)

        for number in range(_ROUNDS):
            for name in rotated(_POLICIES, number):
                plan.say(f"round {number + 1} of {_ROUNDS}: {name}")
                run(_POLICIES[name], min(_WARM_UP_S, seconds), number)
                result = run(_POLICIES[name], seconds, number)
                replied = sum(result["answered_by"].values())
                share = result["answered_by"].get(slow, 0) / max(1, replied)
                durations_s = sorted(result["durations_s"]) or [0.0]
                figures = {
                    "p90_us": percentile(durations_s, 0.9) * 1e6,
                    "mean_us": sum(durations_s) / len(durations_s) * 1e6,
                    "slow_share": share,
                    "failed": _failed(result["outcomes"]),
                }
                rounds[name].append(tail(durations_s) | figures)
    return {
        "plan": {key: value for key, value in dataclasses.asdict(plan).items() if key != "say"},
        "rows": [
            {
                "balance": name,
                **{key: median_of(of, key) for key in ("count", "mean_us", "p50_us", "p90_us", "p99_us", "max_us")},
                "slow_share": median_of(of, "slow_share", 3),
                "failed": sum(one["failed"] for one in of),
            }
            for name, of in rounds.items()
        ],
        "picks": [measure_picks(balance, _PICKS, _PICK_INSTANCES) for balance in BALANCES],
    }


def measure_picks(balance: str, picks: int, instances: int) -> dict[str, Any]:
    """Measure the balancer alone, in this process, by picking among equal instances.

    Returns:
        `max_to_mean`, the most-picked instance's count divided by the mean count, and `us`, the cost of one pick.
    """
    pool = BackendPool(Policy(), 0.0)
    backends = [pool.backend(f"instance-{number}", BackendTraits(), 0.0) for number in range(instances)]
    choice = InstancePicker(pool, backends, Policy(balance=balance), {}, time.monotonic, random.Random(1))
    counts: collections.Counter[str] = collections.Counter()
    spent_s = -time.perf_counter()
    for _ in range(picks):
        counts[choice.next()] += 1
    spent_s += time.perf_counter()
    return {
        "balance": balance,
        "max_to_mean": round(max(counts.values()) * instances / picks, 3),
        "us": round(spent_s / picks * 1e6, 2),
    }


@contextlib.contextmanager
def cluster(count: int, work_s: float, workers: int) -> Iterator[tuple[list[BenchProcess], BenchProcess]]:
    """Start `count` instances of a service and a node that calls them. Yield the instances and the caller."""
    with contextlib.ExitStack() as stack:
        per_member = [{"name": f"instance-{number + 1}"} for number in range(count)]
        instances = start_members(stack, "service-instance", per_member, work_s=work_s, workers=workers)
        join = instances[0].ready["endpoint"]
        yield instances, stack.enter_context(BenchProcess("service-caller", endpoint="tcp://127.0.0.1:0", join=join))


def _failed(outcomes: dict[str, int]) -> int:
    return sum(count for outcome, count in outcomes.items() if outcome != "answered")
