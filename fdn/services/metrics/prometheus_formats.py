"""Prometheus' exposition formats: text 0.0.4, and delimited protobuf with native histograms. Pure.

A `Distribution` has exponential buckets, `STEPS` in each doubling, and `bound(index)` is a bucket's upper bound.
*Native* buckets are exactly those. *Classic* buckets are Prometheus' cumulative `le` buckets, with up to `2 ** scale`
in each doubling. The numbers passed to `_field` are the field numbers of Prometheus' `metrics.proto`.
"""

import bisect
import itertools
import math
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from fdn.metrics.distribution import SCALE, STEPS, Distribution, bound
from fdn.metrics.query import MetricSeries, MetricsResult

__all__ = ("PROTOBUF", "TEXT", "as_protobuf", "as_text", "with_coverage")

TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"
PROTOBUF: Final = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"

# the most fixed bounds in a range; above it there is only one bound per doubling
_DENSE_MAX: Final = 128
# Up to this scale, the bounds depend on the metric's name alone, so that `sum by (le)` over nodes is right.
_FIXED_SCALE_MAX: Final = 1
# The ranges of the bucket bounds, as exponents of two.
_BUILT_IN_RANGE: Final = (-20, 12)
_SECONDS_RANGE: Final = (-20, 22)
_OTHER_RANGE: Final = (-12, 44)
# the exponents of the negative bounds, for users' metrics that are not times
_NEGATIVE_POWERS: Final = (-8, -4, -2, 0, 1, 2, 3, 4, 5, 6, 8, 12, 16, 24, 32)
# the protobuf `MetricType`, and the field number in `Metric`
_TYPES: Final = {"counter": (0, 3), "gauge": (1, 2), "histogram": (4, 7)}


def with_coverage(result: MetricsResult) -> list[MetricSeries]:
    """Return the series, `fdn_node_up` for each member that has not left, and the age of stale readings."""
    up = dict.fromkeys(result.answered, 1) | {name: 0 for name, reason in result.missing.items() if reason != "left"}
    text = "1 if the member answered, 0 if it is missing."
    stale = "The age of a member's readings, while its event loop is too busy for new ones."
    return result.series + [
        MetricSeries(at=0, name=metric, kind="gauge", labels={"node": name}, value=value, help=meaning)
        for metric, values, meaning in (("fdn_node_up", up, text), ("fdn_node_stale_seconds", result.stale, stale))
        for name, value in values.items()
    ]


def as_text(series: Iterable[MetricSeries], scale: int = 0) -> str:
    """Encode in the text format, with `2 ** scale` buckets per doubling. Scale 6 is lossless."""
    lines: list[str] = []
    for name, family in _families(series):
        lines += (f"# HELP {name} {_escaped(family[0].help.strip() or name)}", f"# TYPE {name} {family[0].kind}")
        for each, buckets in zip(family, _classic_buckets(family, scale), strict=True):
            pairs = [label + '="' + _escaped(value).replace('"', r"\"") + '"' for label, value in each.labels.items()]
            labels = "{" + ",".join(pairs) + "}" if pairs else ""
            if each.distribution is None:
                lines.append(f"{name}{labels} {_number(each.value)}")
                continue
            start = name + "_bucket{" + ",".join([*pairs, 'le="'])
            lines += (f'{start}{_number(edge)}"}} {count}' for edge, count in (*buckets, (math.inf, each.value)))
            lines += (f"{name}_sum{labels} {_number(each.distribution.sum)}", f"{name}_count{labels} {each.value}")
    return "\n".join([*lines, ""])


def as_protobuf(series: Iterable[MetricSeries], scale: int = 0) -> bytes:
    """Encode each histogram both in native form, without loss, and with the classic buckets of `scale`."""
    messages: list[bytes] = []
    for name, family in _families(series):
        kind, number = _TYPES[family[0].kind]
        fields = [_field(1, name.encode()), _field(2, (family[0].help or name).encode()), _field(3, kind)]
        for each, buckets in zip(family, _classic_buckets(family, scale), strict=True):
            labels = (
                _field(1, _field(1, key.encode()) + _field(2, text.encode())) for key, text in each.labels.items()
            )
            value = _field(1, float(each.value)) if each.distribution is None else _native(each.distribution, buckets)
            fields.append(_field(4, b"".join(labels) + _field(number, value)))
        messages += (_varint(sum(map(len, fields))), *fields)
    return b"".join(messages)


