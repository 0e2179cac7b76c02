"""`soak storm`: goodput over time in a retry storm, with and without the callers' limits, on real processes."""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from tools.soaks.load_nodes import pair

__all__ = ("run",)

_CAPACITY: Final = 8 / 0.04  # calls a second of the kind `waiting`
_RATE: Final = 0.7 * _CAPACITY
_SLOW: Final = 5.0
_CALM_S: Final = 3
_TIMEOUT_S: Final = 2.4
_URGENT, _USUAL, _BULK = "2", "0", "-2"
_RETRIES: Final = {"retries": 3, "try_timeout_s": 0.6, "eject_after": 0}
_POLICIES: Final[Mapping[str, dict[str, Any]]] = {
    "no limits": _RETRIES | {"retry_share_max": 10.0},
    "retry budget": _RETRIES,
    "adaptive": _RETRIES | {"adaptive": True},
}


def run(arguments: Sequence[str]) -> int:
    """Run the storm under each policy. Returns 1 if the adaptive limit misses a target."""
    parser = argparse.ArgumentParser(
        prog="python3 -m tools soak storm",
        description=f"A service runs at 70 % of its capacity, and is {_SLOW:g} times slower for a while. Each call "
        "may retry three times. Prints the answered calls of each second: without limits, with the default retry "
        "budget, and with the budget and an adaptive limit. A seventh of the calls are urgent.",
    )
    parser.add_argument("--trigger", type=int, default=6, metavar="SECONDS", help="how long the service is slow (6)")
    parser.add_argument("--after", type=int, default=10, metavar="SECONDS", help="how long to watch afterwards (10)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of the table")
    options = parser.parse_args(arguments)
    if min(options.trigger, options.after) < 3:
        parser.error("--trigger and --after need at least 3 seconds")
    rows = {name: _storm(name, options.trigger, options.after) for name in _POLICIES}
    ours = rows["adaptive"]
    targets = {
        "recovers within 2 s": ours["recovery_s"] is not None and ours["recovery_s"] <= 2,
        "answers 70 % of what the slow service can do": ours["trigger_per_s"] >= 0.7 * _CAPACITY / _SLOW,
        "answers urgent calls first": ours["urgent_answered"] > 2 * ours["bulk_answered"],
    }
    missed = [target for target, is_met in targets.items() if not is_met]
    result = {"offered_per_s": _RATE, "slow_capacity_per_s": _CAPACITY / _SLOW, "policies": rows, "missed": missed}
    print(json.dumps(result, indent=2) if options.json else "\n".join(_table(rows, options.trigger, missed)))
    return int(bool(missed))


def _storm(name: str, trigger_s: int, after_s: int) -> dict[str, Any]:
    print(f"storm: {name}", file=sys.stderr, flush=True)
    seconds, over = _CALM_S + trigger_s + after_s, _CALM_S + trigger_s
    priorities = [int(_URGENT), *3 * [int(_USUAL), int(_BULK)]]
    with pair("waiting") as (instance, caller):
        plan = {"rates": [_RATE] * seconds, "step_s": 1, "limit_s": _TIMEOUT_S, "priorities": priorities}
        caller.tell("offer", policy=_POLICIES[name], **plan)
        time.sleep(_CALM_S)
        instance.ask("set", 30, slow=_SLOW)
        time.sleep(trigger_s)
        instance.ask("set", 30, slow=1.0)
        steps = caller.answer(after_s + 60)["steps"]
    offered, goodput = ([sum(step[key].values()) for step in steps] for key in ("offered", "answered"))
    behind = [at for at in range(over, seconds) if goodput[at] < 0.8 * offered[at]]
    settled = steps[_CALM_S + 2 : over]

    def share(priority: str) -> float:
        answered, asked = (sum(step[key].get(priority, 0) for step in settled) for key in ("answered", "offered"))
        return round(min(1.0, float(answered / max(1, asked))), 2)

    return {
        "goodput_per_s": goodput,
        "trigger_per_s": round(statistics.mean(goodput[_CALM_S:over]), 1),
        "recovery_s": None if seconds - 1 in behind else max(behind, default=over - 1) + 1 - over,
        "urgent_answered": share(_URGENT),
        "bulk_answered": share(_BULK),
    }


def _table(rows: Mapping[str, Any], trigger_s: int, missed: Sequence[str]) -> list[str]:
    def line(title: str, cells: Sequence[object]) -> str:
        return f"{title:<28}" + "".join(f"{cell!s:>14}" for cell in cells)

    policies = list(rows.values())
    lines = [f"Answers a second, of {_RATE:g} offered. The slow service can do {_CAPACITY / _SLOW:g}."]
    lines.append(line("second", list(rows)))
    for at, counts in enumerate(zip(*(it["goodput_per_s"] for it in policies), strict=True)):
        lines.append(line(f"{at:>3}{'  slow' if 0 <= at - _CALM_S < trigger_s else ''}", counts))
    return [
        *lines,
        line("mean while slow", [it["trigger_per_s"] for it in policies]),
        line("urgent calls answered", [f"{it['urgent_answered']:.0%}" for it in policies]),
        line("bulk calls answered", [f"{it['bulk_answered']:.0%}" for it in policies]),
        line("recovery", ["none" if it["recovery_s"] is None else f"{it['recovery_s']} s" for it in policies]),
        *(f"MISSED: the adaptive limit {target}" for target in missed),
    ]
