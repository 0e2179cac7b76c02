"""`python3 -m tools eval`: replays recorded series through a node's detectors, forecasts and early warnings.

Each value passes once, in order. No label and no file name reaches the code under test.
The command prints the scores of each set that has labels. `--out` also writes what another scorer reads.
Without a KIND, it evaluates the sets `cloudmon`, `nab`, `resources`, `precursors` and `sessions` in `--data`.

An episode of anomalies is one alert, at the first departure that `fdn anomalies` would list. It ends after 90 minutes
without a departure.

`--cross-validate` replays `cloudmon` and `nab` with each candidate for the outlier detector's thresholds. It scores
each category with the candidate that the other categories choose, and fails unless all together choose the node's.
"""

import collections
import csv
import gzip
import itertools
import json
import math
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from fdn.metrics.forecast import Forecaster
from fdn.services.alerts.trends import ResourceTrend
from fdn.services.foresight.detectors import OUTLIER_THRESHOLDS, WARM_UP, OutlierThresholds, SeriesDetector
from tools.benches import scores, session_patterns
from tools.benches.cross_validation import CANDIDATES, FALSE_ALARMS_MAX, SeriesCategory, cross_validate
from tools.runs import SOME, RunParser, Targets, announce, equal, report, say

__all__ = ("run", "verdict")

_T = TypeVar("_T")
_SETS: Final = {
    "cloudmon": "anomaly",
    "nab": "anomaly",
    "resources": "forecast",
    "precursors": "failure",
    "sessions": "patterns",
}
_EPISODE_GAP_S: Final = 5400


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
    return [scores.seconds_of(row["timestamp"]) for row in rows]


def _labels(path: Path) -> Any:
    return json.loads(path.read_text()) if path.exists() else {}


def _write(out: Path | None, name: str, header: str, rows: Iterable[Sequence[object]]) -> None:
    if out is None:
        return
    path = out / name
    path.parent.mkdir(parents=True, exist_ok=True)
    with (gzip.open if path.suffix == ".gz" else open)(path, "wt", newline="") as file:
        csv.writer(file).writerows([header.split(), *rows])


def _anomaly(folder: Path, out: Path | None, cost: _Cost) -> dict[str, Any]:
    windows = _labels(folder / "windows.json")
    labelled: dict[str, scores.LabelledSeries] = {}
    alerts: dict[str, list[bool]] = {}
    for name, rows in _series(folder):
        times, values = _times(rows), _column(rows, "value")
        if (key := name.removesuffix(".gz")) in windows:
            labelled[key] = scores.LabelledSeries(times, windows[key])
        alerts[key] = list(_episode_starts(times, cost.measure(SeriesDetector(_step_s(times)).add, times, values)))
        flags = map(int, alerts[key])
        _write(out, name, "timestamp alert", zip((row["timestamp"] for row in rows), flags, strict=True))
    if not labelled:
        return {}
    total = scores.AlertTally.total(scores.alert_tallies(labelled, alerts).values())
    return {"series": len(labelled), **total.figures()}


def _candidate_tallies(data: Path) -> dict[OutlierThresholds, dict[SeriesCategory, scores.AlertTally]]:
    """Replay the data sets of anomalies with each candidate, and return the tally of each category."""
    tallies = {it: collections.defaultdict[SeriesCategory, scores.AlertTally](scores.AlertTally) for it in CANDIDATES}
    for data_set in FALSE_ALARMS_MAX:
        windows = _labels(data / data_set / "windows.json")
        columns = {
            name.removesuffix(".gz"): (_times(rows), _column(rows, "value")) for name, rows in _series(data / data_set)
        }
        if not columns:
            raise ValueError(f"{data_set} has no CSV file")
        labelled = {name: scores.LabelledSeries(times, windows[name]) for name, (times, _) in columns.items()}
        for thresholds, by_category in tallies.items():
            alerts = {}
            for name, (times, values) in columns.items():
                detector = SeriesDetector(_step_s(times), thresholds=thresholds)
                alerts[name] = list(_episode_starts(times, map(detector.add, times, values)))
            by_series = scores.alert_tallies(labelled, alerts)
            say(f"{data_set}, {thresholds}: {scores.AlertTally.total(by_series.values()).figures()}")
            for name, tally in by_series.items():
                category = SeriesCategory(data_set, name.partition("/")[0])
                by_category[category] = scores.AlertTally.total([by_category[category], tally])
    return {thresholds: dict(it) for thresholds, it in tallies.items()}


def _step_s(times: Sequence[float]) -> float:
    """Return the usual step of a series, from its first observations, which get no verdict."""
    gaps = [after - before for before, after in itertools.pairwise(times[:WARM_UP]) if after > before]
    return statistics.median(gaps or [60.0])


