"""The rules of `fdn advise`. Each turns a measurement into the setting or the line of code to change. Pure.

A *watch* is the short period in which `NodeProfiler` samples one node's event loop and queues.
"""

import collections
import math
import statistics
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from fdn.metrics.query import MetricSeries
from fdn.runtime.diagnostics.stall_watch import LoopStall
from fdn.runtime.parts.trends import counted, rough_duration
from fdn.services.foresight.detectors import sibling_outliers
from fdn.services.foresight.requests import Advice
from fdn.services.foresight.signals import is_handled
from fdn.values.units import format_duration

__all__ = (
    "CLUSTER_METRICS",
    "PERIOD_S",
    "InlineHandler",
    "KeyLoad",
    "NodeProfile",
    "WorkerLoad",
    "advice_for_cluster",
    "advice_for_node",
)

PERIOD_S: Final = 300.0  # how much history the rules read
CLUSTER_METRICS: Final = (
    "fdn_messages_total",
    "fdn_lock_waiters",
    "fdn_lock_wait_seconds",
    "fdn_task_oldest_waiting_seconds",
    "fdn_task_runs_total",
)

_INLINE_MEDIAN_S: Final = 0.01
_INLINE_CALLS_MIN: Final = 5
_BLOCKED_SHARE: Final = 0.1  # share of the watch for which one line must block the loop
# Stalls at these places are not a handler's fault. An import happens once, and a loop that stalls in its selector or in
# ZeroMQ's send is starved of processor time.
_NO_HANDLER: Final = ("<frozen importlib", "(selectors.py:", "send (socket.py:")
_QUEUED_SHARE: Final = 0.8  # share of the samples in which messages must be waiting for a worker
_BUSY_SHARE: Final = 0.85  # share of the workers' time from which they count as all busy
_BUSY_MIN_S: Final = 15.0
# cores in use from which a process counts as CPU-bound
_CORE_FULL: Final = 0.8
# the advised workers are this multiple of the demand, kept between 2 and 8 times the present workers
_HEADROOM: Final = 1.5
_KEY_CALLS_MIN: Final = 3  # calls in flight
_KEY_BUSY: Final = 0.7
_WAITERS_MIN: Final = 4
_LOCK_WAIT_S: Final = 1.0
_TASK_WAIT_S: Final = 10.0
_UNEVEN_CALLS_MIN: Final = 200
_UNEVEN_SCORE: Final = 2.0  # three times the calls of the siblings


class InlineHandler(msgspec.Struct):
    """A plain `def` without threads, which runs on the event loop. `place` is `function (file:line)`."""

    target: str
    service: str
    place: str
    calls: int
    median_s: float


class WorkerLoad(msgspec.Struct):
    """The load on the workers of one service on one node.

    Attributes:
        setting: `concurrency` or `threads`, whichever limits the service.
        demands: The number of running and waiting messages in each sample.
        steps: For each recent step of the history: its seconds, the mean busy workers, and the process's cores.
    """

    service: str
    setting: str
    workers: int
    demands: list[float] = []
    steps: list[tuple[float, float, float]] = []


class KeyLoad(msgspec.Struct):
    """The load on one actor during a watch.

    Attributes:
        unanswered: The number of calls in flight at the watch's start or end, whichever is lower.
        calls: The actor's calls during the watch.
        all_calls: The calls of its class on this node during the watch.
        busy: The smoothed share of time that the actor spends in its methods.
    """

    name: str
    key: str
    unanswered: int
    calls: int
    all_calls: int
    busy: float


class NodeProfile(msgspec.Struct, kw_only=True):
    """One node's measurements during a watch.

    Attributes:
        cores: The process's processor time per second during the watch.
        blocked_s: For each line, as `function (file:line)`, how long it blocked the event loop during the watch.
        stalls: The stalls of the event loop within `PERIOD_S`.
    """

    node: str
    watch_s: float
    cores: float = 0.0
    blocked_s: dict[str, float] = {}
    stalls: list[LoopStall] = []
    inline: list[InlineHandler] = []
    workers: list[WorkerLoad] = []
    keys: list[KeyLoad] = []


def advice_for_node(profile: NodeProfile) -> list[Advice]:
    """Apply the rules to one node. No more workers are advised for a loop that is mostly blocked."""
    is_blocked = sum(profile.blocked_s.values()) >= profile.watch_s / 2
    return [*_blocking(profile), *_hot_actors(profile), *(() if is_blocked else _few_workers(profile))]


