"""`soak capacity`: the knee that `fdn capacity` predicts, beside the knee that a ramp finds, on real processes."""

import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.bench.worker import BenchProcess
from tools.runs import Misses, RunParser, Target, Targets, report, say
from tools.soaks.load_nodes import KINDS, SERVICE, pair

__all__ = ("run", "verdict")

_ERROR_MAX: Final = 0.2
_LOADS: Final = (0.15, 0.55, 0.3, 0.55)  # of the ramp's knee; random arrivals must not exceed 60 %
_INTERVAL_S: Final = 10  # of the history of metrics
_STEP_S: Final = 2.0
_TIMEOUT_S: Final = 20.0


def verdict(result: Mapping[str, Any]) -> Misses:
    """Return the kinds of service whose prediction is more than 20 % off."""
    errors = {row["kind"]: abs(row["error"]) for row in result.get("kinds", ())}
    return Targets({"*": Target(f"an error of at most {_ERROR_MAX}", lambda it: it <= _ERROR_MAX)})(errors)


def run(arguments: Sequence[str]) -> int:
    """Measure each kind of service. Returns 1 if a prediction is more than 20 % off."""
    parser = RunParser(
        "soak capacity",
        "For each kind of service, a ramp finds the rate at which answers stop following the calls. A "
        "fresh instance then gets 40 s of traffic at up to 60 % of that rate, and `fdn capacity` predicts the knee. "
        "A kind takes about 70 s. Kinds: " + "; ".join(f"{name} ({text})" for name, text in KINDS.items()),
    )
    parser.names("--kinds", KINDS, "the kinds of service (all)", KINDS)
    options = parser.parse_args(arguments)
    result = {"kinds": [_compare(kind) for kind in options.kinds]}
    misses = verdict(result)
    return report(options.json, {**result, "missed": [*misses]}, misses)


def _compare(kind: str) -> dict[str, Any]:
    say(f"capacity: {kind}")
    with pair(kind) as (_, caller):
        knee = _ramp(caller)
    with pair(kind) as (instance, caller):
        time.sleep(-time.time() % _INTERVAL_S)
        steps = _offer(caller, [knee * load for load in _LOADS], _INTERVAL_S)
        command = [sys.executable, "-m", "fdn", "capacity", SERVICE, "--json", "--join", instance.ready["endpoint"]]
        (found,) = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=60).stdout)
    predicted = found["knee_per_s"] or 0.0
    return {
        "kind": kind,
        "ramp_per_s": round(knee, 1),
        "predicted_per_s": predicted,
        "error": round(predicted / knee - 1, 3),
        "load_max": round(max(sum(it["offered"].values()) for it in steps) / _INTERVAL_S / knee, 2),
        "bottleneck": found["bottleneck"],
    }


def _ramp(caller: BenchProcess) -> float:
    """Raise the rate by 30 % a step until calls queue. Returns the answers a second of two further steps."""
    rate = 50.0
    unloaded_s = _offer(caller, [rate / 2], _STEP_S)[0]["median_s"]
    while True:
        if _offer(caller, [rate], _STEP_S)[0]["median_s"] > max(0.1, 5 * unloaded_s):
            steps = _offer(caller, [rate, rate * 1.2, rate * 1.2], _STEP_S)[1:]
            answered, offered = (sum(sum(it[key].values()) for it in steps) for key in ("answered", "offered"))
            if answered < 0.95 * offered:  # otherwise a stall of the machine made the queue
                return float(answered / (2 * _STEP_S))
        rate *= 1.3


def _offer(caller: BenchProcess, rates: Sequence[float], step_s: float) -> list[dict[str, Any]]:
    answer = caller.request(
        "offer", len(rates) * step_s + 3 * _TIMEOUT_S, rates=rates, step_s=step_s, limit_s=_TIMEOUT_S
    )
    return list(answer["steps"])
