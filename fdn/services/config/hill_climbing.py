"""Hill climbing for `fdn config learn`: chooses the next value to try for a bounded number. Pure.

Each experiment is a trial of a neighbouring value. The best value may depend on the load, so results are kept for each
*load class*: the call rate of a node, rounded to a power of 4. The next value is the first of these:

1. The last winner in this load class, if the current value differs from it and it lies within the bounds.
2. One step up, unless a value there has lost against the current value.
3. One step down, under the same condition.

A value *loses* as a trial that is not kept, or by being replaced by a kept one. So after a successful step up, the
climb does not step back down.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.errors import BadRequest
from fdn.services.config.model import Experiment

__all__ = ("best_values", "load_class", "next_value")

_STEPS: Final = 10  # steps across the field's range


def load_class(calls_per_s: float) -> int:
    """Return the load class of a call rate: the nearest power of 4, or 0 below one call a second."""
    return 0 if calls_per_s < 1 else int(4 ** round(math.log(calls_per_s, 4)))


def best_values(experiments: Sequence[Experiment]) -> dict[int, float]:
    """Return the winner of the last experiment in each load class."""
    return {each.load: each.tried if each.kept else each.before for each in experiments}


def next_value(field: Mapping[str, Any], load: int, experiments: Sequence[Experiment]) -> float | None:
    """Return the value to try at this load, or None if both neighbours of the current value have lost.

    Args:
        field: The path's row from `fdn.config.get`.
        load: The load class.
        experiments: The experiments with this path, oldest first.

    Raises:
        BadRequest: The path is not a number with two bounds.
    """
    value, low, high = field["value"], field.get("ge", field.get("gt")), field.get("le", field.get("lt"))
    if low is None or high is None or not isinstance(value, int | float) or field["path"].startswith("fdn."):
        raise BadRequest(
            f"{field['path']} is not a bounded number of an fdn.Config", hint="declare fdn.option(ge=..., le=...)"
        )
    # a wide range is crossed in geometric steps, and a narrow one in linear steps
    if low > 0 and high >= _STEPS * low:
        factor = min(2.0, (high / low) ** (1 / _STEPS))
        up, down = value * factor, value / factor
    else:
        up, down = value + (high - low) / _STEPS, value - (high - low) / _STEPS
    if field["type"] == "int":
        up, down = max(round(up), value + 1), min(round(down), value - 1)
    else:
        up, down = float(f"{up:.6g}"), float(f"{down:.6g}")
    here = [each for each in experiments if each.load == load]
    if (remembered := best_values(here).get(load, value)) != value and low <= remembered <= high:
        return remembered
    losers = [it.before if it.kept else it.tried for it in here if (it.tried if it.kept else it.before) == value]
    for candidate in (min(up, high), max(down, low)):
        # a direction is exhausted if a value within 1.5 steps of it has lost against the current value
        has_lost = candidate != value and any(0 < (it - value) / (candidate - value) < 1.5 for it in losers)
        if not has_lost and candidate not in (value, field.get("gt"), field.get("lt")):
            return candidate
    return None