def advice_for_cluster(found: Iterable[MetricSeries], without_node: Collection[str] = ()) -> list[Advice]:
    """Apply the rules to the cluster's metrics.

    Args:
        found: The series of `CLUSTER_METRICS` over `PERIOD_S`, with `node` and all labels that the rules need.
        without_node: The names of the tasks that no running node declares.
    """
    by_name = collections.defaultdict(list)
    for series in found:
        by_name[series.name].append(series)
    calls, waiters, lock_waits, task_waits, runs = (by_name[name] for name in CLUSTER_METRICS)
    return [*_hot_locks(waiters, lock_waits), *_hot_instances(calls), *_waiting_tasks(task_waits, runs, without_node)]


def _blocking(profile: NodeProfile) -> Iterator[Advice]:
    """Yield `blocking_handler` once per function: for slow inline handlers, sampled lines, and recorded stalls."""
    node, watch_s = profile.node, profile.watch_s
    lines = {place: it for place, it in profile.blocked_s.items() if it >= _BLOCKED_SHARE * watch_s}
    reported: list[str] = []  # functions already reported, each as `function (file:`
    for it in profile.inline:
        if it.calls >= _INLINE_CALLS_MIN and it.median_s >= _INLINE_MEDIAN_S:
            reported.append(_function_of(it.place))
            place = next((line for line in lines if line.startswith(reported[-1])), it.place)
            yield Advice(
                rule="blocking_handler",
                subject=it.target,
                node=node,
                measured=f"{place} runs on the event loop, and holds it for a median of "
                f"{format_duration(it.median_s)} in {counted(it.calls, 'call')}",
                change=f"set threads=8 on the service {it.service}, or make the handler an `async def` that awaits",
                numbers={"median_s": it.median_s, "total_calls": it.calls},
            )
    for place, blocked_s in sorted(lines.items(), key=lambda it: -it[1]):
        if _function_of(place) not in reported:
            reported.append(_function_of(place))
            measured = f"held the event loop for {format_duration(blocked_s)} of {format_duration(watch_s)}"
            yield _blocking_line(node, place, measured, {"blocked_s": round(blocked_s, 3), "window_s": watch_s})
    stalls = collections.defaultdict(list)
    for stall in profile.stalls:
        if stall.where and not any(text in stall.where for text in (*reported, *_NO_HANDLER)):
            stalls[stall.where].append(stall.lag_s)
    for where, lags in stalls.items():
        if len(lags) > 1 or max(lags) >= watch_s:  # one short stall may be a pause of the machine
            measured = f"blocked the event loop {counted(len(lags), 'time')} in {rough_duration(PERIOD_S)}"
            measured += f", once for {format_duration(max(lags))}"
            yield _blocking_line(node, where, measured, {"stalls": len(lags), "longest_s": max(lags)})


def _function_of(place: str) -> str:
    """Return `function (file:` for the place `function (file:line)`: a prefix of all places in that function."""
    return place.rpartition(":")[0] + ":"


def _blocking_line(node: str, place: str, measured: str, numbers: dict[str, float]) -> Advice:
    line = place.partition(", called from")[0]
    change = f"move the work of {line} into `await asyncio.to_thread(...)` or a worker process"
    return Advice(
        rule="blocking_handler", subject=line, node=node, measured=f"{place} {measured}", change=change, numbers=numbers
    )


def _few_workers(profile: NodeProfile) -> Iterator[Advice]:
    """Yield advice for each saturated service: more workers, or more instances if the process is CPU-bound."""
    for it in profile.workers:
        # A step is (seconds, busy workers, cores). The evidence is a queue during the watch, or else busy workers in
        # the history.
        full = [step for step in it.steps if step[1] >= _BUSY_SHARE * it.workers]
        if it.demands and sum(demand > it.workers for demand in it.demands) >= _QUEUED_SHARE * len(it.demands):
            demand, cores, span_s = statistics.median(it.demands), profile.cores, profile.watch_s
            measured = f"{counted(demand - it.workers, 'message')} waited for a worker during {rough_duration(span_s)}"
        elif (span_s := sum(step[0] for step in full)) >= _BUSY_MIN_S:
            demand, cores = (statistics.median(step[column] for step in full) for column in (1, 2))
            measured = f"all workers were busy for {rough_duration(span_s)} of the last {rough_duration(PERIOD_S)}"
        else:
            continue
        wanted = max(2 * it.workers, min(8 * it.workers, math.ceil(_HEADROOM * demand)))
        is_bound = cores >= _CORE_FULL
        yield Advice(
            rule="too_few_instances" if is_bound else "too_few_workers",
            subject=it.service,
            node=profile.node,
            measured=f"with {it.setting}={it.workers}, {measured}, and the process used {cores:.0%} of a core",
            change=f"start more instances of {it.service}, such as with `fdn run --workers`"
            if is_bound
            else f"set {it.setting}={wanted} on the service {it.service}, if its dependencies can take the load",
            numbers={
                "workers": it.workers,
                "demand_messages": demand,
                "cpu_cores": round(cores, 2),
                "window_s": span_s,
            },
        )


