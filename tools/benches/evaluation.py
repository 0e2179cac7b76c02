"""`python3 -m tools eval`: replays recorded series through a node's detectors, forecasts and early warnings.

Each value passes once, in order. No label and no file name reaches the code under test.
The command writes what a scorer reads, and does not judge the accuracy.
"""

import csv
import gzip
import itertools
import json
import math
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, TypeVar

from fdn.metrics.forecast import Forecaster
from fdn.services.alerts.trends import ResourceTrend
from fdn.services.foresight.detectors import WARM_UP, SeriesDetector
from tools.runs import SOME, RunParser, Targets, report

__all__ = ("run", "verdict")

_T = TypeVar("_T")


class _Cost:
    """Counts observations, and the processor time of the code under test."""

    def __init__(self) -> None:
        self.observations = 0
        self.seconds = 0.0

    def measure(self, work: Callable[..., _T], *columns: Sequence[float]) -> list[_T]:
        began = time.thread_time()
        results = list(map(work, *columns))
        self.seconds += time.thread_time() - began
        self.observations += len(results)
        return results


def _series(folder: Path) -> Iterator[tuple[str, list[dict[str, str]]]]:
    for path in sorted([*folder.rglob("*.csv"), *folder.rglob("*.csv.gz")]):
        with (gzip.open if path.suffix == ".gz" else open)(path, "rt", newline="") as file:
            yield path.relative_to(folder).as_posix(), list(csv.DictReader(file))


def _column(rows: Iterable[dict[str, str]], name: str) -> list[float]:
    return [float(row[name] or math.nan) for row in rows]


def _times(rows: Iterable[dict[str, str]]) -> list[float]:
    moments = (datetime.fromisoformat(row["timestamp"]) for row in rows)
    return [moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() for moment in moments]


def _write(path: Path, header: str, rows: Iterable[Sequence[object]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with (gzip.open if path.suffix == ".gz" else open)(path, "wt", newline="") as file:
        csv.writer(file).writerows([header.split(), *rows])


def _anomaly(folder: Path, out: Path, cost: _Cost) -> None:
    for name, rows in _series(folder):
        times = _times(rows)
        gaps = [after - before for before, after in itertools.pairwise(times[:WARM_UP]) if after > before]
        detector = SeriesDetector(statistics.median(gaps or [60.0]))  # these observations get no verdict
        found = cost.measure(detector.add, times, _column(rows, "value"))
        alerts = (int(it is not None and it.is_news) for it in found)
        _write(out / name, "timestamp alert", zip((row["timestamp"] for row in rows), alerts, strict=True))


def _forecast(folder: Path, out: Path, cost: _Cost) -> None:
    described = json.loads((folder / "series.json").read_text())
    for name, rows in _series(folder):
        values, ahead, season = _column(rows, "value"), described[name]["horizon"], described[name]["season"]
        cost.measure(Forecaster(ahead, season, peak=True).add, values)
        forecasters = Forecaster(1, season), Forecaster(ahead, season), Forecaster(ahead, season, peak=True)
        first = min(max(2 * season, len(values) // 5), len(values) // 2)  # selects the rows, and changes none
        found = []
        for origin, value in enumerate(values[:-ahead]):
            for forecaster in forecasters:
                forecaster.add(value)
            if origin >= first:
                near, far, peak = (forecaster.predict() for forecaster in forecasters)
                found.append((origin, near.median, far.median, peak.median, peak.high))
        _write(out / name, "origin f1 fh peak p90", found)


def _failure(folder: Path, out: Path, cost: _Cost) -> None:
    limits, found = json.loads((folder / "limits.json").read_text()), []
    for name, rows in _series(folder):
        times = _times(rows)
        for metric, given in limits.items():
            shares = [value / given["limit"] for value in _column(rows, metric)]
            for row, left_s in zip(rows, cost.measure(ResourceTrend().add, times, shares), strict=True):
                if left_s is not None:
                    found.append((name, row["timestamp"], metric, round(left_s / 60, 1)))
    _write(out, "episode timestamp metric eta_minutes", found)


_KINDS: Final = {"anomaly": _anomaly, "forecast": _forecast, "failure": _failure}


verdict: Final = Targets({"observations": SOME, "observation_us": SOME})


def run(arguments: Sequence[str]) -> int:
    """Write the results for one folder, and print the cost of an observation."""
    parser = RunParser("eval", __doc__)
    parser.add_argument("kind", choices=_KINDS)
    parser.add_argument("--set", type=Path, required=True, metavar="FOLDER", help="the series, as CSV files")
    parser.add_argument("--out", type=Path, required=True, metavar="PATH", help="a folder; for `failure`, a CSV file")
    options, cost = parser.parse_args(arguments), _Cost()
    try:
        _KINDS[options.kind](options.set, options.out, cost)
    except (OSError, KeyError, ValueError) as error:
        parser.error(f"cannot evaluate {options.set} as a set for {options.kind}: {error!r}")
    if not cost.observations:
        parser.error(f"{options.set} has no CSV file with observations")
    result = {"observations": cost.observations, "observation_us": round(cost.seconds / cost.observations * 1e6, 2)}
    return report(options.json, result, verdict(result))
