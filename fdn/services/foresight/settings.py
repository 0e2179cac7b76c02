"""The `foresight` section of the settings."""

from dataclasses import dataclass
from typing import ClassVar

from fdn.settings.fields import within

__all__ = ("ForesightSettings",)


@dataclass(frozen=True, slots=True, kw_only=True)
class ForesightSettings:
    """`foresight`: the limits of `fdn forecast` and `fdn anomalies`."""

    KEY: ClassVar[str] = "foresight"

    # Number of series of one metric that this node forecasts or searches for anomalies. The largest come first.
    series_max: int = within(50, 1, 10_000)
