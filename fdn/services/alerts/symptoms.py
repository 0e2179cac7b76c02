"""Problems derived from all members' vitals: errors, latency, retries, stopped traffic and resources. Pure.

Errors are evaluated as multiwindow burn rates of an error budget. The rates 14.4 and 6 and their windows are the usual
ones for a budget of 30 days: they spend 2 % and 5 % of it. A long window still shows a fault that has ended, so a
problem also needs errors in a *present* window: the shortest one that has enough of them.

*Vitals* are a member's report of its calls and resources. Its `ServiceErrors` have these tuples:

- `windows[i]`: (calls, errors) in the last `BURN_WINDOWS_S[i]` seconds. Indexes 0, 1 and 2 are 30 s, 5 min and 30 min.
- `present`: (seconds, calls, errors) of the last few seconds.
- `retries`: (seconds, attempts, retries).
- `stopped`: (seconds since steady traffic stopped, its calls per second).
- `quiet`: a lower and an upper bound of the seconds since the last error, and the errors to expect in each span of
  `QUIET_SPANS_S`.
"""

import collections
import math
import shlex
import statistics
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from fdn.metrics.error_share import error_share, is_callers_fault
from fdn.runtime.parts.trends import rough_duration
from fdn.services.alerts.outlier_detection import WORSE_FACTOR, worse_instances
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.trends import BURN_WINDOWS_S, QUIET_SPANS_S
from fdn.services.alerts.vitals import CallBatch, ServiceErrors, Vitals, callee_problem_ids, error_age_s
from fdn.values.units import format_duration, format_size
from fdn.warnings.problems import Problem

__all__ = ("callee_problem_ids", "symptoms")

_BURNS: Final = ((300, 30, 20.0), (3600, 300, 14.4), (21_600, 1800, 6.0))  # long window, short window, burn rate
_ERRORS_MIN: Final = 10  # errors needed in the long window
_PRESENT_ERRORS_MIN: Final = 3
_RATIO_MAX: Final = 0.9  # caps the threshold, which a low objective would push above 100 % of the calls
# present burn rate from which `error_budget` is critical, and below which it is a notice
_CRITICAL_BURN: Final = 5.0
_SETTLE_S: Final = 5.0  # delay before an alert fires, so that the present window lies within the fault
_FAST_BURN_S: Final = 20.0  # how long the fastest burn rate must last if only the present window shows it
# how long a lower error share must last if no pair of `_BURNS` windows shows it
_SLOW_BURN_S: Final = 1800.0
# a handler passes these on when its callee's node has died
_NODE_LOSS_ERRORS: Final = ("Unreachable", "DeadlineExceeded")
_SLOW_ALERT_FACTOR: Final = 12.0  # healthy services reach lower factors at times, in surges and nightly batches
_FRESH_S: Final = 60.0  # a batch younger than this represents its instance's current latency
_RETRIES_MIN: Final = 20
_RETRY_SHARE_MIN: Final = 0.15  # retries per first attempt
_RETRY_HOLD_S: Final = 20.0
_STOPPED_MIN_S: Final = 15.0
_STOPPED_MAX_S: Final = 900.0
_METRICS: Final = {"disk": "disk_free_bytes", "descriptors": "process_open_fds", "memory": "process_rss_bytes"}
_Reports = list[tuple[str, ServiceErrors]]  # each with the name of its member


class _Window(NamedTuple):
    """The calls and errors of a service in one window, summed over the members."""

    span_s: float
    calls: float
    errors: float
    share: float
    at_callers: bool  # whether most of the errors are seen only by the callers

    @classmethod
    def of(cls, counts: Iterable[tuple[str, float, float, float]]) -> "_Window":
        """Sum the members' counts, each given as (direction, seconds, calls, errors)."""
        span_s, sums = 0.0, {"in": [0.0, 0.0], "out": [0.0, 0.0]}
        for direction, seconds, calls, errors in counts:
            side = sums["out" if direction == "out" else "in"]
            side[:] = side[0] + calls, side[1] + errors
            span_s = max(span_s, seconds if calls else 0.0)
        (handled, handled_failed), (sent, sent_failed) = sums.values()
        share, errors = error_share(handled, handled_failed, sent, sent_failed), max(handled_failed, sent_failed)
        return cls(span_s, max(handled, sent), errors, share, sent_failed > 2 * handled_failed)


