"""The range check that the settings of all protocols share."""

import dataclasses
import math
from collections.abc import Collection
from typing import Any

__all__ = ("check_positive",)


def check_positive(settings: Any, *, may_be_0: Collection[str] = (), skipped: Collection[str] = ()) -> None:
    """Check that each field of a dataclass is a finite number above 0.

    Raises:
        ValueError: A field is out of range.
    """
    for field in dataclasses.fields(settings):
        value = getattr(settings, field.name)
        is_exempt = field.name in skipped or (value == 0 and field.name in may_be_0)
        if not is_exempt and not (math.isfinite(value) and value > 0):
            raise ValueError(f"{field.name} is {value}; it must be above 0")
