"""Outlier detection: finds the instances that are slower than their siblings, or fail more often. Pure.

The *siblings* of an instance are the other instances that serve the same method. A *batch* (`CallBatch`) summarises an
instance's latest calls. Each instance ends a batch by its own count of calls, so the batches of siblings cover
different times. Comparing batches therefore only selects suspects. A suspect is then compared with what its siblings
did during the suspect's own batch.

Times are ages, in seconds ago. `CallBatch.spells` lists the latency *segments*, the newest last, each as (age of its
start, age of its end, median latency). `ServiceErrors.present` is (seconds, calls, errors) of the last few seconds.
"""

import math
import shlex
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from fdn.runtime.parts.trends import counted
from fdn.services.alerts.requests import HEALING_ACTION
from fdn.services.alerts.trends import BURN_WINDOWS_S, QUIET_SPANS_S
from fdn.services.alerts.vitals import CallBatch, ServiceErrors, Vitals, callee_problem_ids, error_age_s
from fdn.values.units import format_duration
from fdn.warnings.problems import Problem

__all__ = ("WORSE_FACTOR", "without_control_groups", "worse_instances")

WORSE_FACTOR: Final = 3.0
_SLOWER_MIN_S: Final = 0.02
_MORE_ERRORS_MIN: Final = 0.05
# errors that a sibling would have had at the suspect's error share, for its calls to count as evidence
_EXPECTED_ERRORS_MIN: Final = 3
# errors that must have been expected since the last one, for an instance to count as recovered
_MISSED_ERRORS_MIN: Final = 8
_CATCH_UP_S: Final = 15.0  # a batch that began within this time counts as slow only if the batch before it was slow too
_SPAN_MAX_S: Final = 30.0  # limit to which a long latency segment extends the span that is compared
# tolerance when ages from different samples are compared
_SAMPLE_S: Final = 2.5
_FAST_SHARE: Final = 0.75  # share of the span for which a sibling must have been faster


def worse_instances(methods: Mapping[str, Mapping[str, CallBatch]], vitals: Mapping[str, Vitals]) -> Iterator[Problem]:
    """Yield `instance_worse` for each outlier, or `hot_key` where one key takes most of the outlier's time.

    Three tests select a suspect, in this order. `_error_outlier` or `_latency_outlier` must then confirm it.

    1. Its batch has far more errors than its siblings' batches.
    2. It still fails in its last few seconds, although at least half of its siblings have recovered. The first test
       misses that after a shared fault, because all batches then show errors.
    3. Its batch is far slower than its siblings' batches.

    Args:
        methods: The latest batches, by method and member name.
        vitals: The members' vitals, by name.
    """
    for method, batches in methods.items():
        if len(batches) < 2:
            continue
        usual_s = _sibling_median(it.median_s for it in batches.values())
        usual_ratio = _sibling_median(it.errors / it.calls for it in batches.values())
        # After a fault that hit all instances, the siblings' batches are out of date.
        latest_s = _sibling_median(map(_latest_s, batches.values()))
        # a median of booleans is a vote: true if at least half of the siblings have recovered
        is_over = not _sibling_median(not _has_recovered(it, vitals[name]) for name, it in batches.items())
        for node, batch in batches.items():
            found = None
            if _fails_more(batch, usual_ratio):
                found = _error_outlier(method, node, batches, vitals)
            if (
                found is None
                and is_over
                and batch.errors
                and _fails_more(present := _recent_batch(batch, vitals[node]), 0)
            ):
                found = _error_outlier(method, node, {**batches, node: present}, vitals)
            # While the suspect's newest segment is still slow, compare it with the siblings' newest latency.
            if found is None and _is_slower(batch, latest_s if 2 * _latest_s(batch) > batch.median_s else usual_s):
                found = _latency_outlier(method, node, batches, vitals)
            if found is not None:
                yield _as_hot_key(found, batch.key) if batch.key else found


def without_control_groups(problems: Sequence[Problem]) -> list[Problem]:
    """Drop each `instance_worse` that a healing experiment caused, until it has a bad call after the experiment."""
    trials = [it for it in problems if it.kind == HEALING_ACTION and it.causes]

    def is_explained(worse: Problem) -> bool:
        return any(
            {*it.causes} & {*worse.causes} and it.evidence_age_s <= worse.evidence_age_s + _SAMPLE_S for it in trials
        )

    return [it for it in problems if it.kind != "instance_worse" or not is_explained(it)]