class _Failures:
    """The error windows and burn rate of one service or subject, over all members.

    Attributes:
        burn: The long window, in seconds, of the fastest burn rate that is exceeded; 0 if none is.
        present: The window that describes the current errors; None if there are too few, or if they have ended.
    """

    def __init__(self, reports: _Reports, budget: float) -> None:
        self._budget = budget
        self.sources = tuple(sorted({node for node, it in reports if it.windows[1][1] > 0}))
        recent = [it for _, it in reports if it.windows[0][1]] or [it for _, it in reports]
        # the error name of the report with the most recent errors, preferring a handler's report to a caller's
        self.error = max(recent, key=lambda it: (it.direction != "out", it.windows[0][1])).error
        self.failing_s = _failing_s([it for _, it in reports])
        self.age_s = error_age_s(it for _, it in reports)
        self.windows = {
            span_s: _Window.of((it.direction, min(span_s, it.covered_s), *it.windows[index]) for _, it in reports)
            for index, span_s in enumerate(BURN_WINDOWS_S)
        }
        self.burn = next((long_s for long_s, short_s, rate in _BURNS if self._burns(long_s, short_s, rate)), 0)
        counts = [(it.direction, *it.present) for _, it in reports]
        shortest = _Window.of(counts)._replace(span_s=max(count[1] for count in counts))
        # the windows of 30 s and 5 min, and that of 30 min only while a burn rate is exceeded
        longer = [self.windows[span_s] for span_s in BURN_WINDOWS_S[: 3 if self.burn else 2]]
        spans_s = [shortest.span_s, *BURN_WINDOWS_S]
        failed = [it for _, it in reports if it.windows[2][1]]
        if not shortest.errors:
            # Only `_have_errors_ended` may conclude anything from a few quiet seconds, because only its result is
            # stable.
            shortest, spans_s[0] = shortest._replace(calls=0), 0.0
        self.present = _present_window([shortest, *longer], spans_s, self.windows[300].share, self.failing_s)
        if _have_errors_ended(failed):
            self.present = None

    def threshold(self, burn_rate: float) -> float:
        """Return the error share at which the budget burns at `burn_rate`."""
        return min(_RATIO_MAX, burn_rate * self._budget)

    def _burns(self, long_s: int, short_s: int, rate: float) -> bool:
        long, short = self.windows[long_s], self.windows[short_s]
        return long.errors >= _ERRORS_MIN and min(long.share, short.share) >= self.threshold(rate)


def _have_errors_ended(reports: list[ServiceErrors]) -> bool:
    """Return whether the errors have ended: at their earlier rate, the quiet time since would have had several.

    Once true, the result stays true until there is a new error.
    """
    # each is (direction, lower bound of the quiet seconds, upper bound, expected errors by span)
    known = [(it.direction, *it.quiet) for it in reports if it.quiet is not None]
    if not known:
        return False
    quiet_s, expected = min(it[1] for it in known), collections.defaultdict[tuple[str, int], float](float)
    for direction, own_s, _, counts in known:
        for index, ((span_s, long_s), count) in enumerate(zip(QUIET_SPANS_S, counts, strict=False)):
            # Count a span only if all members have been quiet that long, and this member failed within `long_s` before.
            expected[direction, index] += count if span_s <= quiet_s > own_s - long_s else 0.0
    return max(expected.values(), default=0.0) >= _PRESENT_ERRORS_MIN


def _failing_s(reports: list[ServiceErrors]) -> float:
    """Return how long the errors have lasted: the members' median, weighted by their errors.

    The median discounts a restarted member, which dates its errors too early.
    """
    left = sum(it.windows[0][1] for it in reports) / 2
    for report in sorted(reports, key=lambda it: -it.failing_s):
        if (left := left - report.windows[0][1]) <= 0:
            break
    return report.failing_s


def _present_window(
    windows: list[_Window], spans_s: list[float], recent_share: float, failing_s: float
) -> _Window | None:
    """Return the shortest window with enough errors, or the next one if it gives the same share with less noise.

    Return None if no window has enough errors, or if a shorter window shows that they have ended.
    """
    index = next((index for index, it in enumerate(windows) if it.errors >= _PRESENT_ERRORS_MIN), None)
    if index is None:
        return None
    chosen = windows[index]
    share = max(chosen.share, recent_share)  # a window that holds only the tail of an outage understates it
    # The errors have ended if a shorter window has far fewer than the chosen window's share or rate predicts.
    for shorter, span_s in zip(windows[:index], spans_s, strict=False):
        expected = max(share * shorter.calls, chosen.errors * min(1.0, span_s / max(1.0, chosen.span_s)))
        if expected >= _PRESENT_ERRORS_MIN * (shorter.errors + 1):
            return None
    if index == 0 and windows[1].span_s > chosen.span_s:
        # the standard error of the share
        noise = math.sqrt(chosen.share * (1 - chosen.share) / max(1.0, chosen.calls))
        deviations = 2 if failing_s >= windows[1].span_s else 1  # calls from before the fault dilute the share
        return windows[1] if abs(windows[1].share - chosen.share) <= deviations * noise else chosen
    return chosen


