"""The call benchmark: round trips to each kind of handler and over bare pyzmq, sequential and concurrent."""

import functools
from typing import Any

from fdn.bench.comparison import compare_kinds
from fdn.bench.plan import REPLY_TIMEOUT_S, Pair, Plan
from fdn.bench.round_statistics import median_of

__all__ = ("measure_call",)


def measure_call(plan: Plan) -> dict[str, Any]:
    """Start the processes, measure calls in rounds, and stop the processes.

    Returns:
        For the first kind of handler: `calls_per_s` with `in_flight` concurrent calls, and `p50_us` and `p99_us` of
        sequential calls. Each is the median of the rounds. The same figures are under `async` for a second kind, under
        `raw` for bare pyzmq, and under `keys` for nodes with keys, if the plan asks for them. `rounds` has every
        round's figures. Nodes also report `cpu_us`, the CPU time of all processes per concurrent call. Under `keys`,
        `of_without` holds each figure's median ratio to the same figure without keys.
    """
    one_round = functools.partial(_one_round, in_flight=plan.in_flight)
    return compare_kinds(plan, one_round, _summary, ("calls_per_s", "p50_us", "cpu_us")) | {"in_flight": plan.in_flight}


def _one_round(kind: str, pair: Pair, workload: dict[str, Any], in_flight: int) -> dict[str, Any]:
    """Run one round of sequential calls, and one of concurrent calls. `kind` is a kind of handler, or "raw".

    `pair` holds two worker processes; see `fdn.bench.worker`. A bare pyzmq receiver echoes only on command, so it gets
    one command for each half.
    """
    if kind == "raw":
        pair.receiver.send("echo")
        single = pair.sender.request("latency", REPLY_TIMEOUT_S, **workload)
        pair.receiver.read_reply(REPLY_TIMEOUT_S)
        pair.receiver.send("echo")
        many = pair.sender.request("calls", REPLY_TIMEOUT_S, in_flight=in_flight, **workload)
        pair.receiver.read_reply(REPLY_TIMEOUT_S)
    else:
        single = pair.sender.request("latency", REPLY_TIMEOUT_S, handler=kind, **workload)
        many = pair.sender.request("calls", REPLY_TIMEOUT_S, handler=kind, in_flight=in_flight, **workload)
    return {
        "calls_per_s": round(many["calls"] / many["elapsed_s"]),
        "p50_us": round(single["p50_us"], 1),
        "p99_us": round(single["p99_us"], 1),
        "calls": many["calls"] + single["calls"],
        **({"cpu_us": round(many["cpu_s"] / many["calls"] * 1e6, 1)} if "cpu_s" in many else {}),
    }


def _summary(rounds: list[dict[str, Any]], handler: str) -> dict[str, Any]:
    summary: dict[str, Any] = {
        "calls_per_s": median_of(rounds, "calls_per_s"),
        "p50_us": median_of(rounds, "p50_us", 1),
        "p99_us": median_of(rounds, "p99_us", 1),
        "calls": sum(item["calls"] for item in rounds),
    }
    if handler:
        summary |= {"handler": handler, "cpu_us": median_of(rounds, "cpu_us", 1)}
    return summary
