"""The slope of a resource over a long run, with its 95 % confidence interval."""

import math
import statistics
from collections.abc import Sequence
from typing import Final

__all__ = ("slope_of",)

# Student's t at 97.5 %, by degrees of freedom. A number between two rows takes the row below it.
_T_975: Final = {1: 12.71, 2: 4.30, 3: 3.18, 4: 2.78, 5: 2.57, 6: 2.45, 8: 2.31, 10: 2.23, 15: 2.13, 30: 2.04}


def slope_of(hours: Sequence[float], values: Sequence[float]) -> dict[str, float] | None:
    """Fit a line by least squares, or return None for fewer than three points.

    Pass one point for each lap of faults. Samples within a lap depend on each other, which would narrow the interval.
    """
    if (freedom := len(values) - 2) < 1:
        return None
    slope, intercept = statistics.linear_regression(hours, values)
    residual = sum((value - intercept - slope * hour) ** 2 for hour, value in zip(hours, values, strict=True))
    error = math.sqrt(residual / freedom / (statistics.pvariance(hours) * len(hours)))
    margin = error * _T_975[max(row for row in _T_975 if row <= freedom)]
    figures = {"mean": statistics.fmean(values), "per_hour": slope, "low": slope - margin, "high": slope + margin}
    return {name: round(value, 3) for name, value in figures.items()}
