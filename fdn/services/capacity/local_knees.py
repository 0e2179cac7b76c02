"""Estimation of the knees of a node's own services from its metrics history.

A *knee* is the rate at which an instance saturates. This module prepares the samples, and `find_knee` fits them. An
*inline* service has only plain functions, which run directly on the event loop.
"""

import collections
import contextlib
import time
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error
from fdn.metrics.distribution import Distribution, bound
from fdn.metrics.forecast import DAY_S
from fdn.metrics.query import MetricSeries, MetricsQuery
from fdn.runtime.loops.loop_call import run_on
from fdn.services.capacity.knee import InstanceResources, LoadSample, current_samples, find_knee
from fdn.services.capacity.plan import ROUGH_BELOW, STEP_S
from fdn.services.capacity.requests import InstanceKnee
from fdn.services.metrics.part import MetricsPart
from fdn.transports.offload import offload
from fdn.workers.pool_limits import cores

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.handlers.services import Service

__all__ = ("INCOMING", "own_knees")

INCOMING: Final = {"direction": "in", "kind": "ca*"}  # calls and casts
_PERIODS: Final = ((3600.0, 10.0), (DAY_S, STEP_S))  # (length, step); the second is used if the last hour was too quiet
_DURATIONS: Final = "fdn_message_duration_seconds"
_CPU: Final = "fdn_process_cpu_seconds_total"
_TASK_RUNS: Final = "fdn_task_runs_total"
_EVENTS: Final = "fdn_messages_total"
_QUOTA: Final = "fdn_container_cpu_limit_cores"
_LOOP_TIMEOUT_S: Final = 1.0  # how long to wait for the user's loop


async def own_knees(kernel: "Kernel", metrics: MetricsPart) -> list[InstanceKnee]:
    """Return the knee of each service of this node. Runs on the control plane's loop."""
    # `callees` has one key for each local service
    offered = (kernel.dispatcher.service(name) for name in kernel.dispatcher.callees())
    services = {it.name: it for it in offered if it is not None}
    found = {name: InstanceKnee(name, kernel.identity.name) for name in services}
    parts: Mapping[str, Any] = {}
    with contextlib.suppress(TimeoutError, RuntimeError, Error):  # the loop is blocked, or the node is not running
        parts = (await run_on(kernel.loop, kernel.node.stats, _LOOP_TIMEOUT_S)).parts
    has_thread = kernel.host.loop is not kernel.loop
    # this runs on the control thread, so `thread_time` is that thread's processor time
    control_load = time.thread_time() / max(1.0, kernel.loop.time() - kernel.started_at) if has_thread else 0.0
    started_at = kernel.wall() - (kernel.loop.time() - kernel.started_at)
    for last_s, step_s in _PERIODS:
        # `load_seen` is the highest measured rate as a share of the knee; below `ROUGH_BELOW` the knee is a rough guess
        if all(it.load_seen >= ROUGH_BELOW for it in found.values()):
            break
        period: dict[str, Any] = {"last_s": last_s, "step_s": step_s, "members": [kernel.identity.node]}
        names = [_DURATIONS, "fdn_message_errors_total"]
        series = await metrics.read(MetricsQuery(names, INCOMING, ["service", "error"], **period))
        series += await metrics.read(MetricsQuery([_CPU, _QUOTA], **period))
        series += await metrics.read(MetricsQuery([_TASK_RUNS], by=[], **period))
        series += await metrics.read(MetricsQuery([_EVENTS], {"direction": "in", "kind": "event"}, [], **period))

        def measure(series: Sequence[MetricSeries] = series) -> None:
            for knee in _knees(kernel.identity.name, services, parts, series, control_load, started_at):
                if (before := found[knee.service]).load_seen < ROUGH_BELOW and knee.load_seen >= before.load_seen:
                    found[knee.service] = knee

        await offload(measure) if has_thread else measure()
    return list(found.values())


