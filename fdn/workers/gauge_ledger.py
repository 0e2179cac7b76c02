"""Lowers the gauges of work in progress that a dead worker has left raised, because its `finally` cannot run.

Only finished calls tell such a gauge from a stock: each of them raises it and lowers it again.
"""

from typing import Final, TypeAlias

from fdn.metrics.api import GaugeMetric

__all__ = ("GaugeChanges", "GaugeLedger")

# a call's net `inc` and `dec`, by the id of the gauge or its family, and the gauge
GaugeChanges: TypeAlias = dict[tuple[int, GaugeMetric], float]
_ROUNDING: Final = 1e-9  # a smaller sum of a gauge's changes counts as 0
_UNDECIDED_MAX: Final = 1000


class GaugeLedger:
    """Records how the calls of one pool have changed gauges.

    Attributes:
        levels: The ids of the gauges and families that a call has set, or that a finished call has left changed.
    """

    def __init__(self) -> None:
        self.levels: set[int] = set()
        # the ids of the gauges and families that a finished call has changed and restored
        self._balanced: set[int] = set()
        # what dead workers have added to gauges that no finished call has changed
        self._undecided: GaugeChanges = {}

    def on_finished(self, changes: GaugeChanges) -> None:
        """Learn the kinds of gauges from a call that has returned or raised."""
        for (key, _), change in changes.items():
            (self._balanced if abs(change) <= _ROUNDING else self.levels).add(key)
        self._lower()

    def on_death(self, changes: GaugeChanges) -> None:
        """Take back a dead worker's additions, at once or when a finished call shows the gauge's kind."""
        for series, change in changes.items():
            if change > _ROUNDING:
                self._undecided[series] = self._undecided.get(series, 0.0) + change
        self._lower()

    def _lower(self) -> None:
        waiting: GaugeChanges = {}
        for (key, gauge), change in self._undecided.items():
            if key in self.levels:
                continue
            if key in self._balanced:
                gauge.dec(min(change, max(0.0, gauge.read())))  # the program may have reset the gauge
            elif len(waiting) < _UNDECIDED_MAX:
                waiting[key, gauge] = change
        self._undecided = waiting
