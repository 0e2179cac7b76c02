"""The cast benchmark: one-way messages to each kind of handler and over bare pyzmq, interleaved in one run."""

from typing import Any

from fdn.bench.comparison import compare_kinds
from fdn.bench.plan import REPLY_TIMEOUT_S, Pair, Plan
from fdn.bench.round_statistics import median_of

__all__ = ("measure_cast",)


def measure_cast(plan: Plan) -> dict[str, Any]:
    """Start the processes, measure casts in rounds, and stop the processes.

    Returns:
        For the first kind of handler: `messages_per_s` (the median of the rounds), and the totals `sent`, `received`,
        `lost`, `wire_bytes` (sent by the data plane) and `duration_s`. The same figures are under `async` for a second
        kind, under `raw` for bare pyzmq, and under `keys` for nodes with keys, if the plan asks for them. `rounds` has
        every round's rates. Nodes also report `cpu_us`, the CPU time of all processes per message. Under `keys`,
        `of_without` holds each figure's median ratio to the same figure without keys.
    """
    report = compare_kinds(plan, _one_round, _summary, ("messages_per_s", "cpu_us"))
    report["rounds"] = [{kind: round(it["messages_per_s"]) for kind, it in each.items()} for each in report["rounds"]]
    return report


def _one_round(kind: str, pair: Pair, workload: dict[str, Any]) -> dict[str, Any]:
    if kind == "raw":
        result = pair.one_way("cast", "count", **workload)
    else:
        result = pair.sender.request("cast", REPLY_TIMEOUT_S, handler=kind, **workload)
        result["cpu_us"] = result["cpu_s"] / result["received"] * 1e6
    result["messages_per_s"] = result["received"] / result["elapsed_s"]
    return result


def _summary(rounds: list[dict[str, Any]], handler: str) -> dict[str, Any]:
    total = {key: sum(item[key] for item in rounds) for key in rounds[0]}
    summary: dict[str, Any] = {
        "messages_per_s": median_of(rounds, "messages_per_s"),
        "sent": total["sent"],
        "received": total["received"],
        "lost": total["sent"] - total["received"],
    }
    if "wire_bytes" in total:
        summary["wire_bytes"] = total["wire_bytes"]
    if handler:
        summary["cpu_us"] = median_of(rounds, "cpu_us", 1)
        summary["handler"] = handler
    summary["duration_s"] = round(total["elapsed_s"], 3)
    return summary
