"""The shared memory benchmark: handles compared with frames for the same bytes, and the cost of a handle.

fdn passes shared memory as handles, while bare pyzmq sends zero-copy frames over `ipc`. In both cases the sender fills
a buffer with new bytes, and the receiver reads all of them. A second measurement passes small and large buffers without
reading them.
"""

import contextlib
import dataclasses
import statistics
import time
from typing import Any, Final

from fdn.bench.large import rate_row
from fdn.bench.plan import (
    REPLY_TIMEOUT_S,
    ROUNDS,
    Pair,
    Plan,
    announced_rounds,
    endpoints,
    rotated,
    start_cluster,
    start_raw_pair,
)

__all__ = ("HANDLE_SIZES", "KINDS", "SIZES", "SharedPlan", "measure_shared")

KINDS: Final = ("again", "fresh", "raw")
_MIB: Final = 1024 * 1024
SIZES: Final = (_MIB, 4 * _MIB, 16 * _MIB)
# The largest size stays below the message limit of 1 GiB, which includes the envelope.
HANDLE_SIZES: Final = (_MIB, 32 * _MIB, 1023 * _MIB)
_HANDLE_CALLS: Final = 300
_FIRST_COUNT: Final = 4


@dataclasses.dataclass(frozen=True, slots=True)
class SharedPlan(Plan):
    """The options of one run of the shared memory benchmark.

    Attributes:
        sizes: The sizes of the buffers that are written and read, in bytes.
        handle_sizes: The sizes of the buffers that are passed without being read, in bytes.
        handle_calls: Round trips for each of `handle_sizes`, summed over all rounds.
        rounds: The number of rounds.
    """

    sizes: tuple[int, ...] = SIZES
    handle_sizes: tuple[int, ...] = HANDLE_SIZES
    handle_calls: int = _HANDLE_CALLS
    rounds: int = ROUNDS


def measure_shared(plan: SharedPlan) -> dict[str, Any]:
    """Start the processes, measure in rounds, and stop the processes.

    Returns:
        `rows` has one row for each size and kind. The kinds are `again` (fdn, reusing a buffer once it has been read),
        `fresh` (fdn, a new buffer each time) and `raw` (pyzmq over ipc, reusing a buffer once it has been sent). A row
        has `mb_s` (the median of the rounds), `lowest`, `highest`, `sent` and `received`. fdn's rows also have
        `to_raw`, the median of each round's ratio to pyzmq, and `as_handles`, the number of buffers passed as handles.
        `handles` has each size's round trip `p50_us` and `p99_us`, as medians of the rounds.
    """
    rounds: dict[tuple[int, str], list[dict[str, Any]]] = {(size, kind): [] for size in plan.sizes for kind in KINDS}
    passes: dict[int, list[dict[str, Any]]] = {size: [] for size in plan.handle_sizes}
    with contextlib.ExitStack() as stack:
        roles = {"r": "shared-receiver", "s": "shared-sender"}
        nodes = Pair(*start_cluster(stack, "ipc", roles, clients=(), has_keys=False).values())
        endpoint = stack.enter_context(endpoints("ipc"))
        raw = start_raw_pair(stack, endpoint("z"))
        plan.say("warming up")
        counts = {one: _calibrate_count(one, nodes, raw, plan.duration_s / plan.rounds) for one in rounds}
        for number in announced_rounds(plan.rounds, plan.say):
            for one in rotated(rounds, number):
                rounds[one].append(_one_round(one, nodes, raw, counts[one]))
            for size in rotated(passes, number):
                workload = {"size": size, "count": max(1, plan.handle_calls // plan.rounds)}
                passes[size].append(nodes.sender.request("handles", REPLY_TIMEOUT_S, **workload))
    return {
        "rows": [_row(size, kind, of, rounds[size, "raw"]) for (size, kind), of in rounds.items()],
        "handles": [
            {"size": size}
            | {key: round(statistics.median(one[key] for one in of), 1) for key in ("p50_us", "p99_us")}
            | {"calls": sum(one["calls"] for one in of)}
            for size, of in passes.items()
        ],
    }


def _calibrate_count(one: tuple[int, str], nodes: Pair, raw: Pair, seconds: float) -> int:
    """Return the number of buffers that makes a round of this size and kind last about `seconds`."""
    count = _FIRST_COUNT
    for _ in range(3):
        started = time.perf_counter()
        _one_round(one, nodes, raw, count)
        count = max(2, min(16 * count, round(count * seconds / (time.perf_counter() - started))))
    return count


def _one_round(one: tuple[int, str], nodes: Pair, raw: Pair, count: int) -> dict[str, Any]:
    size, kind = one
    if kind != "raw":
        result = nodes.sender.request("pass", REPLY_TIMEOUT_S, size=size, count=count, again=kind == "again")
    else:
        result = raw.one_way("bulk-fresh", "bulk-read", size=size, count=count)
    return {**result, "mb_s": result["received"] * size / result["elapsed_s"] / 1e6}


def _row(size: int, kind: str, of: list[dict[str, Any]], raw: list[dict[str, Any]]) -> dict[str, Any]:
    row = rate_row(size, kind, of, raw)
    if kind != "raw":
        row["as_handles"] = sum(one["as_handles"] for one in of)
    return row
