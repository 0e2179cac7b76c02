"""Tells a leak from a bounded table that is filling.

Resident memory cannot tell them apart, and it hides 100 bytes for each operation behind the allocator's reserves. So
each stated table is held to its limit, and the rest of the heap must not grow with the operations.
"""

import collections
import fnmatch
import itertools
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from tools.soaks.everything.census import Census
from tools.soaks.everything.tables import FILES, TABLES

__all__ = ("LEAK_BYTES_MAX", "Weighing", "append_weighing", "judge_growth", "read_weighings")

LEAK_BYTES_MAX: Final = 40  # for each operation. The margin to a leak of 100 bytes covers the noise of a census.
_READINGS_MIN: Final = 3
_OWNERS_SHOWN: Final = 8


class Weighing(msgspec.Struct):
    """The heap of each process that never restarts, and the bytes of the first node's files."""

    operations: int
    heaps: dict[str, Census]
    files: dict[str, int]


class _Reading(NamedTuple):
    operations: int
    owners: Mapping[str, int]


def append_weighing(path: Path, weighing: Weighing) -> None:
    """Add a line to the record."""
    with path.open("ab") as file:
        file.write(msgspec.json.encode(weighing) + b"\n")


def read_weighings(path: Path) -> list[Weighing]:
    """Return the record, which is empty if the run has taken no census."""
    return msgspec.json.Decoder(Weighing).decode_lines(path.read_bytes()) if path.exists() else []


def judge_growth(weighings: Sequence[Weighing]) -> dict[str, Any]:
    """Return the growth of each heap outside its tables, the tables beyond their limits, and the growth of the disk."""
    heaps = {}
    for name in weighings[0].heaps if weighings else ():
        growth = _growth([_Reading(it.operations, it.heaps[name].others) for it in weighings])
        growth["resident_growth"] = _share_grown({it.operations: it.heaps[name].resident for it in weighings})
        heaps[name] = growth | _judge_tables(it.heaps[name] for it in weighings)
    return {"heaps": heaps, "disk": _judge_files(weighings)}


def _judge_files(weighings: Sequence[Weighing]) -> dict[str, Any]:
    readings, over_limit = [], set()
    for weighing in weighings:
        others = dict(weighing.files)
        for pattern, bytes_max in FILES.items():
            if sum(map(others.pop, fnmatch.filter(others, pattern))) > bytes_max:
                over_limit.add(pattern)
        readings.append(_Reading(weighing.operations, others))
    return _growth(readings) | {"over_limit": sorted(over_limit)}


def _judge_tables(censuses: Iterable[Census]) -> dict[str, Any]:
    """Return the greatest share of its limit that each table has taken."""
    shares = collections.defaultdict[str, float](float)
    for table in itertools.chain.from_iterable(it.tables for it in censuses):
        entries_max, bytes_max = TABLES[table.name]
        share = max(table.entries / entries_max, table.size / bytes_max)
        shares[table.name] = max(shares[table.name], share)
    return {
        "over_limit": [name for name, share in shares.items() if share > 1],
        "fill": {name: round(share, 3) for name, share in sorted(shares.items())},
    }


def _growth(readings: Sequence[_Reading]) -> dict[str, Any]:
    """Return the bytes for each operation in the second half of a run, and the owners that have grown most.

    The figure is None for fewer than three readings in that half.
    """
    warm = [it for it in readings if 2 * it.operations >= readings[-1].operations]
    totals = {it.operations: sum(it.owners.values()) for it in warm}
    if len(totals) < _READINGS_MIN:
        return {"bytes_per_operation": None}
    grown = collections.Counter(warm[-1].owners)
    grown.subtract(warm[0].owners)
    return {
        "bytes_per_operation": round(_median_slope(totals), 1),
        "mb": [round(totals[it.operations] / 1e6, 2) for it in (warm[0], warm[-1])],
        "grown_most": dict(grown.most_common(_OWNERS_SHOWN)),
    }


def _share_grown(sizes: Mapping[int, int]) -> float | None:
    """Return the growth in the second half of a run, as a share of the median size. `sizes` is by operations."""
    warm = {operations: size for operations, size in sizes.items() if size and 2 * operations >= max(sizes)}
    if len(warm) < _READINGS_MIN:
        return None
    return round(_median_slope(warm) * (max(warm) - min(warm)) / statistics.median(warm.values()), 3)


def _median_slope(points: Mapping[int, int]) -> float:
    """The estimator of Theil and Sen. One reading that meets a burst of work does not move it."""
    pairs = itertools.combinations(points, 2)
    return statistics.median((points[late] - points[early]) / (late - early) for early, late in pairs)
