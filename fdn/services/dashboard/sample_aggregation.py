"""Aggregates the members' samples: over one period, and along a time axis. It does no I/O.

A time axis is divided into steps of equal length. Each step is identified by its start, in Unix seconds.
"""

import itertools
import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

from fdn.services.dashboard.samples import NodeSample, NodeUsage, ServiceTraffic, rounded

__all__ = ("PeriodFigures", "TimeAxis", "add_traffic", "largest_changes", "merge_usage")

_SETTLE_S: Final = 2.0  # time after a step's end until a member has surely stored it
_SPARK_POINTS: Final = 30
_MOVED_MAX: Final = 12
_MOVED_RATIO_MIN: Final = 1.2
# the figures that `largest_changes` compares, each with its noise floor in its own unit
_NOISE: Final = {"rate": 1.0, "errors": 0.002, "p99_ms": 1.0, "cpu": 0.05, "memory": 20e6}
_Services = dict[str, ServiceTraffic]


class PeriodFigures:
    """The usage of each node over one period, and the figures of each service and of all services."""

    def __init__(self, nodes: Mapping[str, NodeUsage]) -> None:
        longest_s = max((usage.seconds for usage in nodes.values()), default=0.0)
        self.nodes = nodes = {name: usage.averaged_over(longest_s) for name, usage in nodes.items()}
        traffic = _summed(usage.services for usage in nodes.values())
        self.services = {name: each.figures() for name, each in traffic.items()}
        self.total = ServiceTraffic.total(traffic.values()).figures()
        self._by_node: dict[tuple[str, str], dict[str, float | None]] = {}

    def narrowed(self, node: str) -> "PeriodFigures":
        """Return the figures of one node, or all figures for an empty name."""
        return PeriodFigures({node: self.nodes.get(node, NodeUsage())}) if node else self

    def of_node(self, node: str, service: str = "") -> dict[str, float | None]:
        """Return a node's resources, and its traffic of one service or of all services."""
        if (node, service) not in self._by_node:
            usage = self.nodes[node]
            self._by_node[node, service] = _figures(usage.services, service) | {
                "cpu": usage.cpu and round(usage.cpu, 2),
                "memory": usage.memory and int(rounded(usage.memory)),
            }
        return self._by_node[node, service]


