"""`soak tuning`: runs self-tuning on loads that it was not developed on, and measures it at the load's driver."""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.bench.worker import BenchProcess
from fdn.services.tuning.settings import TuningSettings
from tools.soaks.load_nodes import start
from tools.soaks.tuning_loads import DEVELOPMENT, HELD_OUT

__all__ = ("run",)

_LOADS: Final = HELD_OUT | DEVELOPMENT
_ADAPT_S_MAX: Final = 300.0
_GAIN_GOAL: Final = 0.2
_WORSE: Final = 0.9  # of the slower measurement with the defaults
_ANSWER_S: Final = 60.0


def run(arguments: Sequence[str]) -> int:
    """Tune each load. Returns 1 if a load got worse, adapting took 5 minutes, or the mean gain is under 20 %."""
    parser = argparse.ArgumentParser(
        prog="python3 -m tools soak tuning",
        description="Starts two real nodes for each load, and measures the work done with the defaults, after "
        "self-tuning has come to rest, and with the defaults again. A load takes about 75 s. Loads: "
        + "; ".join(f"{name} ({load.about})" for name, load in _LOADS.items())
        + f". Self-tuning was developed on {', '.join(DEVELOPMENT)}.",
    )
    parser.add_argument("--loads", default=",".join(HELD_OUT), metavar="A,B", help="the loads (the first five)")
    parser.add_argument("--sample", type=float, default=1.0, metavar="SECONDS", help="tuning.sample_s (1)")
    parser.add_argument("--measure", type=float, default=6.0, metavar="SECONDS", help="of each measurement (6)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of the table")
    options = parser.parse_args(arguments)
    names = options.loads.replace(",", " ").split()
    if not names or not set(names) <= _LOADS.keys():
        parser.error(f"--loads takes some of {', '.join(_LOADS)}")
    rows = [_tune(name, options.sample, options.measure) for name in names]
    mean = statistics.geometric_mean(1 + row["gain"] for row in rows) - 1
    missed = [f"{row['load']} got worse" for row in rows if row["is_worse"]]
    missed += [f"{row['load']} did not come to rest in time" for row in rows if row["rest_s"] is None]
    missed += [f"the mean gain is under {_GAIN_GOAL:.0%}"] * (mean < _GAIN_GOAL)
    result = {"sample_s": options.sample, "loads": rows, "gain_mean": round(mean, 3), "missed": missed}
    print(json.dumps(result, indent=2) if options.json else "\n".join(_table(result)))
    return int(bool(missed))


def _tune(name: str, sample_s: float, measure_s: float) -> dict[str, Any]:
    print(f"tuning: {name}", file=sys.stderr, flush=True)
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
        began, first = time.time(), driver.ask("count", _ANSWER_S)
        status = driver.ask("on", _ANSWER_S)
        while not (rests := "Nothing" in status["summary"]) and time.time() - began < limit_s:
            time.sleep(1)
            status = driver.ask("status", _ANSWER_S)
        rest_s, meanwhile = time.time() - began, _between(first, driver.ask("count", _ANSWER_S))
        tuned = _rate(driver, measure_s)
        failed = driver.ask("count", _ANSWER_S)["failed"] - first["failed"]
        values = {it["setting"]: it["value"] for it in status["settings"] if it["value"] != it["default"]}
        driver.ask("off", _ANSWER_S)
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
    first = driver.ask("count", _ANSWER_S)
    time.sleep(seconds)
    return _between(first, driver.ask("count", _ANSWER_S))


def _between(first: Mapping[str, float], last: Mapping[str, float]) -> float:
    return (last["done"] - first["done"]) / (last["at"] - first["at"])


def _table(result: Mapping[str, Any]) -> list[str]:
    titles = ("defaults/s", "again/s", "adapting/s", "tuned/s", "gain", "adapted", "at rest", "failed")
    lines = [f"{'load':<11}" + "".join(f"{title:>11}" for title in titles)]
    for row in result["loads"]:
        rates = (f"{it:,.0f}" for it in (*row["default_per_s"], row["adapting_per_s"], row["tuned_per_s"]))
        times = (f"{it:.0f} s" if it else "-" for it in (row["adapt_s"], row["rest_s"]))
        cells = (*rates, f"{row['gain']:+.0%}", *times, row["failed"])
        lines.append(f"{row['load']:<11}" + "".join(f"{cell:>11}" for cell in cells))
    for row in result["loads"]:
        lines += ["", f"{row['load']}: {row['summary']}", *(f"  {attempt}" for attempt in row["attempts"])]
    lines += ["", f"Geometric mean of the gains: {result['gain_mean']:+.0%}, with samples of {result['sample_s']:g} s."]
    return lines + [f"MISSED: {it}" for it in result["missed"]]
