"""Chooses the thresholds of the outlier detector by leave-one-category-out cross-validation. Pure.

A *category* is a folder of series with one origin. Its series resemble each other, and may show the same incident. So
each category is scored with the thresholds that all other categories have chosen.
"""

import statistics
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from fdn.services.foresight.detectors import OutlierThresholds
from tools.benches.scores import AlertTally

__all__ = ("CANDIDATES", "FALSE_ALARMS_MAX", "SeriesCategory", "cross_validate")

# The order is that of preference: the greatest weight for the median rule first, and then the most sensitive.
CANDIDATES: Final = tuple(OutlierThresholds(iqrs, widths) for iqrs in (5, 7, 10, 14, 20) for widths in (0.6, 0.8, 1.0))
FALSE_ALARMS_MAX: Final = {"cloudmon": 0.26, "nab": 0.21}  # a series and day, by data set: the rates of version 0.4.0
_TIE: Final = 0.01  # a smaller difference of accuracy is about two incidents, and counts as none


class SeriesCategory(NamedTuple):
    """A folder of a data set."""

    data_set: str
    name: str


_Tallies = Mapping[SeriesCategory, AlertTally]


def cross_validate(tallies: Mapping[OutlierThresholds, _Tallies]) -> dict[str, Any]:
    """Return the choice of all categories together, and the cross-validated scores of each data set.

    Args:
        tallies: The tally of each category under each candidate. The candidates are in the order of preference.
    """
    categories = list(next(iter(tallies.values())))
    chosen = _choose(tallies, categories)
    chosen_without = {it: _choose(tallies, [other for other in categories if other != it]) for it in categories}
    held_out = {it: tallies[thresholds][it] for it, thresholds in chosen_without.items()}
    return {
        "chosen": chosen._asdict(),
        "folds": len(categories),
        "folds_with_that_choice": sum(it == chosen for it in chosen_without.values()),
        "cross_validated": _scores(held_out, categories),
        "in_sample": _scores(tallies[chosen], categories),
    }


def _choose(tallies: Mapping[OutlierThresholds, _Tallies], training: Collection[SeriesCategory]) -> OutlierThresholds:
    """Return the first of the most accurate candidates within the limits of false alarms, or else the last one."""
    accuracies = {}
    for thresholds, by_category in tallies.items():
        scores = _scores(by_category, training)
        if all(it["false_alarms_a_day"] <= FALSE_ALARMS_MAX[name] for name, it in scores.items()):
            accuracies[thresholds] = statistics.fmean(it["balanced_accuracy"] for it in scores.values())
    best = max(accuracies.values(), default=0.0)
    return next((it for it, accuracy in accuracies.items() if accuracy >= best - _TIE), list(tallies)[-1])


def _scores(tallies: _Tallies, categories: Collection[SeriesCategory]) -> dict[str, dict[str, float]]:
    """Return the scores of these categories, by data set."""
    return {
        name: AlertTally.total(tallies[it] for it in categories if it.data_set == name).figures()
        for name in sorted({it.data_set for it in categories})
    }
