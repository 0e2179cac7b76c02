"""Measures criteria of the roadmap, and fails if one is missed."""

import importlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from tools.benches.roadmap import erlang
from tools.runs import NONE, SOME, RunParser, Targets, announce, at_least, at_most, below, equal, report, table

__all__ = ("run", "verdict")

# The modules of this package.
_PARTS: Final = ("dashboard", "demand", "erlang", "memory", "race", "routing")

verdict: Final = Targets(
    {
        "dashboard.*.longest_s": below(2),
        "demand.saved_at_equal_p99": at_least(0.01),
        "erlang.calls.*.avoid_s": at_most(5),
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
    whole = erlang.ErlangPlan()
    parser.names("--figures", erlang.FIGURES, "erlang: only these", whole.figures)
    parser.names("--systems", erlang.SYSTEMS, "erlang: only these", whole.systems)
    parser.add_argument("--sizes", type=_sizes, default=whole.sizes, metavar="N,N", help="erlang: the nodes (6,36)")
    parser.option("--rounds", whole.rounds, "erlang: the cuts of each cluster", least=1)
    parser.option("--idle-s", whole.idle_s, "erlang: the seconds over which idle bytes are counted", least=1)
    parser.option("--side", whole.side, "erlang: the nodes on one side of a cut; 0 is half of them", least=0)
    options = parser.parse_args(arguments)
    plan = erlang.ErlangPlan(**{field: getattr(options, field) for field in whole._fields})
    result = {}
    for part in options.parts:
        module = importlib.import_module(f"{__package__}.{part}")
        result[part] = module.measure(plan) if module is erlang else announce(part, module.measure())
    misses = {path: why for path, why in verdict(result).items() if _is_requested(path, options.parts, plan)}
    return report(options.json, result, misses, _lay_out)


def _sizes(text: str) -> tuple[int, ...]:
    sizes = tuple(map(int, text.replace(",", " ").split()))
    if min(sizes) < 2:
        raise ValueError(text)
    return sizes


def _is_requested(path: str, parts: Collection[str], plan: erlang.ErlangPlan) -> bool:
    """Return whether the options include the figure at `path`. Only such a figure can miss its target."""
    part, *_, figure = path.split(".")
    if part != "erlang" or part not in parts:
        return part in parts
    if figure == "avoid_s":
        return "cut" in plan.figures and "fdn" in plan.systems
    is_compared = "fdn" in plan.systems and len(plan.systems) > 1
    return is_compared and ("cut" if figure == "outage" else "idle") in plan.figures


def _lay_out(result: Mapping[str, Any]) -> list[str]:
    return [line for part, figures in result.items() for line in (part, *table(figures), "")]