def _families(series: Iterable[MetricSeries]) -> Iterator[tuple[str, list[MetricSeries]]]:
    """Group by name. If nodes disagree on a name's kind, each further kind is appended to the name."""
    kinds: dict[str, str] = {}
    families: dict[str, list[MetricSeries]] = {}
    for each in series:
        name = each.name if kinds.setdefault(each.name, each.kind) == each.kind else f"{each.name}_{each.kind}"
        families.setdefault(name, []).append(each)
    yield from families.items()


def _classic_buckets(family: Sequence[MetricSeries], scale: int) -> Iterator[list[tuple[float, int]]]:
    """Yield the cumulative buckets of each series. All series of a family share their bounds."""
    width = 1 << (SCALE - scale)
    samples = [each.distribution for each in family if each.distribution is not None]
    is_time, is_built_in = family[0].name.endswith("_seconds"), family[0].name.startswith("fdn_")
    low, high = _BUILT_IN_RANGE if is_built_in else _SECONDS_RANGE if is_time else _OTHER_RANGE
    grid = range(low * STEPS, high * STEPS + 1, width if (high - low) << scale <= _DENSE_MAX else STEPS)

    def edges(indexes: Iterable[int]) -> set[int]:
        # Round each index up to a multiple of `width`.
        uppers = {-(-index // width) * width for index in indexes}
        return uppers | {upper - width for upper in uppers}

    positive, negative = set(grid), set() if is_time or is_built_in else {it * STEPS for it in _NEGATIVE_POWERS}
    if scale > _FIXED_SCALE_MAX:
        positive |= edges({index for each in samples for index in each.positive})
        negative |= edges({index for each in samples for index in each.negative})
    bounds = sorted({0.0, *map(bound, positive), *(-bound(index) for index in negative)})
    for each in family:
        if each.distribution is None:
            yield []
            continue
        counts = [0] * (len(bounds) + 1)  # the last one is +Inf
        counts[bounds.index(0.0)] = each.distribution.zeros
        for sign, buckets in ((1, each.distribution.positive), (-1, each.distribution.negative)):
            for index, count in buckets.items():
                # `index - 0.5` is the middle of the native bucket, so it never falls on a bound.
                counts[bisect.bisect_left(bounds, sign * bound(index - 0.5))] += count
        yield list(zip(bounds, itertools.accumulate(counts[:-1]), strict=True))


def _native(samples: Distribution, classic: Iterable[tuple[float, int]]) -> bytes:
    """Encode a protobuf `Histogram` message with both classic and native buckets."""
    fields = [_field(1, samples.count), _field(2, float(samples.sum))]
    fields += (_field(3, _field(1, count) + _field(2, edge)) for edge, count in classic)
    # A threshold above 0 marks a histogram as native even while it is empty.
    fields += (_field(5, _zigzag(SCALE)), _field(6, math.ulp(0.0)), _field(7, samples.zeros))
    return b"".join([*fields, *_spans(9, samples.negative), *_spans(12, samples.positive)])


def _spans(number: int, buckets: Mapping[int, int]) -> Iterator[bytes]:
    """Yield the runs of adjacent buckets as field `number`, and the deltas of their counts as `number + 1`."""
    indexes, following = sorted(buckets), 0
    # Index minus position is constant within a run of adjacent buckets.
    for _, group in itertools.groupby(enumerate(indexes), key=lambda pair: pair[1] - pair[0]):
        run = [index for _, index in group]
        yield _field(number, _field(1, _zigzag(run[0] - following)) + _field(2, len(run)))
        following = run[-1] + 1
    for before, count in itertools.pairwise([0, *(buckets[index] for index in indexes)]):
        yield _field(number + 1, _zigzag(count - before))


def _field(number: int, value: float | bytes) -> bytes:
    """Encode one protobuf field. The value's type selects the wire type: bytes (2), varint (0) or double (1)."""
    if isinstance(value, bytes):
        return _varint(number << 3 | 2) + _varint(len(value)) + value
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 1) + struct.pack("<d", value)


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def _zigzag(number: int) -> int:
    return 2 * number if number >= 0 else -2 * number - 1


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _number(value: float) -> str:
    return repr(value) if math.isfinite(value) else "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"
