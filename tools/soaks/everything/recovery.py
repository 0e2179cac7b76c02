"""Measures how soon the rate of operations returns after each fault."""

import statistics
from typing import Any, Final

__all__ = ("RECOVERY_S_MAX", "RateRecord")

RECOVERY_S_MAX: Final = 30
_SHARE_MIN: Final = 0.7  # of the median rate
_WINDOW_S: Final = 5  # a single second may hold only the burst that follows an outage


class RateRecord:
    """The operations in each second of a run, and the second at which each fault ended."""

    def __init__(self) -> None:
        self._totals = [0]
        self._faults: list[tuple[str, int]] = []

    def on_second(self, total: int) -> None:
        """Note the number of operations so far."""
        self._totals.append(total)

    def on_fault_ended(self, kind: str) -> None:
        """Start the clock of a recovery."""
        self._faults.append((kind, len(self._totals) - 1))

    def has_recovered(self) -> bool:
        """Whether the rate has returned since the last fault."""
        return self._recovery_s(self._faults[-1][1]) is not None

    def summary(self) -> dict[str, Any]:
        """Return the median rate, and the seconds of each recovery. None means that the rate never returned."""
        faults = [{"fault": kind, "recovery_s": self._recovery_s(ended_at)} for kind, ended_at in self._faults]
        return {"median_per_s": statistics.median(self._rates() or [0]), "after": faults}

    def _rates(self) -> list[float]:
        return [(late - early) / _WINDOW_S for early, late in zip(self._totals, self._totals[_WINDOW_S:], strict=False)]

    def _recovery_s(self, ended_at: int) -> int | None:
        """Return the seconds from a fault's end to the end of the first window at the usual rate."""
        rates = self._rates()
        least = _SHARE_MIN * statistics.median(rates or [0])
        return next((at + _WINDOW_S for at, rate in enumerate(rates[ended_at:]) if rate >= least > 0), None)
