"""Samples in exponential buckets, which merge exactly.

Bucket `i` holds the magnitudes in (2^((i-1)/64), 2^(i/64)]: Prometheus' schema 6, and OpenTelemetry's scale 6.
"""

import math
from collections.abc import Iterator
from typing import Final

import msgspec

from fdn.errors import BadRequest

__all__ = ("MAGNITUDE_MAX", "SCALE", "STEPS", "Distribution", "bound", "index_of", "shared_index")

SCALE: Final = 6
STEPS: Final = 64  # buckets in one doubling
MAGNITUDE_MAX: Final = 1e290  # small enough that neither a bucket's bound nor a sum overflows
_INDEXES: Final[dict[int, int]] = {}


def shared_index(index: int) -> int:
    """Return the interned int for a bucket index. Separate int objects would nearly double the memory of a bucket."""
    return _INDEXES.setdefault(index, index)


def index_of(magnitude: float) -> int:
    """Return the bucket of a positive number."""
    return shared_index(math.ceil(math.log2(magnitude) * STEPS))


def bound(index: float) -> float:
    """Return the inclusive upper bound of a bucket."""
    return math.exp2(index / STEPS)


class Distribution(msgspec.Struct, omit_defaults=True):
    """The samples of a histogram.

    Attributes:
        count: Number of samples.
        sum: Sum of the samples.
        zeros: Number of samples that are 0.
        positive: Counts by bucket. Bucket `i` ends at `2 ** (i / 64)`, inclusive.
        negative: Counts of negative samples, by the bucket of their magnitude.
    """

    count: int = 0
    sum: float = 0.0
    zeros: int = 0
    positive: dict[int, int] = {}
    negative: dict[int, int] = {}

    @property
    def mean(self) -> float | None:
        """The arithmetic mean; None without samples."""
        return self.sum / self.count if self.count else None

    def quantile(self, q: float) -> float | None:
        """Return the sample of rank `ceil(q * count)` to within 0.55 %; None without samples.

        Raises:
            BadRequest: `q` is not between 0 and 1.
        """
        if not 0 <= q <= 1:
            raise BadRequest(f"q={q!r}", hint="pass a number from 0 to 1, such as 0.99")
        rank = max(1, math.ceil(round(q * self.count, 6)))
        for middle, count in self._ascending():
            rank -= count
            if rank <= 0:
                return middle
        return None

    def add(self, sample: float, times: int = 1) -> None:
        """Count a finite sample `times` times."""
        self.count += times
        self.sum += sample * times
        if sample:
            buckets, index = self.positive if sample > 0 else self.negative, index_of(abs(sample))
            buckets[index] = buckets.get(index, 0) + times
        else:
            self.zeros += times

    def merge(self, other: "Distribution") -> None:
        """Add the samples of `other`."""
        self.count += other.count
        self.sum += other.sum
        self.zeros += other.zeros
        for ours, theirs in ((self.positive, other.positive), (self.negative, other.negative)):
            for index, count in theirs.items():
                ours[index] = ours.get(index, 0) + count

    def since(self, earlier: "Distribution") -> "Distribution":
        """Return the samples that were added after `earlier`, a previous state of the same histogram."""
        if self.count == earlier.count:
            return Distribution()
        positive, negative = (
            {index: added for index, count in now.items() if (added := count - then.get(index, 0))}
            for now, then in ((self.positive, earlier.positive), (self.negative, earlier.negative))
        )
        zeros = self.zeros - earlier.zeros
        return Distribution(self.count - earlier.count, self.sum - earlier.sum, zeros, positive, negative)

    def copy(self) -> "Distribution":
        """Return an independent copy."""
        return Distribution(self.count, self.sum, self.zeros, self.positive.copy(), self.negative.copy())

    def _ascending(self) -> Iterator[tuple[float, int]]:
        for index in sorted(self.negative, reverse=True):
            yield -bound(index - 0.5), self.negative[index]
        yield 0.0, self.zeros
        for index in sorted(self.positive):
            yield bound(index - 0.5), self.positive[index]
