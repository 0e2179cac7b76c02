"""Estimation of an instance's knee, the rate at which it saturates, from traffic below that rate. Pure.

Each resource gives one estimate, and the lowest is the knee. Workers and processors follow the utilization law: their
busy time grows in proportion to the rate. The estimates are:

- "workers": their number, divided by the handler's mean time. Four workers at 20 ms a call give 200 calls per second.
- "event loop": the free share of one core, divided by the interpreter's time per call. `_fit_loop_cost` separates that
  time from the node's other load.
- "cores": the free cores, divided by a call's processor time in the interpreter and in a worker process.
- "contention": a resource inside the handler, such as a lock, which shows only as waiting.

Where the handler's time includes waiting, a queueing formula is fitted to it (Pollaczek and Khinchine for one server,
Sakasegawa for several).

Handlers far below 1 ms, and threads that compute without the GIL, get too low a knee. A loop-bound `async def` gets
no knee while its rate cannot be separated from the node's other work.
"""

import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.services.capacity.requests import Bottleneck

__all__ = ("CALLS_MIN", "InstanceResources", "Knee", "LoadSample", "current_samples", "find_knee")

CALLS_MIN: Final = 100
_SAMPLE_CALLS_MIN: Final = 20
_SAMPLE_S_MIN: Final = 2.0
_SPREAD_MIN: Final = 1.5  # ratio between the highest and the lowest rate that a fit needs
_WAIT_SHARE_MIN: Final = 0.15  # contention needs this share of the handler's time to be waiting, at the highest rate
# the idle load is at most this share of the measured load; a smaller remainder would be noise
_IDLE_SHARE_MAX: Final = 0.8
_DISTINCT: Final = 0.7  # contention counts only below this share of the lowest other estimate
_UNEXPLAINED_MAX: Final = 0.3  # share of the variance that a fit may leave unexplained
_CALL_COST_S: Final = 0.001  # the most time that a node spends on a call outside its handler
_CHANGE_MIN: Final = 1.5  # the factor from which a handler's time counts as changed
_IDLE_MAX: Final = 0.95
_OTHERS_MAX: Final = 0.1  # other work up to this share of a service's calls is negligible
_CORRELATION_MIN: Final = 0.5  # correlation from which other work is taken to rise with the service's rate


class LoadSample(NamedTuple):
    """The load on one instance in one interval.

    Attributes:
        calls: The calls and casts that ran.
        handler_s: The sum of their handlers' times.
        variation: The squared coefficient of variation of these times.
        loop_s: The time for which the node's interpreter was busy, with any work.
        others: The number of other handlers' messages and of task runs on the node.
    """

    seconds: float
    calls: int
    handler_s: float
    variation: float
    loop_s: float
    others: float = 0.0

    @property
    def rate(self) -> float:
        """Calls per second."""
        return self.calls / self.seconds


class InstanceResources(NamedTuple):
    """The resources of one instance.

    Attributes:
        workers: The number of calls that can run at once.
        has_inner_queue: Whether the handler's time includes the wait for a worker, as it does for threads.
        cores: The cores that the instance may use.
        worker_cpu_s: The processor time of one call in a worker process.
        control_load: The share of a core that the node's control thread uses, with or without calls.
        holds_loop: Whether the handlers are plain functions, which block the event loop for their whole time.
        runs_tasks: Whether a task runs on the node now.
    """

    workers: int
    has_inner_queue: bool = False
    cores: float = 1.0
    worker_cpu_s: float = 0.0
    control_load: float = 0.0
    holds_loop: bool = False
    runs_tasks: bool = False


class Knee(NamedTuple):
    """The rate at which an instance saturates, and the highest rate that it has served.

    With `is_shared`, the rate is only a lower bound, because the estimate may include the processor time of other work.
    """

    rate: float
    bottleneck: Bottleneck
    peak: float
    is_shared: bool = False