def symptoms(
    vitals: Mapping[str, Vitals], settings: AlertSettings, now: float = 0.0, just_lost: Collection[str] = ()
) -> list[Problem]:
    """Return the problems that the members' vitals show.

    Args:
        vitals: The vitals, by member name.
        just_lost: The names of the members that have just died or halted, as possible causes.
    """
    services: dict[str, _Reports] = collections.defaultdict(list)
    subjects: dict[str, _Reports] = collections.defaultdict(list)
    methods: dict[str, dict[str, CallBatch]] = collections.defaultdict(dict)
    for node, each in vitals.items():
        for table, reports in ((services, each.errors), (subjects, each.subjects)):
            for report in reports:
                table[report.service].append((node, report))
        for method, batch in each.batches.items():
            methods[method][node] = batch
    return [
        *_failing_services(services, vitals, settings, now, just_lost),
        *_failing_subjects(subjects, settings),
        *_retry_storms(services, just_lost),
        *_slow_services(methods, vitals),
        *worse_instances(methods, vitals),
        *_exhausted_resources(vitals),
        *_stopped_traffic(services, vitals, now),
    ]


def _node_loss_causes(names: Collection[str]) -> list[str]:
    """Return the ids of the problems that the loss of these members could have raised."""
    return [f"{kind}:{name}" for kind in ("node_gone", "crash_loop", "node_unwell") for name in names]


def _failing(reports: Mapping[str, _Reports], settings: AlertSettings) -> dict[str, tuple[_Failures, _Window]]:
    """Return the failures and the present window of each name whose current error share reaches the budget."""
    budget = 1 - settings.objective
    found = {name: _Failures(it, budget) for name, it in sorted(reports.items()) if any(r.windows[2][1] for _, r in it)}
    return {name: (it, it.present) for name, it in found.items() if it.present and it.present.share >= budget}


def _failing_services(
    services: Mapping[str, _Reports],
    vitals: Mapping[str, Vitals],
    settings: AlertSettings,
    now: float,
    just_lost: Collection[str],
) -> Iterator[Problem]:
    """Yield `error_budget` for each service whose calls fail more often than the objective allows.

    The problem is listed at once. `hold_s` delays only its alert, the longer the weaker the evidence is:

    - A pair of `_BURNS` windows is exceeded: `_SETTLE_S` at most. Short bursts never outlast that, so a second burst
      within 5 min fires at once. The exception is a burst that a lost node, or a callee that begins to fail, may
      explain.
    - Only the present window shows the fastest burn rate, with `_ERRORS_MIN` errors in 30 s: `_FAST_BURN_S`.
    - Otherwise: `_SLOW_BURN_S`.
    """
    failing = _failing(services, settings)
    recent_errors = {f"error_budget:{name}": failures.windows[30].errors for name, (failures, _) in failing.items()}
    beginning = {  # services that have errors right now, but too few for a problem
        f"error_budget:{name}"
        for name, reports in services.items()
        if name not in failing and any(it.present[2] for _, it in reports)
    }
    for service, (failures, present) in failing.items():
        short, long = failures.windows[30], failures.windows[failures.burn or 300]
        is_critical = present.share >= failures.threshold(_CRITICAL_BURN)
        losses = _node_loss_causes(just_lost if present.at_callers or failures.error in _NODE_LOSS_ERRORS else ())
        if failures.burn:
            is_repeat = failures.windows[300].errors >= short.errors + _ERRORS_MIN
            may_be_effect = losses or not beginning.isdisjoint(callee_problem_ids(service, vitals))
            hold_s = 0.0 if is_repeat and not may_be_effect else min(_SETTLE_S, settings.gone_s)
        else:
            is_fast = present.share >= failures.threshold(_BURNS[0][2]) and short.errors >= _ERRORS_MIN
            hold_s = _FAST_BURN_S if is_fast else _SLOW_BURN_S
        # A callee with far fewer errors does not explain this service's errors.
        callees = [
            it for it in callee_problem_ids(service, vitals) if 3 * recent_errors.get(it, math.inf) >= short.errors
        ]
        numbers = _numbers(present, "calls")
        if quiet := [it.quiet[1] + vitals[node].age_s for node, it in services[service] if it.quiet]:
            numbers["quiet_s"] = round(min(quiet), 1)
        if medians := [
            it.median_s for each in vitals.values() for it in each.batches.values() if it.service == service
        ]:
            numbers["median_s"] = max(medians)
        reason = f"its {'callers' if present.at_callers else 'handlers'} saw {_fraction(present)} calls fail"
        reason += f", mostly with {failures.error}" if failures.error else ""
        # `fdn errors` lists an error that a handler passed on only under the callee that raised it.
        has_escaped = is_callers_fault(failures.error)
        reason += " from its own requests or results" if has_escaped else ""
        reason += f", and {_fraction(long)} in {rough_duration(long.span_s)}" if long.span_s > present.span_s else ""
        yield Problem(
            kind="error_budget",
            subject=service,
            level="critical" if is_critical else "notice",
            sentence=f"{service} fails {present.share:.1%} of its calls in the last {rough_duration(present.span_s)}",
            reason=f"{reason}; the objective allows {100 * (1 - settings.objective):.3g}%",
            look=shlex.join(["fdn", "trace", "errors", service] if has_escaped else ["fdn", "errors", service]),
            numbers=numbers,
            since=now - failures.failing_s,
            service=service,
            sources=failures.sources,
            hold_s=hold_s,
            causes=(f"service_gone:{service}", *callees, *losses),
            evidence_age_s=failures.age_s,
        )


