"""The range check that the settings of all protocols share."""

import math
from collections.abc import Collection

import msgspec

__all__ = ("check_positive",)


def check_positive(settings: msgspec.Struct, *, may_be_0: Collection[str] = (), skipped: Collection[str] = ()) -> None:
    """Check that each field of a Struct is a finite number above 0.

    Raises:
        ValueError: A field is out of range.
    """
    for name in settings.__struct_fields__:
        value = getattr(settings, name)
        is_exempt = name in skipped or (value == 0 and name in may_be_0)
        if not is_exempt and not (math.isfinite(value) and value > 0):
            raise ValueError(f"{name} is {value}; it must be above 0")
