"""The tuner's decisions: compare two measurements, recognise the load, and choose the next value. Pure.

A *load* is a mix of kinds of work, for which the tuner remembers its own values. A *measurement* is a series of
samples. A setting is *pressed* if a node reports that it may be holding that node back.

Self-tuning cannot oscillate under one load: only a rise of failures moves a setting back to its default, and a rejected
value is not tried again for `tuning.retry_s`.
When loads alternate, each switch of the values doubles the wait before the next.
"""

import collections
import itertools
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from fdn.services.tuning.knobs import KNOBS, STEP
from fdn.services.tuning.requests import KnownLoad, NodeActivity, TuningState
from fdn.values.units import format_duration

__all__ = (
    "ClusterActivity",
    "TuningVerdict",
    "compare_measurements",
    "failure_shares",
    "load_for",
    "may_switch_in_s",
    "merge_activity",
    "next_move",
    "risen_failures",
)

_COUNT_MIN: Final = 100  # operations that a measurement needs to identify a load or to show a gain
# A kind of work with fewer operations is not compared at all.
_LOSS_COUNT_MIN: Final = 20
_GAIN_PAIRS_MIN: Final = 0.95  # share of all pairs of samples that must show a gain
_LOSS_PAIRS_MIN: Final = 0.8  # share of all pairs of samples that is enough to show a loss
# measure again if the medians differ by this many times `tuning.gain_min`, but the samples disagree
_INCONCLUSIVE_FACTOR: Final = 2.0
# The share of failures is worse if it exceeds 1.5 times the former share by this much.
_FAILURES_MORE: Final = 0.01
# The same margin for a kept value. It is wider, because a check of that value interrupts its gain.
_FAILURES_RISEN: Final = 0.05
# Standard errors that such a rise must also exceed. Every round tests for it, so chance must almost never suffice.
_STANDARD_ERRORS: Final = 3
_SIMILAR: Final = 0.5
# The kinds of work that a load's mix lists.
_MIX_MAX: Final = 16
# The base of the wait between two switches of load. It doubles with each recent switch.
_DWELL_S: Final = 30.0


class WorkRate(NamedTuple):
    """One kind of work in one sample, summed over all nodes.

    Attributes:
        per_s: Successful operations per second.
        ended: The operations that ended, failed ones included.
        waited_s: The total time that callers waited.
    """

    per_s: float = 0.0
    ended: int = 0
    failed: int = 0
    waited_s: float = 0.0


class ClusterActivity(NamedTuple):
    """One sample of all nodes: the rate of each kind of work, and the settings that may be limiting a node."""

    work: Mapping[str, WorkRate]
    pressed: frozenset[str] = frozenset()


class TuningVerdict(NamedTuple):
    """The result of comparing two measurements.

    Attributes:
        gain: The relative gain of the tried value, or 0 if it is to be rejected.
        evidence: The figures, as a sentence.
        is_inconclusive: Whether the medians show a large gain that single samples contradict, as after a stall.
    """

    gain: float
    evidence: str
    is_inconclusive: bool = False


def merge_activity(nodes: Iterable[NodeActivity]) -> ClusterActivity:
    """Sum the members' samples. The rate counts only work that succeeded."""
    work, pressed = collections.defaultdict[str, WorkRate](WorkRate), set[str]()
    for node in (it for it in nodes if it.seconds > 0):
        pressed.update(node.pressed)
        for name, (count, failed, waited_s) in node.work.items():
            old = work[name]
            per_s = old.per_s + (count - failed) / node.seconds
            work[name] = WorkRate(per_s, old.ended + count, old.failed + failed, old.waited_s + waited_s)
    return ClusterActivity(dict(work), frozenset(pressed))


