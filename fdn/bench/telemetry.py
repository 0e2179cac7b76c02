"""The telemetry benchmark: the CPU time and memory that metrics cost, measured in one process.

Times are the thread's CPU time. A histogram collects its samples in a batch, and periodically *folds* the batch into
its buckets. It folds with numpy once the process has imported numpy.
"""

import asyncio
import importlib
import math
import random
import statistics
import time
import timeit
from typing import Any, Final

import psutil

from fdn.metrics.api import CounterMetric
from fdn.metrics.histogram import HistogramMetric
from fdn.metrics.settings import MetricsSettings
from fdn.node import Node

__all__ = ("measure_telemetry",)

_SAMPLES: Final = 8192  # whole batches, so that every timed block includes its folds
_CALLS: Final = 50  # in one timed block: short enough that most blocks are not interrupted
_TURNS: Final = 40
_OFF: Final = {"metrics": MetricsSettings(messages=False)}


def measure_telemetry(rounds: int) -> dict[str, Any]:
    """Return the figures of a busy process. The keys `*_without_numpy_*` hold those from before it imports numpy."""
    rng = random.Random(0)
    samples = [rng.lognormvariate(-7, 0.5) for _ in range(_SAMPLES)]
    unrecorded_mb = asyncio.run(_memory_mb(_OFF, 2000 * rounds))
    recorded_mb = asyncio.run(_memory_mb({}, 2000 * rounds)) - unrecorded_mb
    python_ns = _each_ns("metric.observe(sample)", HistogramMetric("bench"), samples, 5)
    before_mb = _rss_mb()
    importlib.import_module("numpy")  # a histogram imports it after a million samples
    histogram_ns = _each_ns("metric.observe(sample)", HistogramMetric("bench"), samples, 30 * rounds)
    numpy_mb = _rss_mb() - before_mb
    fold_ns = min(_fold_ns(samples) for _ in range(3 * rounds))
    pairs = [asyncio.run(_added_ns()) for _ in range(rounds)]
    figures = {
        "counter_ns": _each_ns("metric.inc()", CounterMetric("bench"), samples, 30 * rounds),
        "histogram_ns": histogram_ns,
        # The median block of calls has no fold, so the fold's share is added.
        "added_ns": statistics.median(pair["def"] for pair in pairs) + fold_ns,
        "added_async_ns": statistics.median(pair["async"] for pair in pairs) + fold_ns,
        "rss_mb": recorded_mb + numpy_mb,
        "record_alone_ns": asyncio.run(_record_alone_ns(samples, 5 * rounds)),
        "fold_ns": fold_ns,
        "histogram_without_numpy_ns": python_ns,
        "rss_without_numpy_mb": recorded_mb,
    }
    return {name: round(figure, 1) for name, figure in figures.items()}


def _each_ns(statement: str, metric: object, samples: list[float], repeat: int) -> float:
    """Return the best time per execution of `statement`, minus that of the empty loop around it."""
    full, empty = (
        timeit.Timer(f"for sample in samples: {body}", "metric = it", time.thread_time_ns, names).repeat(repeat, 1)
        for names in [{"it": metric, "samples": samples}]
        for body in (statement, "pass")
    )
    return (min(full) - min(empty)) / len(samples)


def _fold_ns(samples: list[float]) -> float:
    """Return the time per sample that a histogram needs to fold one batch."""
    histogram, batch = HistogramMetric("bench"), samples[:4000]
    for part in (samples, batch):
        histogram.read()
        for sample in part:
            histogram.observe(sample)
    return timeit.timeit(histogram.read, timer=time.thread_time_ns, number=1) / len(batch)


async def _memory_mb(parts: dict[str, Any], calls: int) -> float:
    """Return the process's resident memory after `calls` local calls on a node with these part settings."""
    async with Node(parts=parts) as node:
        node.serve("def", _echo)
        for _ in range(calls // _CALLS):
            await _call_ns(node, "def", _CALLS)
        if not parts:
            await node.metrics.query()
        return _rss_mb()


async def _added_ns() -> dict[str, float]:
    """Return the time that recording adds to a call, by kind of handler.

    The calls are local, because a socket's latency would hide the cost.
    """
    added = {}
    async with Node(parts=_OFF) as off, Node() as on:
        for name, handler in (("def", _echo), ("async", _echo_async)):
            for node in (off, on):
                node.serve(name, handler)
            for _ in range((5 if handler is _echo else 2) * _TURNS):  # fills the ring, and grows the batches
                await _call_ns(on, name, _CALLS)
            turns = [[await _call_ns(node, name, _CALLS) for node in (off, on, on, off)] for _ in range(_TURNS)]
            # per call and side: there are two pairs of blocks, and both caller and handler record
            added[name] = statistics.median((b + c - a - d) / 4 for a, b, c, d in turns)
    return added


async def _record_alone_ns(samples: list[float], repeat: int) -> float:
    """Time the statement that records a call in a tight loop, where it has the processor's caches to itself."""
    async with Node() as node:
        table = node._recorder.tables["call.out"]
        began = table.now()
        meter = table["bench"]
        meter._slow_s = math.inf  # all samples share one start, which would make them slow calls
        return _each_ns(f"metric.known.get('bench').done({began}, None, '', 1)", table, samples, repeat)


async def _call_ns(node: Node, target: str, calls: int) -> float:
    await asyncio.sleep(0)  # local calls never yield, and the loop must keep responding to its heartbeats
    began = time.thread_time_ns()
    for number in range(calls):
        await node.call(target, number)
    return (time.thread_time_ns() - began) / calls


def _echo(number: int) -> int:
    return number


async def _echo_async(number: int) -> int:
    return number


def _rss_mb() -> float:
    return float(psutil.Process().memory_info().rss) / 2**20