def _sibling_median(values: Iterable[float]) -> float:
    """Return the median without the highest value. For any instance above it, this is its siblings' median."""
    return statistics.median_low(sorted(values)[:-1])


def _latest_s(batch: CallBatch) -> float:
    """Return the lower of the batch's median latency and that of the newest latency segment."""
    return min([batch.median_s, *(median_s for _, _, median_s in batch.spells[-1:])])


def _has_recovered(batch: CallBatch, vitals: Vitals) -> bool:
    """Return whether an instance still gets calls, and has been free of errors for longer than chance explains."""
    return any(
        # seconds since the last error (`quiet[0]`), times the errors per second that led up to it
        it.quiet[0] * it.quiet[2][0] / QUIET_SPANS_S[0][0] >= _MISSED_ERRORS_MIN
        for it in _handler_reports(batch.service, vitals)
        if it.quiet and it.quiet[2] and it.present[1]
    )


def _recent_batch(batch: CallBatch, vitals: Vitals) -> CallBatch:
    """Return the batch with the counts of the last few seconds, or unchanged if those had no calls."""
    for report in _handler_reports(batch.service, vitals):
        if report.present[1] >= 1:
            span_s, calls, errors = report.present
            return replace(batch, calls=round(calls), errors=errors, age_s=0.0, span_s=span_s)
    return batch


def _fails_more(batch: CallBatch, usual_ratio: float) -> bool:
    """Return whether a batch has significantly more errors than the siblings' ratio `usual_ratio` allows."""
    tolerated = batch.calls * max(WORSE_FACTOR * usual_ratio, _MORE_ERRORS_MIN)
    return batch.errors > tolerated + 4 * math.sqrt(tolerated)  # four standard deviations


def _is_slower(batch: CallBatch, usual_s: float) -> bool:
    """Return whether a batch's median latency is far above the siblings' median `usual_s`."""
    is_young = batch.earlier_s > 0 and batch.age_s + batch.span_s < _CATCH_UP_S
    median_s = min(batch.median_s, batch.earlier_s) if is_young else batch.median_s
    return median_s > max(WORSE_FACTOR * usual_s, usual_s + _SLOWER_MIN_S)


def _error_outlier(
    method: str, node: str, batches: Mapping[str, CallBatch], vitals: Mapping[str, Vitals]
) -> Problem | None:
    """Return a problem if the suspect on `node` failed more often than its siblings did at the same time."""
    batch = batches[node]
    began_s, share = vitals[node].age_s + batch.age_s + batch.span_s, batch.errors / batch.calls
    lasted_s = max([batch.span_s, *(it.failing_s for it in _handler_reports(batch.service, vitals[node]))])
    usual = statistics.median_low(
        # A sibling with too few calls to have shown the fault proves nothing, so it counts as always failing.
        1.0
        if it.span_s and share * lasted_s * it.calls / it.span_s < _EXPECTED_ERRORS_MIN
        else _error_share(it, vitals[name], began_s, batch.span_s)
        for name, it in batches.items()
        if name != node
    )
    if not _fails_more(batch, usual):
        return None
    problem = _problem(node, batches, vitals, "fails more often", ("service_gone", "error_budget"))
    return replace(
        problem,
        reason=f"{method} fails {share:.1%} there, and {usual:.1%} elsewhere",
        look=shlex.join(["fdn", "errors", batch.service]),
        numbers={"error_share": share, "siblings_error_share": usual} | problem.numbers,
        evidence_age_s=vitals[node].age_s + error_age_s(_handler_reports(batch.service, vitals[node])),
    )


def _error_share(sibling: CallBatch, vitals: Vitals, began_s: float, span_s: float) -> float:
    """Return a pessimistic estimate of a sibling's error share in a span that began `began_s` ago.

    All errors of the shortest window that covers the span are assumed to fall into the span.
    """
    share = 0.0 if _has_recovered(sibling, vitals) else sibling.errors / sibling.calls
    index = next((index for index, it in enumerate(BURN_WINDOWS_S) if it >= began_s), -1)
    for report in _handler_reports(sibling.service, vitals):
        (calls, errors), window_s = report.windows[index], min(BURN_WINDOWS_S[index], report.covered_s)
        # `quiet[0]` is the age of the sibling's last error; an error before the span does not count
        if calls and span_s and report.quiet and report.quiet[0] < began_s:
            share = max(share, errors / calls * max(1.0, window_s / span_s))
    return min(1.0, share)