def compare_measurements(
    before: Sequence[ClusterActivity], after: Sequence[ClusterActivity], gain_min: float
) -> TuningVerdict:
    """Compare throughput, latency and failures before and after a change.

    Each kind of work with enough operations is compared, the most frequent first. The first of these verdicts applies:

    - Worse, with a gain of 0: some kind fails more often, or has lost `gain_min` in throughput or latency.
    - A gain: that of the first kind that has gained `gain_min`. This needs more operations and more agreeing samples
      than a loss.
    - Inconclusive: some kind's medians show a large gain, but too many single samples contradict it.
    - No clear gain.
    """
    best = TuningVerdict(0.0, "no clear gain")
    for name, total in _counts(before).most_common():
        if total < _LOSS_COUNT_MIN:
            break
        old, new = ([it.work.get(name, WorkRate()) for it in side] for side in (before, after))
        failed = [sum(it.failed for it in side) / max(1, sum(it.ended for it in side)) for side in (old, new)]
        if failed[1] > 1.5 * failed[0] + _FAILURES_MORE:
            return TuningVerdict(0.0, f"worse: {failed[1]:.1%} of the {name} failed, against {failed[0]:.1%}")
        rates = [[it.per_s for it in side] for side in (old, new)]
        was, now = map(statistics.median, rates)
        figures = [(rates, f"{name}: {now:,.0f} a second, against {was:,.0f}")]
        # The inverse of the mean latency, so that higher is better in both figures.
        speeds = [[it.ended / it.waited_s for it in side if it.waited_s > 0] for side in (old, new)]
        if all(speeds):
            took, takes = (format_duration(1 / statistics.median(side)) for side in speeds)
            figures.append((speeds, f"{name}: {takes} each, against {took}"))
        can_gain = total >= _COUNT_MIN and now > 0  # faster failures are no gain
        for (olds, news), text in figures:
            # With the sides swapped, a gain is a loss.
            if _relative_gain(news, olds, _LOSS_PAIRS_MIN) >= gain_min:
                return TuningVerdict(0.0, f"worse: {text}")
            if can_gain and (gain := _relative_gain(olds, news, _GAIN_PAIRS_MIN)) >= gain_min and not best.gain:
                best = TuningVerdict(gain, text)
            elif can_gain and not best.gain and _relative_gain(olds, news, 0.0) >= _INCONCLUSIVE_FACTOR * gain_min:
                best = TuningVerdict(0.0, f"no clear gain: {text}", is_inconclusive=True)
            elif best.evidence == "no clear gain":
                best = TuningVerdict(0.0, f"no clear gain: {text}")
    return best


def failure_shares(samples: Sequence[ClusterActivity]) -> dict[str, float]:
    """Return the share of failures of each kind of work that has enough operations."""
    return {
        name: sum(it.work[name].failed for it in samples if name in it.work) / total
        for name, total in _counts(samples).most_common()
        if total >= _LOSS_COUNT_MIN
    }


def risen_failures(before: Mapping[str, float], after: Sequence[ClusterActivity]) -> list[str]:
    """Return the kinds of work whose share of failures has clearly risen. A kind that `before` lacks had none."""
    counts = _counts(after)
    risen = []
    for name, share in failure_shares(after).items():
        noise = _STANDARD_ERRORS * math.sqrt(max(0.0, share * (1 - share)) / counts[name])
        if share - noise > 1.5 * before.get(name, 0.0) + _FAILURES_RISEN:
            risen.append(name)
    return risen


def load_for(samples: Sequence[ClusterActivity], known: Sequence[KnownLoad]) -> KnownLoad | None:
    """Return the first known load with a similar mix of work, or a new one. None means too little work."""
    counts = _counts(samples)
    if counts.total() < _COUNT_MIN:
        return None
    mix = {name: round(count / counts.total(), 3) for name, count in counts.most_common(_MIX_MAX)}
    for load in known:
        # Two mixes are similar if their shares overlap by at least `_SIMILAR`.
        if sum(min(share, load.mix.get(name, 0.0)) for name, share in mix.items()) >= _SIMILAR * sum(mix.values()):
            return load
    # A new load is named after its most frequent kind of work, and each other kind with a share of 20% or more.
    main = [name for place, (name, share) in enumerate(mix.items()) if not place or share >= 0.2]
    return KnownLoad(", ".join(main), mix)


def next_move(
    load: KnownLoad, samples: Sequence[ClusterActivity], now: float, retry_s: float
) -> tuple[str, int] | None:
    """Return the next setting and value to try, or None. Only a setting that is pressed in most samples is tried."""
    rejected = {(it.setting, it.tried) for it in load.attempts if not it.kept and now - it.at < retry_s}
    for setting, knob in KNOBS.items():
        if 2 * sum(setting in it.pressed for it in samples) > len(samples):
            value = load.values.get(setting, knob.default)
            # Move only away from the default: up from above it, down from below it, and either way from the default
            # itself.
            ups, downs = [value * STEP] * (value >= knob.default), [value // STEP] * (value <= knob.default)
            for tried in ups + downs:
                if knob.low <= tried <= knob.high and (setting, tried) not in rejected:
                    return setting, tried
    return None


def may_switch_in_s(state: TuningState, now: float) -> float:
    """Return the seconds until the values may switch to those of another load."""
    return max(0.0, state.switched_at + _DWELL_S * 2.0**state.switches - now) if state.switches else 0.0


def _counts(samples: Iterable[ClusterActivity]) -> collections.Counter[str]:
    counts = collections.Counter[str]()
    for sample in samples:
        counts.update({name: it.ended for name, it in sample.work.items()})
    return counts


def _relative_gain(lower: Sequence[float], higher: Sequence[float], share: float) -> float:
    """Return by what fraction the median of `higher` exceeds that of `lower`.

    Return 0 unless `higher` is larger in at least `share` of all pairs of samples.
    """
    if sum(one < other for one, other in itertools.product(lower, higher)) < share * len(lower) * len(higher):
        return 0.0
    high = statistics.median(higher)
    # The floors limit the ratio to 100, and avoid a division by 0.
    return high / max(statistics.median(lower), high / 100, 1e-9) - 1
