"""A bounded cache of the steps that members have sent. It does no I/O.

A step is one member's usage in one interval of a time axis. When a member does not reply, for example because it is
dead, the collector draws that member's traffic from this cache.

Each time axis has its own step length, so the retained steps of one member may overlap, and may not fit the wanted
axis. `starts` describes the wanted axis: a `range` of Unix seconds whose `step` is the step length.

For example, the cache holds the 60 s step [0, 60) and the 10 s step [50, 60). The wanted step [30, 60) takes 20 s from
the first and 10 s from the second. Its rates are the mean, weighted 2 to 1.
"""

import bisect
import collections
import math
from collections.abc import Sequence
from typing import Final

import msgspec

from fdn.services.dashboard.samples import NodeSample, NodeUsage, ServiceTraffic

__all__ = ("RetainedSteps",)

_OVERHEAD_BYTES: Final = 280  # of the Python objects for one step
_DIVISIBLE_S: Final = 120  # longest step to split into shorter ones, which all get its mean


class _RetainedStep(msgspec.Struct, gc=False):
    start: int
    end: float
    step_s: int
    usage: bytes  # empty if the member did not run

    @property
    def size(self) -> int:
        return len(self.usage) + _OVERHEAD_BYTES


class RetainedSteps:
    """The steps of all time axes, by node id. Beyond `bytes_max`, the oldest steps are dropped."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._steps: dict[str, dict[tuple[int, int], _RetainedStep]] = {}

    def add(self, node: str, sample: NodeSample, since: float, step_s: int) -> None:
        """Keep the steps of a sample that covers the time from `since`."""
        for start in range(math.ceil(since / step_s) * step_s, math.ceil(sample.at), step_s):
            usage = msgspec.msgpack.encode(sample.steps[start]) if start in sample.steps else b""
            steps_of_node, key = self._steps.setdefault(node, {}), (start, step_s)
            self._bytes -= steps_of_node[key].size if key in steps_of_node else 0
            steps_of_node[key] = _RetainedStep(start, min(start + step_s, sample.at), step_s, usage)
            self._bytes += steps_of_node[key].size
        if self._bytes > self._bytes_max:
            self._drop_oldest()

    def span(self, node: str, starts: range) -> tuple[float, float] | None:
        """Return the start and end of the latest contiguous span for which `recall` knows the member's traffic."""
        span: tuple[float, float] | None = None
        for step in sorted(self._usable(node, starts), key=lambda step: step.start):
            span = (span[0], max(span[1], step.end)) if span and step.start <= span[1] else (step.start, step.end)
        return span

    def recall(self, node: str, starts: range, now: float) -> dict[int, NodeUsage]:
        """Return a member's traffic, resampled to the steps `starts`.

        Retained steps of different lengths may overlap. Each moment counts once, from the shortest step that covers it.
        """
        steps = [step for step in self._usable(node, starts) if step.usage]
        # Cut the time at every boundary, so that each segment lies within one wanted step.
        edges = sorted({*starts, starts.stop, *(at for step in steps for at in (step.start, step.end))})
        # The retained step of each segment, by the index of its first edge. Shorter steps come later, and overwrite.
        sources = {
            index: step
            for step in sorted(steps, key=lambda step: -step.step_s)
            for index in range(bisect.bisect_left(edges, step.start), bisect.bisect_left(edges, step.end))
        }
        segments = collections.defaultdict(list)
        for index, step in sources.items():
            if starts.start <= (at := edges[index]) < starts.stop:
                segments[starts[int(at - starts.start) // starts.step]].append((step, edges[index + 1] - at))
        # The member counts as absent from the end of its last step.
        end = max((step.end for step in steps), default=now)
        return {at: _mean(each, max(0, min(at + starts.step, now) - end)) for at, each in segments.items()}

    def _usable(self, node: str, starts: range) -> list[_RetainedStep]:
        steps, longest_s = self._steps.get(node, {}).values(), max(_DIVISIBLE_S, starts.step)
        return [it for it in steps if it.step_s <= longest_s and starts.start < it.end and it.start < starts.stop]

    def _drop_oldest(self) -> None:
        by_age = sorted(
            (step.end, node, key) for node, steps_of_node in self._steps.items() for key, step in steps_of_node.items()
        )
        for _, node, key in by_age:
            if self._bytes <= 0.8 * self._bytes_max:  # free 20% at once, so that this sort is rare
                break
            self._bytes -= self._steps[node].pop(key).size
            if not self._steps[node]:
                del self._steps[node]


def _mean(segments: Sequence[tuple[_RetainedStep, float]], absent_s: float) -> NodeUsage:
    """Return the time-weighted mean of `segments`: retained steps, each with the seconds of it to use.

    `absent_s` counts as time without traffic, because other members took over the calls.
    """
    total, covered_s = NodeUsage(), absent_s + sum(seconds for _, seconds in segments)
    for step, seconds in segments:
        weight, share = seconds / covered_s, seconds / (step.end - step.start)
        for name, it in msgspec.msgpack.decode(step.usage, type=NodeUsage).services.items():
            rates = it.handled * weight, it.handled_failed * weight, it.sent * weight, it.sent_failed * weight
            durations = {bucket: math.ceil(count * share) for bucket, count in it.durations.items()}
            total.services.setdefault(name, ServiceTraffic()).add(ServiceTraffic(*rates, durations))
    return total
