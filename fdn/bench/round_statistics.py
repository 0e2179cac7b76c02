"""Statistics for benchmarks: percentiles within a round, and medians over rounds."""

import collections
import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any, Final

__all__ = (
    "INCIDENT_S",
    "incidents",
    "latency",
    "median_of",
    "percentile",
    "ratio_to_etcd",
    "ratios",
    "tail",
    "tail_of_rounds",
    "total_outcomes",
)

INCIDENT_S: Final = 0.010  # a latency more than this above an idle connection's p99 is an incident


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of `ordered`, which must be ascending and not empty."""
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]


def latency(durations_s: list[float]) -> dict[str, Any]:
    """Return the count, median and p99 of one round's latencies, in microseconds."""
    ordered = sorted(durations_s)
    return {
        "calls": len(ordered),
        "p50_us": percentile(ordered, 0.5) * 1e6,
        "p99_us": percentile(ordered, 0.99) * 1e6,
    }


def tail(durations_s: Sequence[float]) -> dict[str, Any]:
    """Return the count and tail percentiles of one open-loop run, in microseconds; zeros if the run was empty."""
    ordered = sorted(durations_s) or [0.0]
    fractions = {"p50_us": 0.5, "p99_us": 0.99, "p999_us": 0.999, "max_us": 1.0}
    return {"count": len(durations_s)} | {
        name: round(percentile(ordered, fraction) * 1e6, 1) for name, fraction in fractions.items()
    }


def tail_of_rounds(rounds: Sequence[Sequence[float]]) -> dict[str, Any]:
    """Return the `tail` of several rounds. `p50_us` and `p99_us` are medians of the rounds."""
    # One round has too few samples for a p99.9, so the rounds are pooled.
    pooled = tail([duration_s for one in rounds for duration_s in one])
    return pooled | {key: median_of(map(tail, rounds), key, 1) for key in ("p50_us", "p99_us")}


def total_outcomes(results: Iterable[dict[str, Any]]) -> collections.Counter[str]:
    """Return the sum of the results' `outcomes`."""
    return sum((collections.Counter(one["outcomes"]) for one in results), collections.Counter())


def incidents(durations_s: Iterable[float], idle_p99_us: float) -> int:
    """Count the latencies that exceed the p99 of an idle connection by more than `INCIDENT_S`."""
    limit_s = idle_p99_us / 1e6 + INCIDENT_S
    return sum(duration_s > limit_s for duration_s in durations_s)


def median_of(rounds: Iterable[dict[str, Any]], key: str, digits: int = 0) -> float:
    """Return the median of the figure `key` over the rounds, which discards rounds that a busy machine has spoilt."""
    middle: float = statistics.median(item[key] for item in rounds)
    return round(middle, digits or None)


def ratio_to_etcd(ours: Sequence[dict[str, Any]], theirs: Sequence[dict[str, Any]]) -> float | None:
    """Return the median over the rounds of fdn's `p50_ms` divided by etcd's, or None if etcd has no rounds."""
    return ratios(zip(ours, theirs, strict=True), ("p50_ms",))["p50_ms"] if theirs else None


def ratios(rounds: Iterable[tuple[dict[str, Any], dict[str, Any]]], keys: Iterable[str]) -> dict[str, float]:
    """Return for each key the median of first / second, over pairs of rounds that ran back to back.

    A busy period of the machine slows both rounds of a pair, so it barely changes their ratio.
    """
    pairs = list(rounds)
    return {key: round(statistics.median(one[key] / other[key] for one, other in pairs), 2) for key in keys}
