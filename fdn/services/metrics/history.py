"""One node's metrics history: an hour in 10 s intervals and, on disk, `history_s` in 30 min intervals.

These are the tiers `detail` and `coarse`. Each interval is one compressed file, so a crash or a bad sector loses one
interval. Every interval gets an equal share of the byte limit. Sequence numbers give the order, because the wall clock
may jump. All methods block.
"""

import contextlib
import functools
import logging
import math
import re
import threading
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from fdn.metrics.distribution import Distribution
from fdn.metrics.readings import MetricValues, Readings, Value, accumulate
from fdn.services.metrics.query_evaluation import MetricsInterval

__all__ = ("DETAIL_S", "MetricsHistory", "PackedInterval", "unpacked")

DETAIL_S: Final = 10.0

_log = logging.getLogger(__name__)
_COARSE_S: Final = 1800.0
_DETAILED_S: Final = 3600.0
# the fields of `_Entry`: tier, number, start and end
_FILE: Final = r"(detail|coarse)-([0-9]+)-(-?[0-9]+)-(-?[0-9]+)\.v1"
_UNPACKED_BYTES_MAX: Final = 2**28
_WIDTHS: Final = (1, 4, 16, 64)  # histogram buckets merged into one, tried in this order until an interval fits


class PackedInterval(NamedTuple):
    """An interval as it is stored: `data` is a compressed map of `MetricValues`."""

    start: float
    end: float
    data: bytes


class _Entry(NamedTuple):
    """The index entry of one stored interval. Its fields make up the file's name."""

    tier: str
    number: int  # sequence number; a coarse interval has that of its last detailed interval
    start_ms: int
    end_ms: int

    @property
    def file(self) -> str:
        return "-".join(map(str, self)) + ".v1"


