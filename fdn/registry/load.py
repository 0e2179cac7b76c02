"""Quantises a service's load, so that changes are published seldom. Pure."""

from typing import Final

__all__ = ("QuantisedLoad",)

_NEW_SHARE: Final = 0.4  # weight of a new measurement in the moving average
_STEP: Final = 0.2  # the average must differ this much from the published load


class QuantisedLoad:
    """The smoothed and quantised load of one service, as it is published.

    Attributes:
        published: The published load, from 0 (idle) to 10 (full).
    """

    __slots__ = ("_average", "published")

    def __init__(self) -> None:
        self._average = 0.0
        self.published = 0

    def update(self, measured: float) -> bool:
        """Record a measurement from 0 to 1 (more counts as 1), and return whether the published load changed."""
        self._average += _NEW_SHARE * (min(measured, 1.0) - self._average)
        tenths = round(self._average * 10)
        # Always publish a change to idle or full, however small the step.
        if tenths == self.published or (abs(self._average - self.published / 10) < _STEP and tenths not in (0, 10)):
            return False
        self.published = tenths
        return True
