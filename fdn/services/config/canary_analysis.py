"""Canary analysis: compares the errors and latency of two groups of nodes, method by method. Pure.

Trials, deployments and the healer use it. A difference counts if it is large enough, and significant by Fisher's exact
test. The significance level is divided by the number of methods (Bonferroni correction).

The margins accept an observed difference somewhat below the configured threshold, because a true difference exactly at
the threshold measures lower half of the time.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

from fdn.metrics.distribution import Distribution, bound
from fdn.services.config.settings import ConfigSettings
from fdn.values.units import format_duration

__all__ = (
    "CallSample",
    "GroupComparison",
    "Samples",
    "compare",
    "count_above",
    "pooled",
    "samples_since",
    "unexplained_failures",
    "unfinished_runs",
)

_CALLS_MIN: Final = 20
_MOSTLY: Final = 0.5
_ALPHA_EARLY: Final = 0.0001  # stricter than the final level, because a trial is tested many times
_ALPHA_LATE: Final = 0.002
_ALPHA_HALT: Final = 0.01  # weaker, because a halt decides nothing
_OVERDUE_S_MIN: Final = 1.0
# the shares of `worse_errors`, and of the rise that `worse_p99` allows, that an observed difference must reach
_ERRORS_MARGIN: Final = 0.5
_P99_MARGIN: Final = 0.75
# "better" needs a call time below this share of the expected one, and `_BETTER_SIGMAS` standard deviations below it
_BETTER_MEAN: Final = 0.95
_BETTER_SIGMAS: Final = 3.0


class CallSample(msgspec.Struct, array_like=True):
    """The error count and the latency distribution of one method."""

    errors: int = 0
    seconds: Distribution = msgspec.field(default_factory=Distribution)


Samples: TypeAlias = dict[str, CallSample]  # by "ACTIVITY TARGET"


class GroupComparison(NamedTuple):
    """The verdict on the changed group, and a sentence with the figures behind it."""

    outcome: Literal["worse", "same", "better", "unknown"]
    evidence: str


def samples_since(now: Samples, before: Samples) -> Samples:
    """Return the calls between two readings of one node's cumulative totals."""
    pairs = ((name, each, before.get(name) or CallSample()) for name, each in now.items())
    return {
        name: CallSample(each.errors - old.errors, each.seconds.since(old.seconds))
        for name, each, old in pairs
        if each.seconds.count > old.seconds.count
    }


def pooled(nodes: Iterable[Mapping[str, CallSample]]) -> Samples:
    """Add the samples of several nodes."""
    total: Samples = {}
    for samples in nodes:
        for name, each in samples.items():
            into = total.setdefault(name, CallSample())
            into.errors += each.errors
            into.seconds.merge(each.seconds)
    return total


def compare(changed: Samples, others: Samples, settings: ConfigSettings, *, is_late: bool) -> GroupComparison:
    """Compare the changed group with the control group `others`, on the methods that both ran.

    `is_late` selects the weaker significance level, for the end of the observation period.
    """
    pairs = {name: (changed[name], others[name]) for name in sorted(changed.keys() & others.keys())}
    # each group's total over the shared methods, pooled under one dummy name
    ours, theirs = (pooled({"": it[side]} for it in pairs.values()).get("", CallSample()) for side in (0, 1))
    if min(ours.seconds.count, theirs.seconds.count) < _CALLS_MIN:
        counts = f"{ours.seconds.count} against {theirs.seconds.count}"
        return GroupComparison("unknown", f"too few calls to compare: {counts}")
    alpha = (_ALPHA_LATE if is_late else _ALPHA_EARLY) / len(pairs)
    for name, (one, other) in pairs.items():
        if _fails_more(one, other, settings, alpha) or _is_slower(one.seconds, other.seconds, settings, alpha):
            return GroupComparison("worse", f"{name}: {_format_sample(one)}, against {_format_sample(other)}")
    evidence = f"{_format_sample(ours)}, against {_format_sample(theirs)}"
    # Errors may be spread thinly over many methods, so test the totals too. `excess` compares method by method, because
    # a different mix of methods alone must not count as worse.
    excess = (
        sum(one.errors - _error_rate(other) * one.seconds.count for one, other in pairs.values()) / ours.seconds.count
    )
    if excess >= _ERRORS_MARGIN * settings.worse_errors and _fails_more(ours, theirs, settings, alpha):
        return GroupComparison("worse", evidence)
    is_better = _is_faster(pairs.values()) or (excess < 0 and _fails_more(theirs, ours, settings, alpha))
    return GroupComparison("better" if is_better else "same", evidence)


def unexplained_failures(changed: Samples, others: Samples) -> str:
    """Describe a method that mostly fails in the changed group alone, or return "".

    `compare` passes such a method if it has run too rarely, or only on one node, as a singleton timer does.
    """
    for name, one in sorted(changed.items()):
        other = others.get(name)
        if _error_rate(one) >= _MOSTLY > (_error_rate(other) if other else 0.0) and (
            other is None or min(one.seconds.count, other.seconds.count) < _CALLS_MIN
        ):
            return f"{name}: {_format_sample(one)}, against {_format_sample(other) if other else 'no calls'}"
    return ""


