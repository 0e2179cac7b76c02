"""The controlled experiment that decides whether `rollback` or `eject` helps.

The experiment switches the remedy on, off and on again at random moments. The bad calls must stop and return with every
switch, which an unrelated fault would not do. Where several nodes fail, only some are *treated* with the remedy. The
others are the control group, and must keep failing meanwhile.

A *suspect* is a number: a release for `rollback`, or 0 for the one instance of `eject`. A *span* is the calls between
two readings. Evidence is counted in *rounds*: one round is one clean recovery without a control group. A control group
that keeps failing multiplies a recovery's weight by `_CONTROL_WEIGHT`, and a partial recovery counts half.

`RemedyExperiment.prove` has four phases:

1. Get a first recovery, with the first suspect alone or else with all suspects. It earns no evidence by itself.
2. If that recovery came only after `effect_s`, test whether the program applies changes late. If so, each later switch
   waits longer, and each suspect needs one more round.
3. Switch the remedy off and on again for the suspect with the least evidence, until each has enough. A cycle earns the
   lower weight of the recoveries before and after it. A suspect whose bad calls do not return is dropped.
4. Apply the remedy on all nodes, and check that the calls stay good.

For example, one failing node and a suspect that needs 2 rounds give: on, off, on, off, on, and the final check. With a
control group, one cycle is enough.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from fdn.services.config.canary_analysis import Samples, count_above, pooled, samples_since
from fdn.services.healing.requests import ComparedCalls
from fdn.services.healing.settings import HealingSettings

__all__ = ("CallGauge", "Readings", "RemedyExperiment", "Unproven", "slow_limit_s")

Readings: TypeAlias = Mapping[tuple[str, str], Samples]  # cumulative call counters, by a member's name and process
_Span: TypeAlias = Mapping[str, Samples]  # the calls of each member between two readings
_POLL_S: Final = 0.5
_TREATMENT_S: Final = (2.0, 4.0)  # range of the random minimum length of a span with the remedy
_FINAL_TREATMENT_S: Final = 10.0
_SPAN_TIMEOUT_S: Final = 10.0
# bad calls that are enough for a baseline
_BASELINE_BAD: Final = 8
# below this probability of a lasting fault's pattern, the fault counts as ended
_ENDED_P_VALUE: Final = 0.01
_CALLS_MIN: Final = 3
# tolerated share of failed calls with the remedy, beyond twice the share without it
_MORE_ERRORS: Final = 0.05
_CONTROL_WEIGHT: Final = 3  # rounds that one recovery is worth if a control group kept failing


class Unproven(Exception):
    """The experiment has not shown that the remedy ends the bad calls."""


class CallGauge(NamedTuple):
    """Selects the calls to measure: those of a service that `nodes` have handled (`in`) or made (`out`).

    With `slow_s`, a call is bad if it takes longer than that, and a quick failure is not counted at all. Without it, a
    call is bad if it fails.
    """

    service: str
    directions: tuple[str, ...]
    nodes: tuple[str, ...]
    slow_s: float = 0.0
    known: ComparedCalls = ComparedCalls()  # counts from before the experiment

    def tally(self, spans: Iterable[_Span], nodes: Collection[str]) -> ComparedCalls:
        """Count the calls and bad calls on the gauge's nodes that are in `nodes`, taking the busier direction."""
        found = [(name, span[name]) for span in spans for name in self.nodes if name in nodes and name in span]
        totals = pooled(samples for _, samples in found)
        sides = [totals[key] for it in self.directions if (key := f"{it} {self.service}") in totals]
        bad = max(((count_above(it.seconds, self.slow_s) if self.slow_s else it.errors) for it in sides), default=0)
        # With `slow_s`, the failed calls are subtracted.
        calls = max((it.seconds.count - it.errors * bool(self.slow_s) for it in sides), default=0)
        return ComparedCalls(nodes=tuple(sorted({name for name, _ in found})), calls=max(bad, calls), bad=bad)


