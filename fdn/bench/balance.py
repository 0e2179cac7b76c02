"""The load balancing benchmark: the shares of equal instances, and the tail latency while one instance is slow."""

import collections
import contextlib
import dataclasses
import random
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.bench.figures import median_of, percentile, tail
from fdn.bench.plan import ANSWER_S, in_turn, start_members
from fdn.bench.worker import BenchProcess
from fdn.registry.balancing.pool import Choice, Pool, Traits
from fdn.settings.policy import BALANCES, Policy

__all__ = ("BalancePlan", "cluster", "measure_balance", "pick")

_ROUNDS: Final = 3
_PICKS: Final = 100_000
_EQUALS: Final = 10  # instances among which they are made
_DEADLINE_S: Final = 5.0
_WARM_UP_S: Final = 0.5
# What is measured: calls with a key have nothing to show here, and a hedge helps whatever the balance.
_POLICIES: Final = {balance: {"balance": balance} for balance in BALANCES if balance != "hash"} | {
    "round-robin, hedged": {"hedge_after_s": 0.05}
}


@dataclasses.dataclass(frozen=True, slots=True)
class BalancePlan:
    """One run.

    Attributes:
        instances: How many, a process each; the last one is slow.
        slow: How many times as long it takes.
        work_s: What a call takes at the others.
        workers: Calls that an instance works on at once.
        rate: Calls a second, at random times.
        duration_s: Seconds for each balance, over all rounds.
        say: Told what begins.
    """

    instances: int = 4
    slow: float = 10.0
    work_s: float = 0.02
    workers: int = 8
    rate: float = 100.0
    duration_s: float = 6.0
    say: Callable[[str], None] = lambda text: None


def measure_balance(plan: BalancePlan) -> dict[str, Any]:
    """For each balance the latencies and the slow instance's share; and what picks alone cost and come to."""
    seconds = plan.duration_s / _ROUNDS
    rounds: dict[str, list[dict[str, Any]]] = collections.defaultdict(list)
    with cluster(plan.instances, plan.work_s, plan.workers) as (instances, caller):
        slow = f"instance-{plan.instances}"
        instances[-1].ask("work", ANSWER_S, work_s=plan.work_s * plan.slow)

        def run(policy: dict[str, Any], seconds: float, seed: int) -> dict[str, Any]:
            asked = {"policy": policy, "rate": plan.rate, "seconds": seconds, "deadline_s": _DEADLINE_S, "seed": seed}
            return caller.ask("calls", ANSWER_S + seconds, **asked)

        for number in range(_ROUNDS):
            for name in in_turn(_POLICIES, number):
                plan.say(f"round {number + 1} of {_ROUNDS}: {name}")
                run(_POLICIES[name], min(_WARM_UP_S, seconds), number)
                result = run(_POLICIES[name], seconds, number)
                answered = sum(result["answered_by"].values())
                share = result["answered_by"].get(slow, 0) / max(1, answered)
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
        "picks": [pick(balance, _PICKS, _EQUALS) for balance in BALANCES],
    }


def pick(balance: str, picks: int, instances: int) -> dict[str, Any]:
    """Picks among equal instances, alone in this process: the largest share beside the mean, and what one costs."""
    pool = Pool(Policy(), 0.0)
    backends = [pool.backend(f"instance-{number}", Traits(), 0.0) for number in range(instances)]
    choice = Choice(pool, backends, Policy(balance=balance), {}, time.monotonic, random.Random(1))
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
    """Instances of a service, and a node that calls them."""
    with contextlib.ExitStack() as stack:
        own = [{"name": f"instance-{number + 1}"} for number in range(count)]
        instances = start_members(stack, "service-instance", own, work_s=work_s, workers=workers)
        join = instances[0].ready["endpoint"]
        yield instances, stack.enter_context(BenchProcess("service-caller", endpoint="tcp://127.0.0.1:0", join=join))


def _failed(outcomes: dict[str, int]) -> int:
    return sum(count for outcome, count in outcomes.items() if outcome != "answered")
