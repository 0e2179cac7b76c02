"""`soak storm`: goodput over time in a retry storm, with and without the callers' limits, on real processes."""

import statistics
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from tools.runs import Misses, RunParser, Target, Targets, at_least, at_most, report, say
from tools.soaks.load_nodes import pair

__all__ = ("run", "verdict")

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


def verdict(result: Mapping[str, Any]) -> Misses:
    """Demand that the adaptive limit recovers within 2 s, keeps the slow service busy, and prefers urgent calls."""
    bulk = result.get("policies", {}).get("adaptive", {}).get("bulk_answered", 1.0)
    return Targets(
        {
            "policies.*.goodput_per_s": Target("some answers", any),
            "policies.adaptive.recovery_s": at_most(2),
            "policies.adaptive.trigger_per_s": at_least(0.7 * _CAPACITY / _SLOW),
            "policies.adaptive.urgent_answered": Target(f"more than twice {bulk}", lambda share: share > 2 * bulk),
        }
    )(result)


def run(arguments: Sequence[str]) -> int:
    """Run the storm under each policy. Returns 1 if the adaptive limit misses a target."""
    parser = RunParser(
        "soak storm",
        f"A service runs at 70 % of its capacity, and is {_SLOW:g} times slower for a while. Each call "
        "may retry three times. Prints the answered calls of each second: without limits, with the default retry "
        "budget, and with the budget and an adaptive limit. A seventh of the calls are urgent.",
    )
    parser.option("--trigger", 6, "seconds for which the service is slow", least=3)
    parser.option("--after", 10, "seconds of watching afterwards", least=3)
    options = parser.parse_args(arguments)
    rows = {name: _storm(name, options.trigger, options.after) for name in _POLICIES}
    result = {"offered_per_s": _RATE, "slow_capacity_per_s": _CAPACITY / _SLOW, "policies": rows}
    misses = verdict(result)
    return report(options.json, result | {"missed": [*misses]}, misses)


def _storm(name: str, trigger_s: int, after_s: int) -> dict[str, Any]:
    say(f"storm: {name}")
    seconds, over = _CALM_S + trigger_s + after_s, _CALM_S + trigger_s
    priorities = [int(_URGENT), *3 * [int(_USUAL), int(_BULK)]]
    with pair("waiting") as (instance, caller):
        plan = {"rates": [_RATE] * seconds, "step_s": 1, "limit_s": _TIMEOUT_S, "priorities": priorities}
        caller.send("offer", policy=_POLICIES[name], **plan)
        time.sleep(_CALM_S)
        instance.request("set", 30, slow=_SLOW)
        time.sleep(trigger_s)
        instance.request("set", 30, slow=1.0)
        steps = caller.read_reply(after_s + 60)["steps"]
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