class TimeAxis:
    """The cluster's traffic by step and service, which is updated incrementally from the members' samples.

    A member's finished step is added exactly once, and stays in the totals after that member's death. Its unfinished
    step is replaced by each new sample.

    Attributes:
        cursors: The start of each member's first unfinished step, by node id.
        incomplete: The members that did not reply in the last round.
    """

    def __init__(self, last_s: float, points_max: int) -> None:
        stored_s = 10 if last_s <= 3600 else 1800  # the interval length of the metric history
        self.last_s = last_s
        self.step_s = stored_s * math.ceil(last_s / points_max / stored_s)
        self.cursors: dict[str, int] = {}
        self.incomplete: dict[str, Any] = {}
        # `_finished` has the sums of all members by step, and `_unfinished` each member's open step by node id.
        self._finished: dict[int, NodeUsage] = {}
        self._unfinished: dict[str, dict[int, NodeUsage]] = {}
        # the steps that `finish_round` has published; `_points` caches their figures by service
        self._steps: dict[int, _Services] = {}
        self._points: dict[str, dict[str, list[float | None]]] = {}

    def add(self, node: str, sample: NodeSample) -> None:
        """Add the newly finished steps of one member's sample, and advance that member's cursor."""
        known = self.cursors.get(node, 0)
        cursor = self.cursors[node] = max(known, int((sample.at - _SETTLE_S) // self.step_s * self.step_s))
        self._unfinished[node] = {at: usage for at, usage in sample.steps.items() if at == cursor}
        for at, usage in sample.steps.items():
            if known <= at < cursor:
                self._finished[at] = merge_usage(self._finished.get(at), usage)

    def starts(self, now: float, node: str = "") -> range:
        """Return the starts of all steps, or of the steps that the member `node` has not sent."""
        first, stop = (math.ceil(at / self.step_s) * self.step_s for at in (now - self.last_s, now))
        # skip the step at the cursor if the member has sent a part of it
        unsent = self.cursors.get(node, 0) + (self.step_s if self._unfinished.get(node) else 0)
        return range(max(first, unsent), stop, self.step_s)

    def finish_round(self, now: float, recalled: Iterable[Mapping[int, NodeUsage]] = ()) -> None:
        """Drop the steps that have left the axis, and publish the remaining steps.

        `recalled` holds retained steps of members that did not reply. They count for this round only, because those
        members may return and send them.
        """
        start = now - self.last_s
        self._finished = {at: step for at, step in self._finished.items() if start <= at <= now + self.last_s}
        self.cursors = {node: at for node, at in self.cursors.items() if at >= start - self.step_s}
        self._unfinished = {node: self._unfinished[node] for node in self.cursors}
        steps = self._finished.copy()
        for share in itertools.chain(self._unfinished.values(), recalled):
            for at, usage in share.items():
                steps[at] = merge_usage(steps.get(at), usage)
        self._steps = {at: steps[at].services for at in sorted(steps) if at <= now}
        self._points = {}

    def points(self, service: str) -> dict[str, list[float | None]]:
        """Return rate, error share and p99 of one service, or of all services, by the start of the step."""
        if service not in self._points:
            steps = ((at, _figures(step, service)) for at, step in self._steps.items())
            self._points[service] = {str(at): [it["rate"], it["errors"], it["p99_ms"]] for at, it in steps}
        return self._points[service]

    def spark(self, service: str) -> list[float]:
        """Return a service's rate along the axis as a sparkline of at most 30 points."""
        rates = [step[service].handled if service in step else 0.0 for step in self._steps.values()]
        width = math.ceil(len(rates) / _SPARK_POINTS) or 1
        groups = (rates[index : index + width] for index in range(0, len(rates), width))
        return [rounded(sum(group) / len(group), 2) for group in groups]


def largest_changes(before: PeriodFigures, during: PeriodFigures, service: str) -> list[dict[str, Any]]:
    """Return the figures of services and nodes that changed most between two periods, ranked by ratio.

    A noise floor is added to both values, so that a change between tiny values does not rank first.
    """
    idle = ServiceTraffic().figures()
    pairs = [
        ("service", name, before.services.get(name, idle), during.services.get(name, idle))
        for name in sorted(before.services.keys() | during.services.keys())
        if service in ("", name)
    ] + [
        ("node", name, before.of_node(name, service), during.of_node(name, service))
        for name in sorted(before.nodes.keys() & during.nodes.keys())
        if not service or service in before.nodes[name].services or service in during.nodes[name].services
    ]
    ranked = []
    for (kind, name, first, second), (metric, noise) in itertools.product(pairs, _NOISE.items()):
        old, new = first.get(metric), second.get(metric)
        if old is not None and new is not None:
            ratio = (max(old, new) + noise) / (min(old, new) + noise)
            if ratio >= _MOVED_RATIO_MIN:
                ranked.append((ratio, {kind: name, "metric": metric, "before": old, "during": new}))
    return [row for _, row in sorted(ranked, key=lambda pair: -pair[0])[:_MOVED_MAX]]


def _figures(services: _Services, only: str) -> dict[str, float | None]:
    return (services.get(only, ServiceTraffic()) if only else ServiceTraffic.total(services.values())).figures()


def _summed(shares: Iterable[_Services]) -> _Services:
    total: _Services = {}
    for share in shares:
        add_traffic(total, share)
    return total


def merge_usage(first: NodeUsage | None, second: NodeUsage) -> NodeUsage:
    """Merge two usages of one period: the sum of their counts, divided by the longer running time."""
    if first is None:
        return second
    seconds = max(first.seconds, second.seconds)
    services = _summed(each.averaged_over(seconds).services for each in (first, second))
    # processor and memory are not summed; take them from the usage that has them
    running = first if second.memory is None else second
    return NodeUsage(services, running.cpu, running.memory, seconds)


def add_traffic(total: _Services, share: _Services) -> None:
    """Add each service's traffic in `share` to `total`."""
    for name, traffic in share.items():
        if name in total:
            total[name].add(traffic)
        else:
            # copy, because later additions change the entry in place
            rates = traffic.handled, traffic.handled_failed, traffic.sent, traffic.sent_failed
            total[name] = ServiceTraffic(*rates, traffic.durations.copy())