def _handler_reports(service: str, vitals: Vitals) -> list[ServiceErrors]:
    """Return a member's reports of the calls that it handled for a service."""
    return [it for it in vitals.errors if (it.service, it.direction) == (service, "in")]


def _latency_outlier(
    method: str, node: str, batches: Mapping[str, CallBatch], vitals: Mapping[str, Vitals]
) -> Problem | None:
    """Return a problem if the suspect on `node` was slower than its siblings were at the same time."""
    batch = batches[node]
    # the age of the start of the segment in which the batch ended; 0.01 allows for the rounding of segment ages
    segment_s = next((start_s for start_s, end_s, _ in batch.spells if end_s <= batch.age_s + 0.01), 0.0)
    began_s = batch.age_s + max(batch.span_s, min(_SPAN_MAX_S, segment_s - batch.age_s))
    latencies = [
        _sustained_median_s(it, began_s + later_s, batch.age_s + later_s)
        for name, it in batches.items()
        if name != node
        # Ages count from each member's own sample, so `later_s` shifts the suspect's span to the sibling's.
        for later_s in (vitals[node].age_s - vitals[name].age_s,)
    ]
    if not _is_slower(batch, usual_s := statistics.median_low(latencies)):
        return None
    problem = _problem(node, batches, vitals, "is slower", ("error_budget", "service_slow"))
    latest = {"latest_s": batch.spells[-1][2]} if batch.spells else {}
    return replace(
        problem,
        reason=f"{method} has a median of {format_duration(batch.median_s)} there, "
        f"{format_duration(usual_s)} elsewhere",
        look=shlex.join(["fdn", "service", "stats", batch.service, "--by", "node", "--last", "5m"]),
        numbers={"median_s": batch.median_s, "siblings_median_s": usual_s} | latest | problem.numbers,
        evidence_age_s=vitals[node].age_s + batch.slow_age_s,
    )


def _sustained_median_s(sibling: CallBatch, began_s: float, ended_s: float) -> float:
    """Return the median latency that a sibling stayed at or below for `_FAST_SHARE` of a span.

    The span lies between `began_s` and `ended_s` seconds ago. The result is infinite if too little of it is known.
    """
    if not sibling.spells:  # a batch from the history of metrics has no segments
        return sibling.median_s
    if 0 < (unknown_s := sibling.spells[-1][1] - ended_s) <= _SAMPLE_S and unknown_s < began_s - ended_s:
        ended_s += unknown_s  # the sibling's last call came just before a sample, and the suspect's just after it
    # Add up the segments' overlap with the span, the fastest first, until it covers that share.
    left_s = _FAST_SHARE * (began_s - ended_s)
    for start_s, end_s, median_s in sorted(sibling.spells, key=lambda it: it[2]):
        if (left_s := left_s - max(0.0, min(began_s, start_s) - max(ended_s, end_s))) <= 0:
            return median_s
    return math.inf


def _problem(
    node: str, batches: Mapping[str, CallBatch], vitals: Mapping[str, Vitals], how: str, kinds: tuple[str, ...]
) -> Problem:
    """Return an `instance_worse` problem without its reason.

    `kinds` are the kinds of problems that could explain it.
    """
    batch, service = batches[node], batches[node].service
    numbers = {
        "total_calls": batch.calls,
        "age_s": round(batch.age_s + batch.span_s, 1),
        "idle_s": round(batch.age_s, 1),
    }
    if all(it.span_s for it in batches.values()):
        usual_rate = statistics.median(it.calls / it.span_s for name, it in batches.items() if name != node)
        numbers["load_ratio"] = round(batch.calls / batch.span_s / usual_rate, 2)
    return Problem(
        kind="instance_worse",
        subject=f"{service}@{node}",
        sentence=f"{service} on {node} {how} than its siblings in its last {counted(batch.calls, 'call')}",
        numbers=numbers,
        node=node,
        service=service,
        sources=(node,),
        # None means the delay `alerts.worse_s`
        hold_s=None,
        causes=(
            *(f"{kind}:{service}" for kind in kinds),
            f"loop_stalls:{node}",
            *callee_problem_ids(service, vitals, kinds),
        ),
    )


def _as_hot_key(worse: Problem, key: str) -> Problem:
    """Turn an outlier into a `hot_key` problem, because any instance that got this key's calls would look worse."""
    return replace(
        worse,
        kind="hot_key",
        subject=f"{worse.service}/{key}",
        sentence=f"the key {key} of {worse.service} takes most of its instance's time",
        reason=f"{worse.reason}; spread its calls over several keys",
        node="",
        causes=(),
    )