def _knees(
    node: str,
    services: Mapping[str, "Service"],
    parts: Mapping[str, Any],
    series: Sequence[MetricSeries],
    control_load: float,
    started_at: float,
) -> list[InstanceKnee]:
    """Estimate each service's knee from the series of one period. `parts` are the statistics of the node's parts."""
    inline = {name for name, it in services.items() if all(method.inline for method in it.methods.values())}
    quota = next((it.max for it in series if it.name == _QUOTA and it.max), cores())
    knees = []
    for name, service in services.items():
        samples = current_samples(_samples(name, inline, series), _samples(name, inline, series, started_at))
        pool = parts.get("workers", {}).get(name, {})
        if name in inline:
            workers = 1
        else:
            is_threaded = not any(it.is_coroutine or it.is_stream for it in service.methods.values())
            # the size of the process pool, or else of the thread pool; coroutines are limited only by `concurrency`
            workers = min(service.concurrency, pool.get("size") or (is_threaded and service.threads) or 2**31)
        # with more admitted calls than workers, a call's measured time includes its wait for a worker
        has_queue = name not in inline and workers < service.concurrency
        resources = InstanceResources(
            workers=workers,
            has_inner_queue=has_queue,
            cores=min(quota, cores()),
            worker_cpu_s=_worker_cpu_s(pool),
            control_load=control_load,
            holds_loop=name in inline,
            runs_tasks="tasks" in parts and parts["tasks"].running > 0,
        )
        knee = find_knee(samples, resources)
        calls = sum(it.calls for it in samples)
        # report no rate: there are too few calls, or other work's processor time distorts it
        if knee is None or knee.is_shared:
            knees.append(InstanceKnee(name, node, calls, is_shared=knee is not None))
        else:
            bottleneck = "event loop" if name in inline else knee.bottleneck
            rate = float(f"{knee.rate:.4g}")
            knees.append(InstanceKnee(name, node, calls, rate, bottleneck, round(knee.peak / knee.rate, 3)))
    return knees


def _samples(
    service: str, inline: Collection[str], series: Sequence[MetricSeries], since: float = 0.0
) -> list[LoadSample]:
    """Return one service's load in each interval. A plain `def` blocks the loop even while it uses no processor."""
    own: dict[float, Distribution] = {}
    # All are keyed by the time of an interval. `held_s` is the time for which inline services blocked the loop.
    refused, held_s = collections.Counter[float](), collections.defaultdict[float, float](float)
    others = collections.defaultdict[float, float](float)
    for it in series:
        name = it.labels.get("service")
        is_other = it.name == _DURATIONS and name != service and not (name or "").startswith("fdn.")
        for point in it.points if is_other or it.name in (_TASK_RUNS, _EVENTS) else ():
            others[point.at] += point.value
        for point in it.points if name == service or name in inline else ():
            if point.distribution is not None:
                held_s[point.at] += point.distribution.sum if name in inline else 0.0
                if name == service:
                    own[point.at] = point.distribution
            elif name == service and it.labels.get("error") in ("Overloaded", "DeadlineExceeded"):
                refused[point.at] += int(point.value)
    return [
        LoadSample(
            # the seconds that the processor counter has covered in this interval
            point.seconds if not point.rate else point.value / point.rate,
            max(0, times.count - refused[point.at]),
            times.sum,
            _variation(times),
            max(point.value, held_s[point.at]),
            others[point.at],
        )
        for it in series
        if it.name == _CPU
        for point in it.points
        if point.at >= since
        for times in (own.get(point.at) or Distribution(),)
    ]


def _variation(times: Distribution) -> float:
    """Return the squared coefficient of variation of a distribution."""
    if not (mean := times.mean):
        return 0.0
    # `bound(index - 0.5)` is the middle of a histogram bucket
    return sum(count * (bound(index - 0.5) / mean - 1) ** 2 for index, count in times.positive.items()) / times.count


def _worker_cpu_s(pool: Mapping[str, Any]) -> float:
    """Return the mean processor time of a call in a worker pool; 0 if exited workers make it unknown."""
    if not pool.get("runs") or pool["started"] != len(pool["pids"]):
        return 0.0
    import psutil

    try:
        # the first two of `cpu_times` are user and system time
        return float(sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pool["pids"]) / pool["runs"])
    except psutil.Error:
        return 0.0
