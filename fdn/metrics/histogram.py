"""`HistogramMetric`: it appends each sample to a list, and folds the list into buckets in batches.

numpy folds five times as fast as Python, but its import costs about 10 MB and 0.1 s. So a process imports numpy only
after Python has spent about that long on large batches.
"""

import bisect
import importlib
import logging
import struct
import sys
import threading
import time
from typing import Any, Final, SupportsFloat

from fdn.metrics.distribution import MAGNITUDE_MAX, STEPS, Distribution, bound, index_of, shared_index
from fdn.transports.offload import EXECUTOR
from fdn.values.monotonic_clock import monotonic

__all__ = ("HistogramMetric",)

_log = logging.getLogger(__name__)
_BATCH_MIN: Final = 128
_BATCH_MAX: Final = 4096
_BUSY_S: Final = 5.0  # a batch that fills within this time doubles, so only busy histograms hold long lists
_BATCHES_BEFORE_NUMPY: Final = 256


class HistogramMetric:
    """A distribution of samples, such as durations or sizes. Safe to use from any thread."""

    __slots__ = ("_batch", "_folded", "_folded_at", "_invalid", "_lock", "_name", "_pending")

    def __init__(self, name: str) -> None:
        self._name = name
        self._pending: list[float] = []
        self._folded = Distribution()
        self._batch = _BATCH_MIN
        self._folded_at = 0.0
        self._invalid = 0
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return f"<histogram count={self.read().count}>"

    def observe(self, sample: float) -> None:
        """Record one sample. NaN and infinities are dropped with a warning in the log."""
        pending = self._pending
        # Adding 0.0 turns an int into a float, and raises in the caller for a value that is no number.
        try:
            pending.append(sample + 0.0)
        except TypeError:
            if not isinstance(sample, SupportsFloat):
                raise
            pending.append(float(sample))  # a `Decimal`
        if len(pending) >= self._batch:
            self._fold()

    def time(self) -> "_Stopwatch":
        """Return a context manager that records the seconds its block takes."""
        return _Stopwatch(self)

    def read(self) -> Distribution:
        """Return this node's samples so far."""
        with self._lock:
            self._take_pending()
            return self._folded.copy()

    def _fold(self) -> None:
        if self._lock.acquire(blocking=False):  # a writer never waits: it may run in a finalizer or signal handler
            try:
                self._take_pending()
            finally:
                self._lock.release()
            then, self._folded_at = self._folded_at, monotonic()
            batch = 2 * self._batch if self._folded_at - then < _BUSY_S else self._batch // 2
            self._batch = max(_BATCH_MIN, min(batch, _BATCH_MAX))

    def _take_pending(self) -> None:
        samples = self._pending[:]
        del self._pending[: len(samples)]  # other threads may append meanwhile
        if len(samples) >= _BATCH_MIN and _FOLDER.fold(samples, self._folded):
            return
        for sample in samples:
            if hasattr(sample, "is_integer") and abs(number := float(sample)) <= MAGNITUDE_MAX:
                self._folded.add(number)
            else:
                self._invalid += 1
                # Log only when the count is a power of two.
                if self._invalid.bit_count() == 1:
                    _log.warning("histogram %s dropped %d sample(s) such as %.40r", self._name, self._invalid, sample)


class _Stopwatch:
    def __init__(self, histogram: HistogramMetric) -> None:
        self._histogram = histogram

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, *exception: object) -> None:
        self._histogram.observe(time.perf_counter() - self._began)


class _BatchFolder:
    """Folds whole batches of samples into a `Distribution`, in Python or with numpy. The process has one instance."""

    def __init__(self) -> None:
        self._numpy: Any = None
        self._batches_left = _BATCHES_BEFORE_NUMPY

    def fold(self, samples: list[float], into: Distribution) -> bool:
        """Add the samples. Returns False, and adds none, if one is negative or not a finite number."""
        try:
            if self._numpy is not None:
                return self._fold_array(samples, into)
            if len(samples) >= _BATCH_MAX and self._batches_left:
                self._batches_left = 0 if "numpy" in sys.modules else self._batches_left - 1
                if not self._batches_left:
                    EXECUTOR.submit(self._import_numpy)
            return self._fold_sorted(samples, into)
        except TypeError, ValueError, struct.error, RuntimeError:  # RuntimeError: no thread can be started
            return False

    def _import_numpy(self) -> None:
        self._numpy = importlib.import_module("numpy")

    def _fold_sorted(self, samples: list[float], into: Distribution) -> bool:
        samples.sort()
        total, buckets = sum(samples), into.positive
        if not (type(total) is float and samples[0] >= 0 and total <= MAGNITUDE_MAX):
            return False
        start = zeros = bisect.bisect_right(samples, 0.0)
        while start < len(samples):
            index = index_of(samples[start])
            end = bisect.bisect_right(samples, bound(index), start + 1)
            buckets[index] = buckets.get(index, 0) + end - start
            start = end
        into.merge(Distribution(len(samples), total, zeros))
        return True

    def _fold_array(self, samples: list[float], into: Distribution) -> bool:
        numpy = self._numpy
        array = numpy.frombuffer(struct.Struct(f"{len(samples)}d").pack(*samples))
        lowest = array.min()
        if not (lowest >= 0 and 0 < array.max() <= MAGNITUDE_MAX):
            return False
        indexes = numpy.ceil(numpy.log2(array if lowest else array[array > 0]) * STEPS).astype(numpy.intp)
        first = indexes.min()
        counts = numpy.bincount(indexes - first)
        used = counts.nonzero()[0]
        buckets = into.positive
        for index, count in zip((used + first).tolist(), counts[used].tolist(), strict=True):
            buckets[shared_index(index)] = buckets.get(index, 0) + count
        into.merge(Distribution(len(samples), float(array.sum()), len(samples) - len(indexes)))
        return True


_FOLDER: Final = _BatchFolder()
