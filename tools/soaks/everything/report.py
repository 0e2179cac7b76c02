"""The samples of a long run, and their summary."""

import collections
import contextlib
import re
import statistics
from pathlib import Path
from typing import Any, Final

import psutil

from fdn.services.healing.requests import HealingHistory
from fdn.soak.availability import percentile
from tools.soaks.everything.app import LEDGER
from tools.soaks.everything.census import Census, resident_bytes
from tools.soaks.everything.growth import Weighing, append_weighing, judge_growth, read_weighings
from tools.soaks.everything.slopes import slope_of
from tools.soaks.everything.traffic import ClientTraffic

__all__ = ("ENVIRONMENT", "LapRecord", "disk_mb", "memory_mb", "note_censuses", "summarize")

_WEIGHINGS: Final = Path("censuses.jsonl")  # in memory, they would be a leak of the virtual run
# Rings and logs are smaller than by default, so that they reach their limits within a run.
ENVIRONMENT: Final = {
    "FDN_CONSENSUS__LOG_ENTRIES": "250",
    "FDN_PARTITIONS__LOG_BYTES": "128KiB",
    "FDN_ACTORS__REPEAT_WINDOW_S": "10m",
    "FDN_JOURNAL__ENTRIES_PER_KIND": "20",
    "FDN_TRACES__SPANS_MAX": "2048",
    "FDN_TRACES__KEPT_BYTES_MAX": "256KiB",
    "FDN_DEBUG__LOG_LINES_MAX": "100",
    "FDN_CONFIG__RELEASES_MAX": "20",
    "FDN_BACKUP__STALL_MAX_S": "2m",
    "FDN_ALERTS__HISTORY_MAX": "20",
    "FDN_HEALING__ENABLE": "all",
    "FDN_HEALING__WINDOW_S": "10m",
    "FDN_HEALING__HISTORY_MAX": "4",
    "FDN_METRICS__HISTORY_S": "30m",
}


class LapRecord:
    """The resources in each lap of faults.

    Attributes:
        laps: For each lap, the hour of its end, the median of each resource, and the operations' 99th percentile.
    """

    def __init__(self) -> None:
        self.laps: list[dict[str, float]] = []
        self._samples: list[dict[str, float]] = []
        self._actions: dict[int, str] = {}

    @property
    def remedies(self) -> dict[str, int]:
        """The number of the healer's actions, by remedy and outcome."""
        return dict(collections.Counter(self._actions.values()))

    def note_actions(self, history: HealingHistory) -> None:
        """Keep the actions of a history, which holds only the newest ones."""
        self._actions |= {it.number: f"{it.remedy}: {it.outcome}" for it in history.actions if it.enabled}

    def sample(self, **resources: float) -> None:
        """Keep one reading of the resources."""
        self._samples.append(resources)

    def end_lap(self, hour: float, traffic: ClientTraffic) -> None:
        """Fold the lap's readings and latencies into one row."""
        by_kind, traffic.figures.latencies = traffic.figures.latencies, collections.defaultdict(collections.Counter)
        latencies = sum(by_kind.values(), collections.Counter[float]())
        row = {name: statistics.median(it[name] for it in self._samples) for name in self._samples[0]}
        row |= {"hour": hour, "p99_ms": percentile(latencies, 0.99)}
        self.laps.append({name: round(value, 3) for name, value in row.items()})
        self._samples.clear()


def note_censuses(traffic: ClientTraffic, heaps: dict[str, Census], folder: Path) -> None:
    """Record the heap of each process, and the files of a data directory."""
    append_weighing(_WEIGHINGS, Weighing(traffic.figures.tried.total(), heaps, _file_sizes(folder)))


def disk_mb(folder: Path) -> float:
    """Return the size of all files below a folder."""
    return sum(_file_sizes(folder).values()) / 1e6


def _file_sizes(folder: Path) -> dict[str, int]:
    sizes = {}
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            sizes[str(path.relative_to(folder))] = path.stat().st_size
    return sizes


def memory_mb(process: psutil.Process) -> float:
    """Return a process's own resident memory."""
    return resident_bytes(process) / 1e6


def _share(slope: dict[str, float] | None, hours: list[float]) -> float | None:
    """Return the certain part of a figure's growth in these hours, as a share of its mean."""
    return None if slope is None else round(slope["low"] * (hours[-1] - hours[0]) / slope["mean"], 3)


def summarize(traffic: ClientTraffic, record: LapRecord, warm_up_h: float) -> dict[str, Any]:
    """Judge the files in the working directory, and fit the slopes of the laps that ended after the warm-up."""
    tried, warm = traffic.figures.tried.total(), [lap for lap in record.laps if lap["hour"] > warm_up_h]
    hours = [lap["hour"] for lap in warm]
    slopes = {name: slope_of(hours, [lap[name] for lap in warm]) for name in record.laps[0] if name != "hour"}
    logs = "".join(file.read_text(errors="replace") for file in Path().glob("*.log"))
    return {
        "hours": record.laps[-1]["hour"],
        "operations_per_s": round(tried / 3600 / record.laps[-1]["hour"], 2),
        "operations": dict(traffic.figures.tried),
        **LEDGER.check(),
        "availability": round(1 - traffic.figures.failed.total() / tried, 5),
        "within_1_s": round(1 - traffic.figures.slow / tried, 5),
        "failed": {f"{kind}: {error}": count for (kind, error), count in traffic.figures.failed.items()},
        "diverged": len(set(re.findall(r"FIRING \w+_diverged:\S+", logs))),
        "alerts_fired": logs.count("FIRING "),
        "alerts_resolved": logs.count("RESOLVED "),
        "healing": record.remedies,
        "warm_up_h": round(warm_up_h, 2),
        **judge_growth(read_weighings(_WEIGHINGS)),
        "slopes": {name: it for name, it in slopes.items() if not name.endswith("_mb")},
        "resident_growth": {name: _share(it, hours) for name, it in slopes.items() if name.endswith("memory_mb")},
        "laps": record.laps,
    }
