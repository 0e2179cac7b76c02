"""`soak tuning`: runs self-tuning on loads that it was not developed on, and measures it at the load's driver."""

import statistics
import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.bench.worker import BenchProcess
from fdn.services.tuning.settings import TuningSettings
from tools.runs import MEASURED, RunParser, Targets, at_least, equal, report, say
from tools.soaks.load_nodes import start
from tools.soaks.tuning_loads import DEVELOPMENT, HELD_OUT

__all__ = ("run", "verdict")

_LOADS: Final = HELD_OUT | DEVELOPMENT
_ADAPT_S_MAX: Final = 300.0
_GAIN_GOAL: Final = 0.2
_WORSE: Final = 0.9  # of the slower measurement with the defaults
_ANSWER_S: Final = 60.0


verdict: Final = Targets(
    {"loads.*.is_worse": equal(False), "loads.*.rest_s": MEASURED, "gain_mean": at_least(_GAIN_GOAL)}
)


def run(arguments: Sequence[str]) -> int:
    """Tune each load. Returns 1 if a load got worse, adapting took 5 minutes, or the mean gain is under 20 %."""
    parser = RunParser(
        "soak tuning",
        "Starts two real nodes for each load, and measures the work done with the defaults, after "
        "self-tuning has come to rest, and with the defaults again. A load takes about 75 s. Loads: "
        + "; ".join(f"{name} ({load.about})" for name, load in _LOADS.items())
        + f". Self-tuning was developed on {', '.join(DEVELOPMENT)}.",
    )
    parser.names("--loads", _LOADS, "the loads (the first five)", HELD_OUT)
    parser.option("--sample", 1.0, "tuning.sample_s")
    parser.option("--measure", 6.0, "seconds of each measurement")
    options = parser.parse_args(arguments)
    rows = [_tune(name, options.sample, options.measure) for name in options.loads]
    mean = statistics.geometric_mean(1 + row["gain"] for row in rows) - 1
    result = {"sample_s": options.sample, "loads": rows, "gain_mean": round(mean, 3)}
    misses = verdict(result)
    return report(options.json, result | {"missed": [*misses]}, misses)


def _tune(name: str, sample_s: float, measure_s: float) -> dict[str, Any]:
    say(f"tuning: {name}")
    limit_s = _ADAPT_S_MAX * min(1.0, sample_s / TuningSettings().sample_s)  # shorter samples get less time
    with (
        tempfile.TemporaryDirectory(prefix="fdn-tuning-") as folder,
        start("tools.soaks.tuning_loads", "server", folder=folder, sample_s=sample_s) as server,
        start(
            "tools.soaks.tuning_loads",
            "driver",
            folder=folder,
            sample_s=sample_s,
            join=server.ready["endpoint"],
            load=name,
        ) as driver,
    ):
        time.sleep(4)
        before = _rate(driver, measure_s)
        began, first = time.time(), driver.request("count", _ANSWER_S)
        status = driver.request("on", _ANSWER_S)
        while not (rests := "Nothing" in status["summary"]) and time.time() - began < limit_s:
            time.sleep(1)
            status = driver.request("status", _ANSWER_S)
        rest_s, meanwhile = time.time() - began, _between(first, driver.request("count", _ANSWER_S))
        tuned = _rate(driver, measure_s)
        failed = driver.request("count", _ANSWER_S)["failed"] - first["failed"]
        values = {it["setting"]: it["value"] for it in status["settings"] if it["value"] != it["default"]}
        driver.request("off", _ANSWER_S)
        time.sleep(7 * sample_s * bool(values))
        after = _rate(driver, measure_s)
    attempts = [attempt for load in status["loads"] for attempt in load["attempts"]]
    default = (before + after) / 2
    return {
        "load": name,
        "default_per_s": [round(before, 1), round(after, 1)],
        "adapting_per_s": round(meanwhile, 1),
        "tuned_per_s": round(tuned, 1),
        "gain": round(tuned / default - 1, 3) if values and default else 0.0,  # without a change, a difference is noise
        "adapt_s": round(max((it["at"] - began for it in attempts if it["kept"]), default=0.0), 1),
        "rest_s": round(rest_s, 1) if rests else None,
        "failed": failed,
        "is_worse": not default or (bool(values) and tuned < _WORSE * min(before, after)),
        "values": values,
        "summary": status["summary"],
        "attempts": [f"{it['setting']}={it['tried']}: {it['evidence']}" for it in attempts],
    }


def _rate(driver: BenchProcess, seconds: float) -> float:
    first = driver.request("count", _ANSWER_S)
    time.sleep(seconds)
    return _between(first, driver.request("count", _ANSWER_S))


def _between(first: Mapping[str, float], last: Mapping[str, float]) -> float:
    return (last["done"] - first["done"]) / (last["at"] - first["at"])
