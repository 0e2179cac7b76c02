"""Plays recorded telemetry through the members' trackers, the built-in alerts and the ledger, in virtual time.

The records are the folder `precursors`: one node's metrics, once a minute, for up to two days. The thresholds of the
alerts were chosen on the records with even numbers. The default scores the records with odd numbers.
"""

import collections
import csv
import gzip
import itertools
import json
import statistics
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy

from fdn.metrics.distribution import Distribution
from fdn.services.alerts.ledger import AlertLedger
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.symptoms import symptoms
from fdn.services.alerts.trends import ResourceTrend
from fdn.services.alerts.vitals import VitalsTracker

__all__ = ("replay",)

_NODES: Final = ("n1", "n2", "n3")
_RESOURCES: Final = {"mem": "memory", "disk": "disk", "fds": "descriptors"}
_COLUMNS: Final = (*_RESOURCES, "rps", "err_rate", "p99_ms")
_SCALE: Final = 1000  # from percent to a whole number of units
_LEAD_MIN: Final = 5  # minutes; a later warning does not count
_Row = Mapping[str, float]


class _Record(NamedTuple):
    rows: list[_Row]
    quiet: int  # rows before the onset of the fault
    exhausted: str | None  # the column that reaches its limit in the last row


class _Meter:
    activity, target = "call.in", "shop"

    def __init__(self) -> None:
        self.errors = {"RuntimeError": 0}
        self.durations = Distribution()
        self.read = self.durations.copy


def replay(data: Path, days: float, *, tuning: bool = False) -> dict[str, Any]:
    """Count the notifications of a quiet cluster of three nodes, and the recorded leaks that are foreseen."""
    folder = data / "precursors"
    limits = {key: each["limit"] for key, each in json.loads((folder / "limits.json").read_bytes()).items()}
    records = []
    for name, truth in sorted(json.loads((folder / "truth.json").read_bytes()).items())[0 if tuning else 1 :: 2]:
        with gzip.open(folder / name, "rt", encoding="utf-8") as file:
            rows = list(csv.DictReader(file))
        quiet = sum(not truth["onset"] or row["timestamp"] < truth["onset"] for row in rows)
        values: list[_Row] = [{key: float(row[key]) for key in _COLUMNS} for row in rows]
        records.append(_Record(values, quiet, truth["impact"] and truth["fault_metric"]))
    told = _quiet_days(records, limits, days)
    leads = [_lead(it, it.exhausted, limits) for it in records if it.exhausted and it.exhausted in _RESOURCES]
    return {
        "records": "tuning" if tuning else "held out",
        "days": days,
        "nodes": len(_NODES),
        "distinct_node_days": round(min(days * len(_NODES), sum(each.quiet for each in records) / 1440), 1),
        "false_total": told.total(),
        "false_by_alert": dict(told),
        "false_per_week": round(told.total() / days * 7, 2),
        "exhaustions": len(leads),
        "foreseen": sum(lead >= _LEAD_MIN for lead in leads),
        "lead_minutes_median": statistics.median(leads) if leads else None,
    }


def _quiet_days(records: list[_Record], limits: _Row, days: float) -> collections.Counter[str]:
    """Each node plays its own records, and restarts with each. The three share the first node's recorded traffic."""

    def minutes(first: int) -> Iterator[tuple[int, _Row]]:
        for record in itertools.islice(itertools.cycle(records), first, None):
            yield from enumerate(record.rows[: record.quiet])

    settings, ledger, rng = AlertSettings(), AlertLedger(), numpy.random.default_rng(0)
    players = {node: minutes(index * len(records) // len(_NODES)) for index, node in enumerate(_NODES)}
    running: dict[str, tuple[VitalsTracker, Any]] = {}
    for now in range(60, round(days * 86_400) + 1, 60):
        rows, vitals = {node: next(player) for node, player in players.items()}, {}
        traffic = rows[_NODES[0]][1]
        for node, (minute, row) in rows.items():
            if minute == 0:
                running[node] = VitalsTracker(now - 60), _Meter()
            tracker, meter = running[node]
            calls = int(rng.poisson(max(0.0, traffic["rps"]) * 60 / len(_NODES)))
            meter.errors["RuntimeError"] += int(rng.binomial(calls, min(1.0, max(0.0, traffic["err_rate"]))))
            meter.durations.add(traffic["p99_ms"] / 1000 * rng.lognormal(0, 0.2), calls)
            resources = {name: (row[key] * _SCALE, limits[key] * _SCALE, "") for key, name in _RESOURCES.items()}
            vitals[node] = tracker.sample(now, [meter], resources, ["shop"], {})
        ledger.update(symptoms(vitals, settings), lambda alert: False, now, settings)
    return collections.Counter(it.alert.id for it in ledger.history.values() if it.due and it.event == "firing")


def _lead(record: _Record, column: str, limits: _Row) -> int:
    trend = ResourceTrend()
    for minute, row in enumerate(record.rows):
        if trend.add(60 * minute, row[column] / limits[column]) is not None and minute >= record.quiet:
            return len(record.rows) - 1 - minute
    return 0