def _hot_actors(profile: NodeProfile) -> Iterator[Advice]:
    for it in profile.keys:
        if (it.unanswered >= _KEY_CALLS_MIN or it.busy >= _KEY_BUSY) and it.calls > it.all_calls / 4:
            yield Advice(
                rule="hot_key",
                subject=f"{it.name}/{it.key}",
                node=profile.node,
                measured=f"the actor took {it.calls:,} of its class's {counted(it.all_calls, 'call')} on this node in "
                f"{rough_duration(profile.watch_s)}, and had {counted(it.unanswered, 'unanswered call')}",
                change=f"split the key {it.key!r} of {it.name} into several keys; an actor runs one call at a time",
                numbers={"key_calls": it.calls, "total_calls": it.all_calls, "unanswered_calls": it.unanswered},
            )


def _hot_locks(waiters: Sequence[MetricSeries], waits: Sequence[MetricSeries]) -> Iterator[Advice]:
    longest_s = _peaks(waits, "lock")
    for name, count in _peaks([it for it in waiters if it.labels["kind"] in {"lock", "semaphore"}], "lock").items():
        if count >= _WAITERS_MIN and (wait_s := longest_s.get(name, 0.0)) >= _LOCK_WAIT_S:
            yield Advice(
                rule="hot_key",
                subject=f"lock:{name}",
                measured=f"up to {counted(count, 'waiter')} waited for up to {format_duration(wait_s)} "
                f"in the last {rough_duration(PERIOD_S)}",
                change=f"split {name!r} into one lock for each key, or hold it for less time",
                numbers={"waiters": count, "longest_s": wait_s},
            )


def _hot_instances(calls: Sequence[MetricSeries]) -> Iterator[Advice]:
    rates: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    began: dict[str, list[float]] = collections.defaultdict(list)
    for series in filter(is_handled, calls):
        rates[series.labels["service"]][series.labels["node"]] += int(series.value)
        began[series.labels["service"]].append(series.at)
    for service, counts in rates.items():
        if max(began[service]) - min(began[service]) > PERIOD_S / 10:
            continue  # a new instance has had less time, so the counts are not comparable
        for node, outlier in sibling_outliers(counts, _UNEVEN_CALLS_MIN / _UNEVEN_SCORE):
            if outlier.score >= _UNEVEN_SCORE:
                yield Advice(
                    rule="hot_instance",
                    subject=service,
                    node=node,
                    measured=f"the instance took {counted(counts[node], 'message')} in the last "
                    f"{rough_duration(PERIOD_S)}, and a usual sibling took {outlier.usual:,.0f}",
                    change=f"if the callers of {service} pass key=, spread the hot key over several keys; "
                    "otherwise check their balancing strategy",
                    numbers={"instance_messages": counts[node], "sibling_messages": outlier.usual},
                )


def _waiting_tasks(
    waits: Sequence[MetricSeries], runs: Sequence[MetricSeries], without_node: Collection[str]
) -> Iterator[Advice]:
    for series in waits:
        name = series.labels["task"]
        count = sum(it.value for it in runs if it.labels["task"] == name)
        if name in without_node:
            yield Advice(
                rule="too_few_instances",
                subject=f"task:{name}",
                measured=f"no node declares the task, and one has waited for {rough_duration(series.value)}",
                change=f"start a node whose app declares the task {name}",
                numbers={"waiting_s": series.value},
            )
        elif series.value >= _TASK_WAIT_S and count:
            yield Advice(
                rule="too_few_workers",
                subject=f"task:{name}",
                measured=f"the oldest ready task has waited for {rough_duration(series.value)}, "
                f"after {counted(count, 'run')} in the last {rough_duration(PERIOD_S)}",
                change=f"raise slots=, threads= or processes= of the task {name}, and its concurrency= or rate= if set",
                numbers={"waiting_s": series.value, "total_runs": count},
            )


def _peaks(found: Iterable[MetricSeries], label: str) -> Mapping[str, float]:
    """Return the highest value for each value of `label`."""
    # in ascending order, so that the highest value is the last one written
    return {it.labels[label]: it.max or 0 for it in sorted(found, key=lambda it: it.max or 0)}