def _failing_subjects(subjects: Mapping[str, _Reports], settings: AlertSettings) -> Iterator[Problem]:
    """Yield `subscription_failing` for each subject whose handlers fail more often than the objective allows."""
    for subject, (failures, present) in _failing(subjects, settings).items():
        window = rough_duration(present.span_s)
        yield Problem(
            kind="subscription_failing",
            subject=subject,
            level="warning" if present.share >= failures.threshold(_BURNS[0][2]) else "notice",
            sentence=f"the handlers of {subject} fail {present.share:.1%} of their events in the last {window}",
            reason=f"{_fraction(present)} events failed, mostly with {failures.error}",
            look="fdn errors",
            numbers=_numbers(present, "events"),
            sources=failures.sources,
            hold_s=None,
            evidence_age_s=failures.age_s,
        )


def _fraction(window: _Window) -> str:
    return f"{window.errors:,.0f} of {window.calls:,.0f}"


def _numbers(window: _Window, unit: str) -> dict[str, float]:
    counts = {f"failed_{unit}": round(window.errors), f"total_{unit}": round(window.calls)}
    return {"error_share": round(window.share, 4), **counts, "window_s": round(window.span_s, 1)}


def _retry_storms(services: Mapping[str, _Reports], just_lost: Collection[str]) -> Iterator[Problem]:
    """Yield `retry_storm` for each service whose callers' retries add a large share to its calls."""
    for service, reports in services.items():
        callers = [(node, it) for node, it in reports if it.direction == "out"]
        retries = sum(it.retries[2] for _, it in callers)
        if retries < _RETRIES_MIN:
            continue
        span_s = max(it.retries[0] for _, it in callers)
        # for a caller that reports no attempts, estimate them from its calls of the last 30 s
        tries = sum(it.retries[1] or it.windows[0][0] * span_s / BURN_WINDOWS_S[0] for _, it in callers)
        if (share := retries / max(1.0, tries - retries)) >= _RETRY_SHARE_MIN:
            yield Problem(
                kind="retry_storm",
                subject=service,
                sentence=f"retries add {share:.0%} to the calls of {service} in the last {rough_duration(span_s)}",
                reason=f"{retries:,.0f} of {tries:,.0f} tries were retries; lower `retries`, or mend the service",
                look=shlex.join(["fdn", "trace", "errors", service]),
                numbers={"retry_share": round(share, 4), "retries": retries, "window_s": round(span_s, 1)},
                service=service,
                sources=tuple(node for node, it in callers if it.retries[2]),
                hold_s=_RETRY_HOLD_S,
                causes=(f"service_gone:{service}", *_node_loss_causes(just_lost)),
                evidence_age_s=min(it.retried_s for _, it in callers if it.retries[2]),
            )