def _episode_starts(times: Iterable[float], departures: Iterable[object]) -> Iterator[bool]:
    departed_at = -math.inf
    for at, departure in zip(times, departures, strict=True):
        yield departure is not None and at - departed_at > _EPISODE_GAP_S
        if departure is not None:
            departed_at = at


def _forecast(folder: Path, out: Path | None, cost: _Cost) -> dict[str, Any]:
    described, close, covered = json.loads((folder / "series.json").read_text()), [], []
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
        _write(out, name, "origin f1 fh peak p90", found)
        peaks = [(max(values[origin + 1 : origin + 1 + ahead]), median, high) for origin, _, _, median, high in found]
        close.append(statistics.fmean(abs(median - true) <= 0.2 * abs(true) for true, median, _ in peaks))
        covered.append(statistics.fmean(true <= high for true, _, high in peaks))
    return {"peaks_within_20": round(statistics.fmean(close), 3), "peaks_covered": round(statistics.fmean(covered), 3)}


def _failure(folder: Path, out: Path | None, cost: _Cost) -> dict[str, Any]:
    limits, found = json.loads((folder / "limits.json").read_text()), []
    for name, rows in _series(folder):
        times = _times(rows)
        for metric, given in limits.items():
            shares = [value / given["limit"] for value in _column(rows, metric)]
            for row, left_s in zip(rows, cost.measure(ResourceTrend().add, times, shares), strict=True):
                if left_s is not None:
                    found.append((name, row["timestamp"], metric, round(left_s / 60, 1)))
    _write(out, "", "episode timestamp metric eta_minutes", found)
    truth = _labels(folder / "truth.json")
    return scores.warning_scores(truth, [it[:3] for it in found]) if truth else {}


def _patterns(folder: Path, out: Path | None, cost: _Cost) -> dict[str, Any]:
    tables = {name.partition(".")[0]: rows for name, rows in _series(folder)}
    normal, test = ({it["session"]: it["events"].split() for it in tables[name]} for name in ("train_normal", "test"))
    began = time.thread_time()
    alarms = session_patterns.alarms(session_patterns.derive(list(normal.values())), test)
    cost.seconds += time.thread_time() - began
    cost.observations += sum(map(len, test.values()))
    failed = {it["session"] for it in tables["test_labels"] if it["abnormal"] == "1"}
    _write(out, "", "session alarm_at", ((name, len(test[name])) for name in sorted(alarms["all"])))
    return {
        form: {
            "precision": round(len(it & failed) / max(1, len(it)), 3),
            "recall": round(len(it & failed) / len(failed), 3),
        }
        for form, it in alarms.items()
    }


_KINDS: Final = {"anomaly": _anomaly, "forecast": _forecast, "failure": _failure, "patterns": _patterns}


verdict: Final = Targets({"observations": SOME, "observation_us": SOME})
_choice_verdict: Final = Targets({"chosen": equal(OUTLIER_THRESHOLDS._asdict())})


def run(arguments: Sequence[str]) -> int:
    """Print the scores of one set or of all sets, and the cost of an observation."""
    parser = RunParser("eval", __doc__)
    parser.add_argument("kind", choices=_KINDS, nargs="?")
    parser.add_argument("--set", type=Path, metavar="FOLDER", help="the series of the KIND, as CSV files")
    parser.add_argument("--out", type=Path, metavar="PATH", help="a folder; for `failure` and `patterns`, a CSV file")
    parser.option("--data", Path("../shared/data"), "the folder with all sets")
    parser.option("--cross-validate", False, "choose the thresholds of outliers on the sets in --data")
    options, cost = parser.parse_args(arguments), _Cost()
    if bool(options.kind) != bool(options.set) or (options.out and not options.kind):
        parser.error("give KIND and --set together; --out needs both")
    if options.cross_validate:
        if options.kind:
            parser.error("--cross-validate reads --data, and takes no KIND")
        try:
            choice = cross_validate(_candidate_tallies(options.data))
        except (OSError, KeyError, ValueError) as error:
            parser.error(f"cannot cross-validate on {options.data}: {error!r}")
        return report(options.json, choice, _choice_verdict(choice))
    sets = {options.set: options.kind} if options.kind else {options.data / name: it for name, it in _SETS.items()}
    result: dict[str, Any] = {}
    for folder, kind in sets.items():
        known = cost.observations
        try:
            result[folder.name] = announce(folder.name, _KINDS[kind](folder, options.out, cost))
        except (OSError, KeyError, ValueError) as error:
            parser.error(f"cannot evaluate {folder} as a set for {kind}: {error!r}")
        if cost.observations == known:
            parser.error(f"{folder} has no CSV file with observations")
    result |= {"observations": cost.observations, "observation_us": round(cost.seconds / cost.observations * 1e6, 2)}
    return report(options.json, result, verdict(result))