def unfinished_runs(
    finished: tuple[Samples, Samples], running: tuple[Samples, Samples], settings: ConfigSettings
) -> str:
    """Describe a method whose runs hang in the changed group alone, or return "".

    `compare` sees only finished runs. An unfinished run is overdue if the control group's runs end much sooner.

    Args:
        finished: The finished runs of the changed group, and those of the control group.
        running: The ages of the unfinished runs of both groups, in that order.
    """
    for name in sorted(running[0].keys() & finished[1].keys()):
        ours, theirs = (
            pooled({name: it[side][name]} for it in (finished, running) if name in it[side])[name].seconds
            for side in (0, 1)
        )
        limit_s = max(_OVERDUE_S_MIN, settings.worse_p99 * (finished[1][name].seconds.quantile(0.99) or 0.0))
        overdue, other_overdue = count_above(running[0][name].seconds, limit_s), count_above(theirs, limit_s)
        is_mostly = overdue >= _MOSTLY * ours.count and not other_overdue
        if is_mostly or _fisher(overdue, ours.count, other_overdue, theirs.count) < _ALPHA_HALT:
            counts = f"{overdue} of {ours.count} calls are unfinished after {format_duration(limit_s)}"
            return f"{name}: {counts}, against {_format_sample(finished[1][name])}"
    return ""


def _error_rate(sample: CallSample) -> float:
    return min(1.0, sample.errors / sample.seconds.count)


def _fails_more(one: CallSample, other: CallSample, settings: ConfigSettings, alpha: float) -> bool:
    """Return whether `one` has a materially and significantly higher error rate than `other`."""
    is_large = _error_rate(one) - _error_rate(other) >= _ERRORS_MARGIN * settings.worse_errors
    return is_large and _fisher(one.errors, one.seconds.count, other.errors, other.seconds.count) < alpha


def _is_slower(one: Distribution, other: Distribution, settings: ConfigSettings, alpha: float) -> bool:
    """Return whether the p99 or the median of `one` is materially and significantly higher than that of `other`."""
    for q in (0.99, 0.5):  # a stall that hits all nodes hides a slowdown in the p99, but not in the median
        usual = other.quantile(q) or 0.0
        limit = usual + max(usual * (settings.worse_p99 - 1) * _P99_MARGIN, settings.worse_p99_min_s)
        # A few very slow calls show at the limit. A shift of all calls shows sooner at the other group's quantile.
        p_values = (
            _fisher(count_above(one, it), one.count, count_above(other, it), other.count) for it in (limit, usual)
        )
        if (one.quantile(q) or 0.0) >= limit and min(p_values) < alpha:
            return True
    return False


def count_above(samples: Distribution, seconds: float) -> int:
    """Return the number of samples that exceed `seconds`."""
    # `bound(index - 0.5)` is the middle of a histogram bucket
    return sum(count for index, count in samples.positive.items() if bound(index - 0.5) > seconds)


def _is_faster(pairs: Iterable[tuple[CallSample, CallSample]]) -> bool:
    """Return whether the changed group's total call time is clearly below the control group's for the same calls."""
    spent = expected = variance = 0.0
    for one, other in pairs:
        calls = one.seconds.count
        spent += one.seconds.sum
        expected += calls * (other.seconds.mean or 0.0)
        for each in (one.seconds, other.seconds):
            squares = sum(n * (bound(index - 0.5) - (each.mean or 0.0)) ** 2 for index, n in each.positive.items())
            variance += squares * (calls / each.count) ** 2
    return spent < min(_BETTER_MEAN * expected, expected - _BETTER_SIGMAS * math.sqrt(variance))


def _fisher(hits: int, count: int, other_hits: int, other_count: int) -> float:
    """Return the one-sided p-value of Fisher's exact test.

    That is the probability of at least `hits` in the first group if both groups have the same rate.
    """
    hits, other_hits = min(hits, count), min(other_hits, other_count)
    # cross-multiplied: the first group's rate is not higher
    if hits * other_count <= other_hits * count:
        return 1.0
    both, total = hits + other_hits, 0.0
    for k in range(hits, min(both, count) + 1):
        term = math.exp(
            _log_binomial(count, k) + _log_binomial(other_count, both - k) - _log_binomial(count + other_count, both)
        )
        total += term
        # the terms of the tail shrink quickly, so the rest is negligible
        if term <= total * 1e-4:
            break
    return total


def _log_binomial(n: int, k: int) -> float:
    """Return the natural logarithm of the binomial coefficient `n` choose `k`."""
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)


def _format_sample(sample: CallSample) -> str:
    mean, p99 = (format_duration(it or 0.0) for it in (sample.seconds.mean, sample.seconds.quantile(0.99)))
    return f"{100 * _error_rate(sample):.1f} % errors in {sample.seconds.count} calls, mean {mean}, p99 {p99}"