def _slow_services(methods: Mapping[str, Mapping[str, CallBatch]], vitals: Mapping[str, Vitals]) -> Iterator[Problem]:
    """Yield `service_slow` for each method that is far above its baseline latency on all instances."""
    for method, batches in methods.items():
        fresh = {node: it for node, it in batches.items() if it.age_s < _FRESH_S}
        usual = [it.usual_s for it in fresh.values() if it.usual_s > 0]
        if not usual:
            continue
        # A new instance has no baseline of its own, and is compared with its siblings' baseline.
        usual_s, medians = statistics.median(usual), [it.median_s for it in fresh.values()]
        # `usual_s` is nonzero only in a batch that is far above its own baseline
        if all(it.usual_s or it.median_s > max(WORSE_FACTOR * usual_s, min(medians) / 2) for it in fresh.values()):
            median_s, service = statistics.median(medians), next(iter(fresh.values())).service
            span_s = max(it.age_s + it.span_s for it in fresh.values())
            yield Problem(
                kind="service_slow",
                subject=service,
                level="warning" if median_s >= _SLOW_ALERT_FACTOR * usual_s else "notice",
                sentence=f"{service} is {median_s / usual_s:,.0f} times slower than usual on all instances "
                f"in the last {rough_duration(span_s)}",
                reason=f"{method} has a median of {format_duration(median_s)}, and usually {format_duration(usual_s)}",
                look=shlex.join(["fdn", "trace", "slow", service]),
                numbers={"median_s": median_s, "usual_s": usual_s, "window_s": round(span_s, 1)},
                service=service,
                sources=tuple(fresh),
                hold_s=None,
                causes=tuple(callee_problem_ids(service, vitals, ("service_gone", "service_slow"))),
                evidence_age_s=min(it.slow_age_s for it in fresh.values()),
            )


def _stopped_traffic(services: Mapping[str, _Reports], vitals: Mapping[str, Vitals], now: float) -> Iterator[Problem]:
    """Yield `traffic_stopped` for each service whose steady traffic has stopped."""
    for service, reports in services.items():
        steady = [it for _, it in reports if it.stopped[1]]
        if not steady or any(it.present[1] for _, it in reports):
            continue
        silent_s = min(it.stopped[0] for it in steady)
        # From 30 s of silence on, the 30 s window must be free of calls too.
        if _STOPPED_MIN_S <= silent_s < _STOPPED_MAX_S and (
            silent_s < 30 or not any(r.windows[0][0] for _, r in reports)
        ):
            # handlers and callers count the same calls, so take the larger sum
            rate = max(sum(it.stopped[1] for it in steady if it.direction == side) for side in ("in", "out"))
            callers = sorted(
                {name for it in vitals.values() for name, called in it.callees.items() if service in called}
            )
            yield Problem(
                kind="traffic_stopped",
                subject=service,
                level="notice",
                sentence=f"{service} has had no calls in the last {rough_duration(silent_s)}",
                reason=f"until then it had a steady {rate:,.3g} calls a second",
                look=shlex.join(["fdn", "journal", "--since", "15m"]),
                numbers={"silent_s": round(silent_s, 1), "usual_calls_per_s": round(rate, 2)},
                since=now - silent_s,
                service=service,
                hold_s=None,
                causes=(
                    f"service_gone:{service}",
                    *(f"{kind}:{name}" for name in callers for kind in ("service_gone", "traffic_stopped")),
                ),
            )


def _exhausted_resources(vitals: Mapping[str, Vitals]) -> Iterator[Problem]:
    """Yield `resource_full` for each resource that is full, or is forecast to be."""
    # problem ids by device; members that share a device name each other as causes, which groups their problems
    sharing = collections.defaultdict(list)
    for node, each in vitals.items():
        for name, it in each.resources.items():
            sharing[it.device].append(f"resource_full:{name}@{node}")
    for node, each in vitals.items():
        for name, it in each.resources.items():
            show, unit = (str, "descriptors") if name == "descriptors" else (format_size, "bytes")
            # memory has a `device` only when the figures are the container's
            is_container = name == "memory" and bool(it.device)
            user = f"the container of {node}" if is_container else node
            metric = "container_memory_working_bytes" if is_container else _METRICS.get(name, name)
            # for display, round up to 10 s, or from about two minutes on to whole minutes
            left_s = math.ceil(it.left_s / 10) * 10 if it.left_s < 110 else math.ceil(it.left_s / 60) * 60
            forecast = f"{user} will run out of {name} in about {format_duration(left_s)}"
            evidence = "; usage rises steadily, and is above its earlier peaks" if it.left_s else ""
            yield Problem(
                kind="resource_full",
                subject=f"{name}@{node}",
                level="critical",
                sentence=forecast if it.left_s else f"{user} has used {it.used / it.limit:.0%} of its {name}",
                reason=f"{show(int(it.used))} of {show(int(it.limit))} are in use{evidence}",
                look=f"fdn metrics query fdn_{metric} --where node={node} --last 10m --step 30s",
                numbers={
                    f"used_{unit}": it.used,
                    f"limit_{unit}": it.limit,
                    "left_s": round(it.left_s, 1),
                    "used_share": round(it.used / it.limit, 4),
                    "growing": int(it.is_growing),
                },
                node=node,
                sources=(node,),
                causes=tuple(sharing[it.device] if it.device else ()),
            )
