"""The load benchmark: open-loop call latency in a loaded cluster, with and without concurrent bulk traffic.

"Load" is the share of the machine's CPU time that the cluster uses, not a share of the highest call rate. The two
differ because queued messages are batched: at high rates a call costs a fraction of a lone call. The processors are
therefore busy long before the rate peaks.

Three states take turns: `quiet` (calls at the planned load), `bulk` (the same calls beside large objects), and
`by_rate` (calls at the same share of the highest rate).
"""

import contextlib
import dataclasses
import math
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S, ROUNDS, announced_rounds, rotated, start_members
from fdn.bench.round_statistics import median_of, tail, tail_of_rounds, total_outcomes
from fdn.bench.worker import BenchProcess

__all__ = ("LoadPlan", "LoadRun", "measure_load")

_IN_FLIGHT: Final = 32  # concurrent calls per node in the closed loop
# The fractions of the closed-loop rate that are tried in an open loop. Calls that arrive one by one batch less, and
# cost more. The capacity is the highest rate that the cluster sustains.
_STEPS: Final = (0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
_STEP_S: Final = 0.7
_SUSTAINED_SHARE: Final = 0.95  # a rate is sustained if this share of the calls has its reply when the step ends
_SEARCH_RANGE: Final = 32  # the search for the planned load's rate starts at the capacity divided by this
_BISECTION_STEPS: Final = 5  # geometric bisection steps; the last interval is about a tenth of the rate
_STATES: Final = ("quiet", "bulk", "by_rate")


@dataclasses.dataclass(frozen=True, slots=True)
class LoadPlan:
    """The options of one run of the load benchmark.

    Attributes:
        nodes: The number of nodes, one process each. Every node serves calls, and calls the others.
        load: The share of the machine's CPU time that the calls should use.
        size: Bytes of data in each request and each reply.
        duration_s: Seconds spent on each state, summed over all rounds.
        bulk_size: Bytes of each bulk object that the first node sends to the second.
        bulk_mb_s: The rate of the bulk traffic, in 10**6 bytes a second.
        rounds: The number of rounds.
        say: Called with a progress message when a step begins.
    """

    nodes: int = 5
    load: float = 0.5
    size: int = 64
    duration_s: float = 6.0
    bulk_size: int = 8 * 1024 * 1024
    bulk_mb_s: float = 200.0
    rounds: int = ROUNDS
    say: Callable[[str], None] = lambda text: None


def measure_load(plan: LoadPlan) -> dict[str, Any]:
    """Start the processes, find the capacity and the planned load's rate, and measure in rounds.

    Returns:
        `closed_loop_per_s` is the closed-loop rate of all nodes together, and `capacity_per_s` the highest open-loop
        rate that they sustain. Each of the states `quiet`, `bulk` and `by_rate` has `offered_per_s`, `outcomes`,
        `bulk_mb_s` and `busy` (the nodes' share of the machine's CPU time). Each also has latencies from the due time:
        `p50_us` and `p99_us` are medians of the rounds, while `p999_us` and `max_us` cover all rounds. `rounds` has
        every round's percentiles.
    """
    with _members(plan) as members:
        run = LoadRun(plan, members)
        plan.say("capacity")
        run.closed_loop(min(0.5, plan.duration_s))  # warm-up
        closed = run.closed_loop(min(2.0, plan.duration_s))
        capacity = run.capacity(closed, min(_STEP_S, plan.duration_s))
        plan.say("searching for the rate of the planned load")
        rate = run.rate(capacity, min(_STEP_S, plan.duration_s))
        rates = {"quiet": rate, "bulk": rate, "by_rate": plan.load * capacity}
        rounds: dict[str, list[dict[str, Any]]] = {state: [] for state in _STATES}
        for number in announced_rounds(plan.rounds, plan.say):
            for state in rotated(_STATES, number):
                rounds[state].append(run.calls(state, rates[state], plan.duration_s / plan.rounds))
    return {
        "nodes": plan.nodes,
        "load": plan.load,
        "size": plan.size,
        "closed_loop_per_s": round(closed),
        "capacity_per_s": round(capacity),
        **{state: _report(of) for state, of in rounds.items()},
        "rounds": [{state: _tail(of[number]) for state, of in rounds.items()} for number in range(plan.rounds)],
    }


class LoadRun:
    """The measurements on a running cluster whose members call each other. They have the role `load-member`."""

    def __init__(self, plan: LoadPlan, members: Sequence[BenchProcess]) -> None:
        self._plan = plan
        self._members = members

    def capacity(self, closed: float, seconds: float) -> float:
        """Return the highest sustained open-loop rate, or the lowest rate tried if none is sustained.

        `closed` is the closed-loop rate, and `seconds` the duration of each step.
        """
        rates = [closed * step for step in _STEPS]
        sustained = rates[0]
        for rate in rates:
            one = self.calls("quiet", rate, seconds)
            # `in_time` counts the calls that had their reply when the step ended.
            if one["in_time"] < _SUSTAINED_SHARE * one["outcomes"].total():
                break
            sustained = rate
        return sustained

    def rate(self, capacity: float, seconds: float) -> float:
        """Find by bisection the call rate that uses the planned share of the CPU time."""
        low, high = capacity / _SEARCH_RANGE, capacity
        for _ in range(_BISECTION_STEPS):
            middle = math.sqrt(low * high)
            if self.calls("quiet", middle, seconds)["busy"] < self._plan.load:
                low = middle
            else:
                high = middle
        return low

    def closed_loop(self, seconds: float) -> float:
        """Return the calls a second of all members together, with a constant number in flight."""
        for member in self._members:
            member.send("capacity", size=self._plan.size, seconds=seconds, in_flight=_IN_FLIGHT)
        replies = [member.read_reply(REPLY_TIMEOUT_S) for member in self._members]
        return sum(float(one["answered"] / one["elapsed_s"]) for one in replies)

    def calls(
        self, state: str, rate: float, seconds: float, meanwhile: Callable[[], None] = lambda: None
    ) -> dict[str, Any]:
        """Run one open-loop round at a total of `rate` calls a second, and call `meanwhile` while it runs.

        In the state "bulk", the first member also sends bulk objects to the second.
        """
        plan = self._plan
        bulk = {"bulk_to": "node-2", "bulk_size": plan.bulk_size, "bulk_mb_s": plan.bulk_mb_s}
        for number, member in enumerate(self._members):
            bulk_arguments = bulk if state == "bulk" and number == 0 else {}
            member.send("calls", size=plan.size, rate=rate / plan.nodes, seconds=seconds, **bulk_arguments)
        meanwhile()
        replies = [member.read_reply(REPLY_TIMEOUT_S + seconds) for member in self._members]
        outcomes = total_outcomes(replies)
        return {
            "outcomes": outcomes,
            "durations_s": sorted(us / 1e6 for one in replies for us in one["durations_us"]),
            "in_time": sum(one["in_time"] for one in replies),
            "offered_per_s": outcomes.total() / seconds,
            # The members' share of the machine's CPU time, from 0 to 1.
            "busy": sum(one["cpu_s"] / one["elapsed_s"] for one in replies) / (os.process_cpu_count() or 1),
            "bulk_mb_s": sum(one["bulk_bytes"] for one in replies) / seconds / 1e6,
        }


def _report(rounds: Sequence[dict[str, Any]]) -> dict[str, Any]:

    return {
        "offered_per_s": median_of(rounds, "offered_per_s", 1),
        "busy": median_of(rounds, "busy", 3),
        "outcomes": dict(total_outcomes(rounds)),
        **tail_of_rounds([one["durations_s"] for one in rounds]),
        "bulk_mb_s": median_of(rounds, "bulk_mb_s", 1),
    }


def _tail(one: dict[str, Any]) -> dict[str, Any]:
    return {**tail(one["durations_s"]), "bulk_mb_s": round(one["bulk_mb_s"], 1)}


@contextlib.contextmanager
def _members(plan: LoadPlan) -> Iterator[list[BenchProcess]]:
    with contextlib.ExitStack() as stack:
        names = [f"node-{number}" for number in range(1, plan.nodes + 1)]
        members = start_members(stack, "load-member", [{"name": name, "seed": seed} for seed, name in enumerate(names)])
        for member in members:
            member.request("ready", REPLY_TIMEOUT_S, names=names)
        yield members
