"""The cast benchmark: one-way messages to each kind of handler and over bare pyzmq, interleaved in one run."""

from typing import Any

from fdn.bench.figures import median_of, ratios
from fdn.bench.plan import ANSWER_S, ROUNDS, Pair, Plan, pairs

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
    results: dict[str, list[dict[str, Any]]] = {kind: [] for kind in plan.kinds}
    with pairs(plan) as made:
        plan.say("warming up")
        for kind in results:
            _one_round(plan.handler(kind), made[kind], plan.warm_up())
        for number in range(1, ROUNDS + 1):
            plan.say(f"round {number} of {ROUNDS}")
            # Interleaved, so that a machine that is busier for a while is so for all of them.
            for kind, rounds in results.items():
                rounds.append(_one_round(plan.handler(kind), made[kind], plan.round()))
    first, *rest = plan.handlers
    return {
        **_summary(results[first], first),
        "transport": plan.transport,
        "clients": plan.clients,
        "size": plan.size,
        **{handler: _summary(results[handler], handler) for handler in rest},
        **({"keys": _summary(results["keys"], first) | {"of_without": _cost(results, first)}} if plan.keys else {}),
        "raw": _summary(results["raw"]),
        "rounds": [
            {kind: round(results[kind][number]["messages_per_s"]) for kind in results} for number in range(ROUNDS)
        ],
    }


def _cost(results: dict[str, list[dict[str, Any]]], handler: str) -> dict[str, float]:
    return ratios(zip(results["keys"], results[handler], strict=True), ("messages_per_s", "cpu_us"))


def _one_round(kind: str, pair: Pair, amount: dict[str, Any]) -> dict[str, Any]:
    if kind == "raw":
        pair.receiver.tell("count")
        result = pair.sender.ask("cast", ANSWER_S, **amount)
        counted = pair.receiver.answer(ANSWER_S)
        # Both read the machine's one monotonic clock.
        elapsed_s = counted["ended_at"] - result["started_at"]
        result = {"sent": result["sent"], "received": counted["received"], "elapsed_s": elapsed_s}
    else:
        result = pair.sender.ask("cast", ANSWER_S, handler=kind, **amount)
        result["cpu_us"] = result["cpu_s"] / result["received"] * 1e6
    result["messages_per_s"] = result["received"] / result["elapsed_s"]
    return result


def _summary(rounds: list[dict[str, Any]], handler: str = "") -> dict[str, Any]:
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