def find_knee(samples: Sequence[LoadSample], resources: InstanceResources) -> Knee | None:
    """Return the knee, or None with too few calls. `samples` come oldest first."""
    samples = [it for it in samples if it.seconds > 0]
    calls = sum(it.calls for it in samples)
    if calls < CALLS_MIN:
        return None
    if samples[0].calls < calls / 4:  # the first interval may hold the processor time of the imports
        samples, calls = samples[1:], calls - samples[0].calls
    # the unfinished last interval may hold the processor time of this measurement
    if samples[-1].calls < calls / 4 and samples[-1].seconds < samples[0].seconds:
        samples, calls = samples[:-1], calls - samples[-1].calls
    busy = [it for it in samples if it.calls >= _SAMPLE_CALLS_MIN and it.seconds >= _SAMPLE_S_MIN]
    mean_s = sum(it.handler_s for it in samples) / calls
    # the factor (1 + CV²) / 2 of the queueing formulas, taken at the lowest rate, where waiting distorts it least
    variability = (1 + min(1.0, min(busy, key=lambda it: it.rate).variation if busy else 1.0)) / 2
    quiet = [it.loop_s / it.seconds for it in samples if not it.calls and it.seconds >= _SAMPLE_S_MIN]
    base_load = min(quiet) if quiet else resources.control_load
    # `idle` is the share of a core in use without this service. From here on, `loop_s` is the seconds per call.
    idle, loop_s, is_own = _fit_loop_cost(
        [it for it in samples if it.calls or not busy], base_load, resources.runs_tasks
    )
    if loop_s > (own_max_s := mean_s + _CALL_COST_S):  # a call cannot use the processor for longer than it lasts
        rate = calls / sum(it.seconds for it in samples)
        idle, loop_s, is_own = min(_IDLE_MAX, idle + (loop_s - own_max_s) * rate), own_max_s, False
    # `is_own`: whether the processor time per call can be attributed to this service alone
    # Other work cannot distort the processor time per call much if the handlers hold the loop, if that time is tiny, or
    # if a worker process uses more.
    is_own = is_own or resources.holds_loop or loop_s <= 2 * _CALL_COST_S or resources.worker_cpu_s > loop_s
    limits: dict[Bottleneck, float] = {
        "workers": _ratio(resources.workers, mean_s),
        # one interpreter can use one core at most
        "event loop": _ratio(min(1.0, resources.cores) - idle, loop_s),
        "cores": _ratio(resources.cores - idle, loop_s + min(mean_s, resources.worker_cpu_s)),
    }
    # The handler's time includes waiting here, so the workers' busy time is derived from the queueing formula.
    if resources.has_inner_queue and busy:
        used = sum(_utilization(it.handler_s / it.seconds, resources.workers, variability) * it.seconds for it in busy)
        limits["workers"] = _ratio(sum(it.calls for it in busy), used)
    if resources.workers > 1 and not resources.has_inner_queue:
        hidden = _contention(busy, variability)
        if hidden < _DISTINCT * min(limits.values()):  # otherwise the handlers wait for a known resource
            limits["contention"] = hidden
    bottleneck = min(limits, key=limits.__getitem__)
    peak = max((it.rate for it in busy), default=calls / sum(it.seconds for it in samples))
    if math.isinf(limits[bottleneck]):
        return None
    # a rate that has been served is a lower bound of the knee
    return Knee(max(limits[bottleneck], peak), bottleneck, peak, not is_own and bottleneck in ("event loop", "cores"))


def current_samples(samples: Sequence[LoadSample], since_start: Sequence[LoadSample]) -> Sequence[LoadSample]:
    """Return only the samples since the node's start if the handler's time has changed, as after a deployment."""
    calls, handler_s = sum(it.calls for it in since_start), sum(it.handler_s for it in since_start)
    earlier_calls = sum(it.calls for it in samples) - calls
    if calls < CALLS_MIN or earlier_calls <= 0:
        return samples
    mean_s, earlier_s = handler_s / calls, (sum(it.handler_s for it in samples) - handler_s) / earlier_calls
    return since_start if max(mean_s, earlier_s) > _CHANGE_MIN * min(mean_s, earlier_s) else samples


