"""Availability, percentiles and outages, as the soak's client sees them. The module reads no clock."""

import collections
import dataclasses
import itertools
from typing import Any, Final

__all__ = ("Outage", "SoakFigures", "percentile")

_SLOW_S: Final = 1.0  # a slower request counts as part of an outage
_PERCENTILES: Final = {"p50_ms": 0.5, "p99_ms": 0.99, "max_ms": 1.0}


@dataclasses.dataclass(slots=True)
class Outage:
    """A period that is covered without a gap by slow or failed requests.

    Attributes:
        began_at: The start of the earliest request.
        ended_at: The end of the last request.
        requests: The number of those requests, by kind.
    """

    began_at: float
    ended_at: float
    requests: collections.Counter[str]


class SoakFigures:
    """The counts, latencies and outages of one run.

    Attributes:
        tried: The number of operations, by kind.
        failed: The number of failed first attempts, by kind and error.
        slow: The number of operations whose first attempt did not succeed within a second.
        latencies: For each kind, a histogram of milliseconds. Rounding to three significant digits keeps it small.
        outages: The outages, in order.
    """

    def __init__(self) -> None:
        self.tried = collections.Counter[str]()
        self.failed = collections.Counter[tuple[str, str]]()
        self.slow = 0
        self.latencies = collections.defaultdict[str, collections.Counter[float]](collections.Counter)
        self.outages: list[Outage] = []

    def record_end(self, kind: str, began_at: float, now: float, *, has_failed: bool) -> None:
        """Record an operation's duration, retries included. A slow or failed operation begins or extends an outage."""
        self.latencies[kind][float(f"{1000 * (now - began_at):.3g}")] += 1
        if not has_failed and now - began_at <= _SLOW_S:
            return
        self.slow += 1
        outage = Outage(began_at, now, collections.Counter([kind]))
        while self.outages and self.outages[-1].ended_at >= outage.began_at:
            earlier = self.outages.pop()
            outage.began_at = min(outage.began_at, earlier.began_at)
            outage.requests += earlier.requests
        self.outages.append(outage)

    def summary(self, began_at: float) -> dict[str, Any]:
        """Return the figures as plain values. The times of outages count from `began_at`."""
        tried = self.tried.total()
        return {
            "operations": tried,
            "availability": round(1 - self.failed.total() / tried, 5) if tried else 0.0,
            "kinds": [self._row(kind) for kind in sorted(self.tried)],
            "outages": [
                {
                    "at_s": round(it.began_at - began_at, 1),
                    "duration_s": round(it.ended_at - it.began_at, 1),
                    "requests": dict(it.requests),
                }
                for it in self.outages
            ],
        }

    def _row(self, kind: str) -> dict[str, Any]:
        errors = {error: count for (of, error), count in self.failed.items() if of == kind}
        times = {name: percentile(self.latencies[kind], share) for name, share in _PERCENTILES.items()}
        counts = {"operations": self.tried[kind], "failed": sum(errors.values())}
        availability = round(1 - counts["failed"] / counts["operations"], 5)
        return {"kind": kind, **counts, **times, "availability": availability, "errors": errors}


def percentile(counts: collections.Counter[float], share: float) -> float:
    """Return the smallest value that `share` of the counted values do not exceed, or 0 without any."""
    values = sorted(counts)
    rank = share * counts.total()
    reached = itertools.accumulate(counts[it] for it in values)
    return next((value for value, count in zip(values, reached, strict=True) if count >= rank), 0.0)