class MetricsHistory:
    """Stores intervals in `folder`. Without a folder, or while writes fail, it stores them in memory."""

    def __init__(self, folder: Path | None, bytes_max: int, keep_s: float) -> None:
        self._folder = folder and folder.absolute()
        self._intervals_max = {  # intervals per tier; the extra ones cover a period that begins inside an interval
            "detail": math.ceil(min(keep_s, _DETAILED_S) / DETAIL_S) + 6,
            "coarse": math.ceil(keep_s / _COARSE_S) + 1,
        }
        self._interval_bytes_max = bytes_max // sum(self._intervals_max.values())
        self._tiers: dict[str, list[_Entry]] = {tier: [] for tier in self._intervals_max}
        self._in_memory: dict[_Entry, bytes] = {}
        self._warned: set[str] = set()
        # the bucket width that the last interval was stored with
        self._width = 1
        self._writing = threading.Lock()
        with contextlib.suppress(OSError):  # the first write logs the error
            found = filter(None, (re.fullmatch(_FILE, path.name) for path in (folder.iterdir() if folder else ())))
            for entry in sorted(_Entry(match[1], *map(int, match.groups()[1:])) for match in found):
                self._tiers[entry.tier].append(entry)

    @property
    def newest(self) -> int:
        """The sequence number of the last interval."""
        return max((entries[-1].number for entries in self._tiers.values() if entries), default=0)

    def append(self, interval: MetricsInterval) -> None:
        """Store the next interval, and drop the oldest. Each half hour is rolled up into one coarse interval."""
        with self._writing:
            coarse = self._tiers["coarse"]
            unmerged = [each for each in self._tiers["detail"] if not coarse or each.number > coarse[-1].number]
            entry = _Entry("detail", self.newest + 1, round(interval.start * 1000), round(interval.end * 1000))
            is_full = len(unmerged) >= self._intervals_max["detail"]
            if self._folder and unmerged and (is_full or _half_hour(entry) != _half_hour(unmerged[0])):
                total: Readings = {}
                for each in unmerged:
                    accumulate(total, self._load(each, lambda name: True) or {})
                self._store(_Entry("coarse", unmerged[-1].number, unmerged[0].start_ms, unmerged[-1].end_ms), total)
            self._store(entry, interval.readings)

    def read(self, since: float, until: float, wants: Callable[[str], bool], newest: int) -> Iterator[MetricsInterval]:
        """Yield the intervals up to number `newest` that overlap the period, oldest first, as detailed as possible."""
        detail, wants = self._tiers["detail"], functools.cache(wants)
        entries: list[_Entry] = []
        # Coarse intervals serve only the time before the oldest detailed interval.
        for entry in self._tiers["coarse"] if not detail or since * 1000 < detail[0].start_ms else ():
            if detail and (entries[-1].number if entries else 0) + 1 >= detail[0].number:
                break
            entries.append(entry)
        covered = entries[-1].number if entries else 0
        for entry in (*entries, *(each for each in detail if covered < each.number <= newest)):
            start, end = entry.start_ms / 1000, entry.end_ms / 1000
            if end > since and start < until and (readings := self._load(entry, wants)) is not None:
                yield MetricsInterval(start, end, readings)

    def last(self, wants: Callable[[str], bool]) -> Readings:
        """Return the wanted metrics of the newest interval."""
        return next((self._load(entry, wants) or {} for entry in self._tiers["detail"][-1:]), {})

    def packed(self, since: float) -> list[PackedInterval]:
        """Return the readable detailed intervals that end after `since`, oldest first."""
        found = []
        for entry in (each for each in self._tiers["detail"] if each.end_ms > since * 1000):
            with contextlib.suppress(OSError):
                found.append(PackedInterval(entry.start_ms / 1000, entry.end_ms / 1000, self._data(entry)))
        return found

    def _data(self, entry: _Entry) -> bytes:
        return self._in_memory.get(entry) or ((self._folder / entry.file).read_bytes() if self._folder else b"")

    def _store(self, entry: _Entry, readings: Readings) -> None:
        data = self._in_memory[entry] = self._fit(readings)
        entries, kept = [*self._tiers[entry.tier], entry], self._intervals_max[entry.tier]
        self._tiers[entry.tier] = entries[-kept:]  # replaced, never changed in place, because other threads read it
        on_disk = [old for old in entries[:-kept] if self._in_memory.pop(old, None) is None]
        if self._folder is None:
            return
        try:
            for old in on_disk:
                (self._folder / old.file).unlink(missing_ok=True)
            self._folder.mkdir(mode=0o700, exist_ok=True)
            # Write a temporary file and rename it, so that no reader sees a partial interval.
            (self._folder / "next").touch(0o600)
            (self._folder / "next").write_bytes(data)
            (self._folder / "next").replace(self._folder / entry.file)
        except OSError as error:
            self._warn_once("the history of metrics stays in memory while it cannot be written: %s", error)
        else:
            del self._in_memory[entry]

    def _load(self, entry: _Entry, wants: Callable[[str], bool]) -> Readings | None:
        try:
            return unpacked(self._data(entry), wants)
        except (OSError, zlib.error, msgspec.DecodeError) as error:
            # An interval that was dropped during the read is no reason for a warning.
            if entry in self._tiers[entry.tier]:
                self._warn_once("the history of metrics skips unreadable intervals: %s", f"{entry.file}: {error}")
            return None

    def _fit(self, readings: Readings) -> bytes:
        """Encode an interval within its byte limit: first widen the buckets, then drop the largest metrics."""
        for width in [each for each in _WIDTHS if 4 * each >= self._width]:  # at most one step finer than last time
            self._width = width
            encoded = {name: _encode(metric, width) for name, metric in readings.items()}
            if len(data := zlib.compress(msgspec.msgpack.encode(encoded))) <= self._interval_bytes_max:
                return data
            self._warn_once("the history stores wider histogram buckets to stay within %s", "metrics.history_bytes_max")
        while encoded and len(data) > self._interval_bytes_max:
            for name in sorted(encoded, key=lambda name: -len(encoded[name]))[: 1 + len(encoded) // 100]:
                self._warn_once("metrics.history_bytes_max has no room for the largest metrics, such as %s", name)
                del encoded[name]
            data = zlib.compress(msgspec.msgpack.encode(encoded))
        return data

    def _warn_once(self, message: str, detail: object) -> None:
        if message not in self._warned:
            self._warned.add(message)
            _log.warning(message, detail)


def unpacked(data: bytes, wants: Callable[[str], bool]) -> Readings:
    """Decode the wanted metrics of an interval.

    Raises:
        zlib.error: The data is damaged.
        msgspec.DecodeError: The data is no interval.
    """
    inflater = zlib.decompressobj()
    encoded = inflater.decompress(data, _UNPACKED_BYTES_MAX)
    if not inflater.eof:
        raise zlib.error("the interval is cut off, or too large")
    metrics = msgspec.msgpack.decode(encoded, type=dict[str, msgspec.Raw])
    return {name: msgspec.msgpack.decode(raw, type=MetricValues) for name, raw in metrics.items() if wants(name)}


def _half_hour(entry: _Entry) -> float:
    """Return the number of the half hour since 1970 in which the middle of an interval lies."""
    return (entry.start_ms + entry.end_ms) / 2000 // _COARSE_S


def _encode(metric: MetricValues, width: int) -> msgspec.Raw:
    series = {labels: _widened(value, width) for labels, value in metric.series.items()}
    widest = max(width, metric.bucket_width) if metric.kind == "histogram" else 1
    return msgspec.Raw(msgspec.msgpack.encode(MetricValues(metric.kind, series, "", metric.ranges, widest)))


def _widened(value: Value, width: int) -> Value:
    """Return a histogram with every `width` adjacent buckets merged into one. Other values are unchanged."""
    if width == 1 or not isinstance(value, Distribution):
        return value
    wide = Distribution(value.count, value.sum, value.zeros)
    for narrow, buckets in ((value.positive, wide.positive), (value.negative, wide.negative)):
        for index, count in sorted(narrow.items()):
            middle = (index - 1) // width * width + width // 2
            buckets[middle] = buckets.get(middle, 0) + count
    return wide