def _ratio(amount: float, each: float) -> float:
    return amount / each if each > 0 else math.inf


def _has_spread(samples: Sequence[LoadSample]) -> bool:
    """Return whether there are enough samples, at rates different enough, for a fit."""
    rates = [it.rate for it in samples if it.seconds >= _SAMPLE_S_MIN]
    return len(rates) >= 3 and max(rates) > _SPREAD_MIN * min(rates)


def _fit_loop_cost(samples: Sequence[LoadSample], base_load: float, runs_tasks: bool) -> tuple[float, float, bool]:
    """Fit the interpreter's load as a linear function of the rate.

    Args:
        base_load: The node's load without calls. It is used if no line can be fitted, as at a steady rate.

    Returns:
        The load without this service, the seconds per call, and whether those seconds are due to this service alone.
    """
    is_alone = sum(it.others for it in samples) <= _OTHERS_MAX * sum(it.calls for it in samples)
    if _has_spread(samples):
        whole = [it for it in samples if it.seconds >= _SAMPLE_S_MIN]
        rates, loads = [it.rate for it in whole], [it.loop_s / it.seconds for it in whole]
        slope, idle = statistics.linear_regression(rates, loads)
        if slope > 0 and idle >= 0 and statistics.correlation(rates, loads) ** 2 > 1 - _UNEXPLAINED_MAX:
            others = [it.others / it.seconds for it in whole]
            rises_too = len(set(others)) > 1 and statistics.correlation(rates, others) > _CORRELATION_MIN
            return idle, slope, is_alone or not rises_too
    busy_s, seconds = sum(it.loop_s for it in samples), sum(it.seconds for it in samples)
    idle = min(base_load, _IDLE_SHARE_MAX * busy_s / seconds)
    return idle, (busy_s - idle * seconds) / sum(it.calls for it in samples), is_alone and not runs_tasks


def _utilization(present: float, workers: int, variability: float) -> float:
    """Return the workers' utilization at which `present` calls are running or waiting, on average."""
    low, high = 0.0, 1.0
    # bisection over Sakasegawa's formula for the mean number of calls in the system
    for _ in range(30):
        middle = (low + high) / 2
        expected = workers * middle + variability * middle ** math.sqrt(2 * (workers + 1)) / (1 - middle)
        low, high = (middle, high) if expected < present else (low, middle)
    return low


def _contention(samples: Sequence[LoadSample], variability: float) -> float:
    """Return the capacity of a hidden single server whose queue explains the rising handler time, or infinity."""
    if not _has_spread(samples):
        return math.inf
    peak, calls = max(it.rate for it in samples), sum(it.calls for it in samples)

    def wait_s(rate: float, capacity: float) -> float:
        return variability * rate / (capacity * (capacity - rate))

    def fit(capacity: float) -> tuple[float, float]:
        """Return the squared error of this capacity, and the handler's time without waiting."""
        rest = [(it.calls, it.handler_s / it.calls - wait_s(it.rate, capacity)) for it in samples]
        own_s = sum(count * seconds for count, seconds in rest) / calls
        return sum(count * (seconds - own_s) ** 2 for count, seconds in rest), own_s

    # grid search in steps of 2 %, up to about ten times the highest rate
    capacity = min((peak * 1.02**step for step in range(1, 120)), key=fit)
    (error, own_s), waited_s = fit(capacity), wait_s(peak, capacity)
    # a call must last about as long as its own turn at the server, or longer
    # An infinite capacity means no waiting, so its error is the total variance.
    is_explained = error < _UNEXPLAINED_MAX * fit(math.inf)[0] and own_s * capacity > 0.7
    return capacity if is_explained and waited_s > _WAIT_SHARE_MIN * (own_s + waited_s) else math.inf
