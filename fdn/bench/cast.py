"""The cast benchmark: one-way messages to each kind of handler and over bare pyzmq, interleaved in one run."""

from typing import Any

from fdn.bench.comparison import compare_kinds
from fdn.bench.figures import median_of
from fdn.bench.plan import ANSWER_S, Pair, Plan

__all__ = ("measure_cast",)


def measure_cast(plan: Plan) -> dict[str, Any]:
    """Start the processes, measure in rounds, and end them.

    Returns:
        For the first kind of handler `messages_per_s` (the median of the rounds), `sent`, `received`, `lost`,
        `wire_bytes` (sent by the data plane, all rounds together), `duration_s`; the same for a second kind under
        `async`, and for bare pyzmq under `raw`; and every round's rates under `rounds`. Nodes have `cpu_us`, too:
        processor time of both for a message. `keys` is there if the plan says so, with `of_without`: what part that is
        of the same without keys, the median of the rounds.
    """
    report = compare_kinds(plan, _one_round, _summary, ("messages_per_s", "cpu_us"))
    report["rounds"] = [{kind: round(it["messages_per_s"]) for kind, it in each.items()} for each in report["rounds"]]
    return report


def _one_round(kind: str, pair: Pair, amount: dict[str, Any]) -> dict[str, Any]:
    if kind == "raw":
        result = pair.one_way("cast", "count", **amount)
    else:
        result = pair.sender.ask("cast", ANSWER_S, handler=kind, **amount)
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
