"""The large-body benchmark: the throughput of casts, calls and zero-copy bare pyzmq, for several body sizes."""

import contextlib
import dataclasses
import statistics
from collections.abc import Iterator, Sequence
from typing import Any, Final

from fdn.bench.plan import REPLY_TIMEOUT_S, ROUNDS, Pair, Plan, announced_rounds, endpoints, rotated, start_raw_pair
from fdn.bench.worker import BenchProcess

__all__ = ("KINDS", "SIZES", "LargePlan", "measure_large", "node_pair", "one_round", "rate_row", "rows")

KINDS: Final = ("cast", "call", "raw")
_MIB: Final = 1024 * 1024
SIZES: Final = (64 * 1024, _MIB, 4 * _MIB, 16 * _MIB)


@dataclasses.dataclass(frozen=True, slots=True)
class LargePlan(Plan):
    """The options of one run of the large-body benchmark.

    Attributes:
        sizes: The body sizes to measure, in bytes.
        rounds: The number of rounds for each size and kind.
    """

    sizes: tuple[int, ...] = SIZES
    rounds: int = ROUNDS
    in_flight: int = 4


def measure_large(plan: LargePlan) -> dict[str, Any]:
    """Start the processes, measure in rounds, and stop the processes.

    Returns:
        `rows` has one row for each size and each of `KINDS`. A row has `mb_s` (10**6 received bytes a second, the
        median of the rounds), `lowest`, `highest`, `sent` and `received`. fdn's rows also have `to_raw`, the median of
        each round's ratio to bare pyzmq. `rounds` has every round's rate, and the top-level `sent` and `received` are
        totals.
    """
    rounds: dict[tuple[int, str], list[dict[str, Any]]] = {(size, kind): [] for size in plan.sizes for kind in KINDS}
    with contextlib.ExitStack() as stack:
        endpoint = stack.enter_context(endpoints(plan.transport))
        nodes = stack.enter_context(node_pair(endpoint))
        raw = start_raw_pair(stack, endpoint("z"))
        plan.say("warming up")
        for size, kind in rounds:
            one_round(kind, nodes, raw, {**plan.warm_up(), "size": size, "seconds": 0.05}, plan.in_flight)
        for number in announced_rounds(plan.rounds, plan.say):
            for size, kind in rotated(rounds, number):
                workload = {**plan.round(plan.rounds), "size": size}
                rounds[size, kind].append(one_round(kind, nodes, raw, workload, plan.in_flight))
    every = [one for of in rounds.values() for one in of]
    return {
        "transport": plan.transport,
        "in_flight": plan.in_flight,
        "sent": sum(one["sent"] for one in every),
        "received": sum(one["received"] for one in every),
        "rows": rows(rounds),
        "rounds": [
            {"size": size, "kind": kind, "mb_s": [round(one["mb_s"], 1) for one in of]}
            for (size, kind), of in rounds.items()
        ],
    }


@contextlib.contextmanager
def node_pair(endpoint: Any, shared: bool = True) -> Iterator[Pair]:
    """Start two fdn nodes that exchange large bodies, and stop them on exit."""
    with (
        BenchProcess("large-receiver", endpoint=endpoint("r")) as receiver,
        BenchProcess("large-sender", endpoint=endpoint("s"), join=receiver.ready["endpoint"], shared=shared) as sender,
    ):
        yield Pair(receiver, sender)


def one_round(kind: str, nodes: Pair, raw: Pair, workload: dict[str, Any], in_flight: int) -> dict[str, Any]:
    """Run one round of one size and kind. Return `sent`, `received`, `bytes`, `elapsed_s` and `mb_s`."""
    if kind == "raw":
        result = raw.one_way("bulk", "bulk-count", **workload)
    else:
        result = nodes.sender.request(kind, REPLY_TIMEOUT_S, in_flight=in_flight, **workload)
    return {**result, "mb_s": result["bytes"] / result["elapsed_s"] / 1e6}


def rows(rounds: dict[tuple[int, str], list[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Return one row for each size and kind."""
    return [rate_row(size, kind, of, rounds.get((size, "raw"), [])) for (size, kind), of in rounds.items()]


def rate_row(size: int, kind: str, of: Sequence[dict[str, Any]], raw: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Summarise the rounds of one size and kind, and compare them with the rounds of bare ZeroMQ."""
    rates = [one["mb_s"] for one in of]
    row: dict[str, Any] = {
        "size": size,
        "kind": kind,
        "mb_s": round(statistics.median(rates), 1),
        "lowest": round(min(rates), 1),
        "highest": round(max(rates), 1),
        "sent": sum(one["sent"] for one in of),
        "received": sum(one["received"] for one in of),
    }
    if kind != "raw":
        ratios = [one["mb_s"] / other["mb_s"] for one, other in zip(of, raw, strict=True)]
        row["to_raw"] = round(statistics.median(ratios), 3)
    return row
