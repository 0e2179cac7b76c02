"""The round loop of the call and cast benchmarks: each kind of handler, nodes with keys, and bare pyzmq.

The contestants take turns in every round, so that a busy period of the machine slows all of them.
"""

from collections.abc import Callable
from typing import Any

from fdn.bench.plan import ROUNDS, Pair, Plan, announced_rounds, pairs
from fdn.bench.round_statistics import ratios

__all__ = ("compare_kinds",)


def compare_kinds(
    plan: Plan,
    one_round: Callable[[str, Pair, dict[str, Any]], dict[str, Any]],
    summary: Callable[[list[dict[str, Any]], str], dict[str, Any]],
    costs: tuple[str, ...],
) -> dict[str, Any]:
    """Start the processes, measure each of `plan.kinds` in every round, and return the report.

    Args:
        one_round: Measures one round, given the kind of handler (or `raw`), the processes and the workload.
        summary: Combines the rounds of one contestant, given its kind of handler, which is "" for bare pyzmq.
        costs: The names of the figures that are compared with and without keys.
    """
    results: dict[str, list[dict[str, Any]]] = {kind: [] for kind in plan.kinds}
    with pairs(plan) as made:
        plan.say("warming up")
        for kind in results:
            one_round(plan.handler(kind), made[kind], plan.warm_up())
        for _ in announced_rounds(ROUNDS, plan.say):
            for kind, rounds in results.items():
                rounds.append(one_round(plan.handler(kind), made[kind], plan.round()))
    first, *rest = plan.handlers
    report = summary(results[first], first) | {"transport": plan.transport, "clients": plan.clients, "size": plan.size}
    report |= {handler: summary(results[handler], handler) for handler in rest}
    if plan.keys:
        of_without = ratios(zip(results["keys"], results[first], strict=True), costs)
        report["keys"] = summary(results["keys"], first) | {"of_without": of_without}
    report["raw"] = summary(results["raw"], "")
    report["rounds"] = [{kind: results[kind][number] for kind in results} for number in range(ROUNDS)]
    return report
