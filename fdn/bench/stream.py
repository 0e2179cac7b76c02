"""The streaming call benchmark: a streamed reply read by iterator or by callback, and a request stream."""

import contextlib
import statistics
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S, ROUNDS, Plan, announced_rounds, rotated, start_cluster
from fdn.bench.round_statistics import median_of
from fdn.bench.stream_nodes import KINDS
from fdn.bench.worker import BenchProcess

__all__ = ("measure_stream",)

_ROUNDS: Final = 3 * ROUNDS  # many short rounds, because the contestants differ by only a few per cent


def measure_stream(plan: Plan) -> dict[str, Any]:
    """Start the processes, measure in rounds, and stop the processes.

    Returns:
        For a streamed reply that is read by `async for`: `items_per_s`, the median of the rounds, and `client_us`, the
        client's CPU time per item. The same figures are under `callback` and `function` for the forms that
        `fdn.bench.stream_nodes` describes, and under `request` for a request stream. `iterator_to_callback` and
        `iterator_to_function` are the medians of each round's ratio of the rates. `rounds` has every round.
    """
    results: dict[str, list[dict[str, Any]]] = {kind: [] for kind in KINDS}
    with contextlib.ExitStack() as stack:
        roles = {"s": "stream-server", "c": "stream-client"}
        client = start_cluster(stack, plan.transport, roles, clients=(), has_keys=False)["c"]
        plan.say("warming up")
        for kind in results:
            _one_round(client, kind, plan.warm_up())
        for number in announced_rounds(_ROUNDS, plan.say):
            for kind in rotated(results, number):
                results[kind].append(_one_round(client, kind, plan.round(_ROUNDS)))
    summaries = {kind: _summary(rounds) for kind, rounds in results.items()}
    return {
        **summaries.pop("iterator"),
        "iterator_to_callback": _ratio(results["iterator"], results["callback"]),
        "iterator_to_function": _ratio(results["iterator"], results["function"]),
        "transport": plan.transport,
        "size": plan.size,
        **summaries,
        "rounds": [{kind: results[kind][number] for kind in results} for number in range(_ROUNDS)],
    }


def _one_round(client: BenchProcess, kind: str, workload: dict[str, Any]) -> dict[str, Any]:
    result = client.request(kind, REPLY_TIMEOUT_S, **workload)
    return {
        "items_per_s": round(result["items"] / result["elapsed_s"]),
        "client_us": round(result["used_s"] / result["items"] * 1e6, 2),
        "items": result["items"],
    }


def _summary(rounds: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "items_per_s": median_of(rounds, "items_per_s"),
        "lowest": min(each["items_per_s"] for each in rounds),
        "highest": max(each["items_per_s"] for each in rounds),
        "client_us": median_of(rounds, "client_us", 2),
        "items": sum(each["items"] for each in rounds),
    }


def _ratio(rounds: list[dict[str, Any]], others: list[dict[str, Any]]) -> float:
    ratios = (one["items_per_s"] / other["items_per_s"] for one, other in zip(rounds, others, strict=True))
    middle: float = statistics.median(ratios)
    return round(middle, 3)
