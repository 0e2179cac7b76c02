"""Measures criteria of the roadmap, and fails if one is missed."""

import importlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from tools.runs import NONE, SOME, RunParser, Targets, at_least, at_most, below, equal, report, table

__all__ = ("run", "verdict")

# The modules of this package.
_PARTS: Final = ("dashboard", "demand", "erlang", "memory", "race", "routing")

verdict: Final = Targets(
    {
        "dashboard.*.longest_s": below(2),
        "demand.saved_at_equal_p99": at_least(0.01),
        "erlang.to_fdn.*.outage": at_least(10),
        "erlang.to_fdn.*.idle_bytes": at_least(1 / 0.7),
        "memory.*.peak_ratio": at_most(0.7),
        "memory.*.after_ratio": at_most(0.7),
        "race.*.lost_updates": SOME,
        "race.*.pairs_in_order": equal(1),
        "routing.*.saved": at_least(0),
        "routing.*.lost": NONE,
    }
)


def run(arguments: Sequence[str]) -> int:
    """Print the figures of the chosen parts."""
    parser = RunParser("bench roadmap", __doc__)
    parser.names("--parts", _PARTS, "only these; all take half an hour", _PARTS)
    options = parser.parse_args(arguments)
    result = {part: importlib.import_module(f"{__package__}.{part}").measure() for part in options.parts}
    misses = {path: why for path, why in verdict(result).items() if path.partition(".")[0] in result}
    return report(options.json, result, misses, _lay_out)


def _lay_out(result: Mapping[str, Any]) -> list[str]:
    return [line for part, figures in result.items() for line in (part, *table(figures), "")]