class RemedyExperiment:
    """One on/off experiment with a remedy. Call `measure_baseline` first, and then `prove`.

    Args:
        gauges: The calls to measure. The gauge with the best evidence is kept.
        read: Returns the members' cumulative call counters.
        switch: Applies the remedy for the given suspects on the given nodes. No nodes means all nodes, and no suspects
            switches the remedy off.

    Attributes:
        suspects: The suspects that are left: first the one that was tried alone, then the others, newest first.
        recoveries: The number of switches after which the calls were good.
    """

    def __init__(
        self,
        gauges: Sequence[CallGauge],
        read: Callable[[], Awaitable[Readings]],
        switch: Callable[[Sequence[int], Collection[str]], Awaitable[None]],
        settings: HealingSettings,
        rng: random.Random,
    ) -> None:
        self._gauges = list(gauges)
        self._read = read
        self._switch = switch
        self._settings = settings
        self._rng = rng
        self._now = asyncio.get_running_loop().time
        # the nodes that get the remedy; the gauges' other nodes are the control group
        self._treated: set[str] = set()
        # each measured span, with the suspects for which its nodes had the remedy
        self._spans: list[tuple[Sequence[int], _Span]] = []
        self._limit_s = settings.check_s / 2  # the longest span
        self._baseline: dict[CallGauge, float] = {}  # the baseline: the share of bad calls without the remedy
        self._lag_s = 0.0
        # empty until `prove` begins
        self.suspects: list[int] = []
        self.recoveries = 0

    def compared_calls(self, gauge: CallGauge | None = None) -> tuple[ComparedCalls, ComparedCalls]:
        """Return the calls with the remedy, and those without it."""
        gauge, wanted = gauge or self._gauges[0], set(self.suspects)
        remedied = [span for applied, span in self._spans if applied and wanted.issubset(applied)]
        others = [span for applied, span in self._spans if not (applied and wanted.issubset(applied))]
        return gauge.tally(remedied, gauge.nodes), gauge.tally(others, gauge.nodes)

    async def measure_baseline(self) -> bool:
        """Measure the baseline without the remedy, choose the treated nodes, and return whether calls are bad."""
        ages_s: dict[int, float] = {}  # for each count of bad calls, the span's age when it was first seen

        def has_ended(bad: int, age_s: float) -> bool:
            """Return whether the bad calls all came so early that a lasting fault is improbable."""
            return bad < _BASELINE_BAD and (ages_s.setdefault(bad, age_s) / age_s) ** bad < _ENDED_P_VALUE

        def is_enough(span: _Span, age_s: float) -> bool:
            bad, calls = max((it.bad, it.calls) for it in self._counts(span))
            is_clear = bad >= _CALLS_MIN or (not bad and calls >= _BASELINE_BAD)
            return has_ended(bad, age_s) or bad >= _BASELINE_BAD or (age_s >= _SPAN_TIMEOUT_S and is_clear)

        if self._gauges[0].known.bad:  # callers may avoid a bad instance, so new bad calls can be rare
            self._treated.update(self._gauges[0].nodes)
            return True
        began = self._now()
        span = await self._measure_span((), _TREATMENT_S[0], self._settings.check_s, is_enough)
        if has_ended(bad := max(it.bad for it in self._counts(span)), self._now() - began):
            return False
        gap_s = (self._now() - began) / max(1, bad)  # mean time between two bad calls
        self._limit_s = min(self._settings.check_s, max(_SPAN_TIMEOUT_S, 2 * _BASELINE_BAD * gap_s))
        failing = [gauge for gauge, it in zip(self._gauges, self._counts(span), strict=True) if it.bad >= _CALLS_MIN]
        self._gauges = [_on_failing_nodes(it, span) for it in failing] or self._gauges
        # Treat a random half of the nodes of each gauge that has no treated node yet.
        for gauge in sorted(self._gauges, key=lambda it: len(it.nodes)):
            if self._treated.isdisjoint(gauge.nodes):
                self._treated.update(self._rng.sample(gauge.nodes, max(1, len(gauge.nodes) // 2)))
        return bool(failing)

    async def prove(self, rounds: Mapping[int, int]) -> None:
        """Find the suspects that cause the bad calls, and leave the remedy for them applied on all nodes.

        Args:
            rounds: The rounds of evidence that each suspect needs. The first suspect is tried alone, and if that does
                not help, all are tried together.

        Raises:
            Unproven: No suspect is confirmed as a cause. The caller must switch the remedy off.
        """
        self.suspects = list(rounds)[:1]
        if len(rounds) == 1 or not (weight := await self._recovers()):
            self.suspects += sorted(list(rounds)[1:], reverse=True)
            if not (weight := await self._recovers(may_lag=True)):
                raise Unproven(self._failure_reason())
        if self._lag_s:  # either the program applies changes late, or an outage has just ended
            self._lag_s = 0.0
            # If the bad calls return promptly without the remedy, the program has no lag.
            self._lag_s = 0.0 if await self._fails_again(()) else self._settings.effect_s
            if not (weight := await self._recovers(may_lag=not self._lag_s)):
                raise Unproven(self._failure_reason())
        # The rounds of evidence that each suspect has so far.
        proof = dict.fromkeys(self.suspects, -1.0 if self._lag_s else 0.0)  # a late effect is weak evidence
        while unconfirmed := [it for it in self.suspects if proof[it] < rounds[it]]:
            tried = min(unconfirmed, key=proof.__getitem__)
            rest = [it for it in self.suspects if it != tried]
            # If the calls stay good with the remedy for `rest` alone, `tried` is not a cause.
            if not await self._fails_again(rest):
                if not rest:
                    raise Unproven("the calls were good without the remedy too")
                self.suspects = rest
                continue
            before, weight = weight, await self._recovers()
            if not weight:
                raise Unproven(self._failure_reason())
            # with other suspects left, the control group may be failing because of them
            proof[tried] += min(before, weight, 1.0 if rest else math.inf)
        self._treated.update(self._gauges[0].nodes)
        # After a clean recovery the final one must be clean too (weight 1). Otherwise a partial one (0.5) is enough.
        if await self._recovers(is_last=True) < (1.0 if weight in (1.0, _CONTROL_WEIGHT) else 0.5):
            raise Unproven("the bad calls did not end with the remedy on all nodes")
        # A remedy for slow calls must not turn them into failures, so count the failed calls too.
        errors = self._gauges[0]._replace(slow_s=0.0)
        last, usual = errors.tally([self._spans[-1][1]], errors.nodes), self.compared_calls(errors)[1]
        if self._gauges[0].slow_s and last.bad / last.calls > 2 * usual.bad / usual.calls + _MORE_ERRORS:
            raise Unproven("the calls were faster, and more of them failed")

    async def measure_without(self) -> None:
        """Switch the remedy off and count calls, unless the experiment has counted some without the remedy."""
        if not self.compared_calls()[1].calls:
            await self._switch((), ())
            await self._measure_span(
                (), _TREATMENT_S[1], _SPAN_TIMEOUT_S, lambda span, age_s: self._counts(span)[0].calls
            )

    async def _recovers(self, *, may_lag: bool = False, is_last: bool = False) -> float:
        """Apply the remedy, and return the weight of the recovery in rounds; 0 if the calls did not recover.

        After a recovery, only the gauge with the best evidence is kept.

        Args:
            may_lag: Whether to measure again after `effect_s` if the first span shows no recovery.
            is_last: Whether this is the final check, on all nodes and with a longer span.
        """

        def is_decided(span: _Span, age_s: float) -> bool:
            states = [self._classify(it, span, self._treated, "good") for it in self._gauges]
            # An undecided state is "".
            return "good" in states or all(states)

        await self._apply(self.suspects, () if is_last else self._treated)
        due_at = self._now() + self._settings.effect_s
        hold_s = _FINAL_TREATMENT_S if is_last else self._rng.uniform(*_TREATMENT_S)
        # One measurement, and with `may_lag` a second, late one.
        for is_late in (False, True)[: 1 + may_lag]:
            await asyncio.sleep(self._settle_s() + (max(0.0, due_at - self._now()) if is_late else 0.0))
            span = await self._measure_span(self.suspects, hold_s, self._limit_s, is_decided)
            best = max(self._gauges, key=lambda it: (self._weight(it, span), self._baseline[it]))
            if weight := self._weight(best, span):
                self._gauges = [best]
                self.recoveries += 1
                # `_lag_s` is the extra wait after each switch. It stays 0 unless a recovery comes late.
                self._lag_s = self._settings.effect_s if is_late else self._lag_s
                return weight
            if not is_decided(span, 0.0):
                break
        return 0.0

    async def _fails_again(self, rest: Sequence[int]) -> bool:
        """Apply the remedy only for `rest`, and return whether two spans in a row are bad. One might be a burst."""

        def state(span: _Span, age_s: float = 0.0) -> str:
            return self._classify(self._gauges[0], span, self._treated, "bad")

        await self._apply(rest, self._treated)
        await asyncio.sleep(self._settle_s() + self._rng.uniform(0.0, self._lag_s))
        for _ in range(2):
            if (
                state(await self._measure_span(rest, self._rng.uniform(_POLL_S, 3 * _POLL_S), self._limit_s, state))
                != "bad"
            ):
                return False
        return True

    async def _measure_span(
        self, applied: Sequence[int], min_s: float, max_s: float, is_enough: Callable[[_Span, float], object]
    ) -> _Span:
        """Measure and record one span. It lasts at least `min_s`, and ends at `max_s` or when `is_enough` holds.

        `applied` are the suspects for which the treated nodes have the remedy meanwhile.
        """
        before, began = await self._read(), self._now()
        await asyncio.sleep(min_s)
        while True:
            span = {key[0]: samples_since(it, before[key]) for key, it in (await self._read()).items() if key in before}
            if is_enough(span, self._now() - began) or self._now() - began >= max_s:
                break
            await asyncio.sleep(_POLL_S)
        # Record two spans: the control group's, and last the treated nodes', which `_spans[-1]` therefore is.
        self._spans.append(((), {name: it for name, it in span.items() if name not in self._treated}))
        self._spans.append((tuple(applied), {name: it for name, it in span.items() if name in self._treated}))
        return span

    def _counts(self, span: _Span) -> list[ComparedCalls]:
        return [it.tally([span], it.nodes) for it in self._gauges]

    def _classify(self, gauge: CallGauge, span: _Span, nodes: Collection[str], expected: str) -> str:
        """Classify a span as `good` or `bad`, or return "" if undecided. The unexpected result needs more calls."""
        seen, usual = gauge.tally([span], nodes), self._baseline[gauge]
        # Bad: at least half the baseline's share of bad calls. Good: at most a third, and unlikely to be chance.
        if seen.bad >= max(2 if expected == "bad" else 4, seen.calls * usual / 2):
            return "bad"
        is_rare = seen.calls >= _CALLS_MIN * (1 if expected == "good" else 2) and seen.bad <= seen.calls * usual / 3
        return "good" if is_rare and _chernoff_bound(seen, usual) < (0.02 if expected == "good" else 0.002) else ""

    def _weight(self, gauge: CallGauge, span: _Span) -> float:
        """Return a span's weight in rounds: 0 unless the treated nodes recovered and the control group did not."""
        control = self._classify(gauge, span, set(gauge.nodes) - self._treated, "bad")
        if control == "good" or self._classify(gauge, span, self._treated, "good") != "good":
            return 0.0
        seen = gauge.tally([span], self._treated)
        # A clean recovery leaves at most 5% of the baseline's share of bad calls. A partial one counts half.
        is_clean = seen.bad <= seen.calls * self._baseline[gauge] / 20
        return (_CONTROL_WEIGHT if control else 1) * (1.0 if is_clean else 0.5)

    async def _apply(self, suspects: Sequence[int], nodes: Collection[str]) -> None:
        """Update each gauge's baseline, and switch the remedy."""
        for gauge in self._gauges:
            usual = gauge.tally((span for applied, span in self._spans if not applied), gauge.nodes)
            self._baseline[gauge] = (usual.bad + gauge.known.bad) / (usual.calls + gauge.known.calls)
        await self._switch(suspects, nodes)

    def _settle_s(self) -> float:
        """Return the time for a switch to propagate, and for the calls in flight to end."""
        totals = pooled(samples for _, span in self._spans for samples in span.values())
        longest_s = max(it.seconds.quantile(0.99) or 0.0 for it in totals.values()) if totals else 0.0
        return self._lag_s + _POLL_S / 2 + min(longest_s, self._settings.check_s / 2)

    def _failure_reason(self) -> str:
        """Return the reason why the last span did not count as a recovery."""
        gauge, span = self._gauges[0], self._spans[-1][1]
        if gauge.tally([span], self._treated).calls < _CALLS_MIN:
            return "too few calls were measured"
        if self._classify(gauge, span, self._treated, "good") == "good":
            return "the other nodes recovered too"
        return "the calls did not recover in time"


def slow_limit_s(numbers: Mapping[str, float]) -> float:
    """Return the latency that separates a problem's slow calls from normal ones; 0 for a problem about errors."""
    usual_s = numbers.get("usual_s", numbers.get("siblings_median_s"))
    # The geometric mean of the normal and the present median, but at least a quarter of the present one.
    return 0.0 if usual_s is None else max(math.sqrt(usual_s * numbers["median_s"]), numbers["median_s"] / 4)


def _on_failing_nodes(gauge: CallGauge, span: _Span) -> CallGauge:
    """Return the gauge without its idle or healthy nodes, because they cannot show a recovery."""
    total = gauge.tally([span], gauge.nodes)
    counts = {name: gauge.tally([span], [name]) for name in gauge.nodes}
    # A node stays if its share of bad calls is at least a third of the overall share.
    failing = (name for name, it in counts.items() if it.bad and 3 * it.bad * total.calls >= it.calls * total.bad)
    return gauge._replace(nodes=tuple(failing))


def _chernoff_bound(seen: ComparedCalls, share: float) -> float:
    """Return the Chernoff bound on the probability of so few bad calls, if `share` of all calls are bad."""
    share, found = min(0.9, share), seen.bad / seen.calls
    surprise = (seen.calls - seen.bad) * math.log((1 - found) / (1 - share))
    return math.exp(-surprise - (seen.bad * math.log(found / share) if seen.bad else 0.0))
