"""Quantises a service's load, so that changes are published seldom. Pure."""

from typing import Final

__all__ = ("CoarseLoad",)

_NEW_SHARE: Final = 0.4  # of a new measurement in the average
_STEP: Final = 0.2  # the average has to be so far from what was told


class CoarseLoad:
    """The load of one service as others are told it.

    Attributes:
        told: 0 idle to 10 full.
    """

    __slots__ = ("_average", "told")

    def __init__(self) -> None:
        self._average = 0.0
        self.told = 0

    def take(self, measured: float) -> bool:
        """Take in a measurement, 0 to 1 and above; returns whether others are to be told anew."""
        self._average += _NEW_SHARE * (min(measured, 1.0) - self._average)
        tenths = round(self._average * 10)
        # Always publish a change to idle or full, however small the step.
        if tenths == self.told or (abs(self._average - self.told / 10) < _STEP and tenths not in (0, 10)):
            return False
        self.told = tenths
        return True
