"""Simulates quiet days of three nodes, and counts the notifications that the built-in alerts send.

The simulated figures pass through the members' real trackers, the real rules and the real ledger, in virtual time. The
days hold what healthy systems do near their limits: a daily load curve with surges, collected memory, rotated logs,
pools of descriptors, bursts of errors, latency and jobs, nightly batches, and deployments.
"""

import collections
import math
import random
from collections.abc import Callable
from typing import Any, Final

from fdn.metrics.distribution import Distribution
from fdn.services.alerts.alert_ledger import AlertLedger, finding_of
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.symptoms import symptoms
from fdn.services.alerts.vitals_tracker import VitalsTracker
from fdn.services.streams.consumers.group_problems import GroupWatch
from fdn.warnings.problems import Problem

__all__ = ("quiet_days",)

_DAY_S: Final = 86_400
_NODES: Final = ("n1", "n2", "n3")
_CALM_STEP_S: Final = 60  # while nothing happens; otherwise the step is `alerts.interval_s`
_LIMIT: Final = 10**6


class _Episodes:
    """Periods that begin at random, `per_day` times a day, each with a length and a height from its range."""

    def __init__(
        self, rng: random.Random, per_day: float, length_s: tuple[float, float], height: tuple[float, float]
    ) -> None:
        self._rng, self._per_day, self._length_s, self._heights = rng, per_day, length_s, height
        self._start = self._end = self._height = 0.0

    def at(self, now: float) -> float:
        """Return the height of the present episode, or 0."""
        while now >= self._end:
            self._start = self._end + self._rng.expovariate(self._per_day / _DAY_S)
            self._end = self._start + self._rng.uniform(*self._length_s)
            self._height = self._rng.uniform(*self._heights)
        return self._height * (now >= self._start)

    def is_near(self, now: float) -> bool:
        return self._start - _CALM_STEP_S <= now


class _Sawtooth:
    """A level that rises for about `period_s`, and then falls back. Its peaks vary by a few points."""

    def __init__(self, rng: random.Random, low: float, high: float, period_s: float) -> None:
        self._rng, self._low, self._high, self._period_s = rng, low, high, period_s
        self._start = self._end = self._peak = 0.0

    def at(self, now: float) -> float:
        if now >= self._end:
            self._start, self._end = now, now + self._period_s * self._rng.uniform(0.7, 1.3)
            self._peak = min(0.95, self._rng.gauss(self._high, 0.015))
        rise = (self._peak - self._low) * (now - self._start) / (self._end - self._start)
        return self._low + rise + self._rng.gauss(0, 0.002)


class _Meter:
    activity, target, retries = "call.in", "shop", 0

    def __init__(self) -> None:
        self.errors = {"RuntimeError": 0}
        self.durations = Distribution()
        self.read = self.durations.copy
        self.errors_in_share = self.errors.copy


class _Node:
    """One run of a node, until its next deployment."""

    def __init__(self, rng: random.Random, now: float) -> None:
        self.ends_at = now + rng.uniform(1, 6) * _DAY_S
        self.tracker, self.meter = VitalsTracker(now), _Meter()
        self.levels = {
            "memory": _Sawtooth(rng, rng.uniform(0.45, 0.6), rng.uniform(0.65, 0.85), rng.uniform(1200, 7200)),
            "descriptors": _Sawtooth(rng, 0.1, rng.uniform(0.3, 0.85), rng.uniform(3600, 6 * 3600)),
            "disk": _Sawtooth(rng, rng.uniform(0.55, 0.75), rng.uniform(0.8, 0.9), _DAY_S),
        }
        self.slow = _Episodes(rng, 2, (10, 45), (2, 6))


def quiet_days(days: float, seed: int = 0, *, disturb: Callable[[float], float] = lambda now: 0.0) -> dict[str, Any]:
    """Count the notifications. `disturb` adds an error share at each time, to show that the count can rise."""
    rng, settings, ledger = random.Random(seed), AlertSettings(), AlertLedger()
    nodes = {name: _Node(rng, 0) for name in _NODES}
    surges, batches = _Episodes(rng, 1, (600, 3600), (0.5, 2)), _Episodes(rng, 1, (1800, 3600), (0.03, 0.07))
    errors, blips = _Episodes(rng, 2, (60, 900), (0.01, 0.04)), _Episodes(rng, 2, (2, 10), (0.2, 1.0))
    bumps, bursts = _Episodes(rng, 3, (60, 1200), (1, 3)), _Episodes(rng, 6, (10, 60), (5, 60))
    group, told, now, lag, step_s = GroupWatch(0, (0, 0)), collections.Counter[str](), 0.0, 0.0, float(_CALM_STEP_S)
    while (now := now + step_s) <= days * _DAY_S:
        rate = 100 * (1.2 + math.sin(2 * math.pi * now / _DAY_S)) * (1 + surges.at(now))
        share = min(1.0, 0.002 + errors.at(now) + blips.at(now) + disturb(now))
        vitals = {}
        for name in _NODES:
            if now > nodes[name].ends_at:
                nodes[name] = _Node(rng, now - step_s)
            node, calls = nodes[name], _count(rng, rate * step_s / len(_NODES))
            node.meter.errors["RuntimeError"] += min(calls, _count(rng, calls * share))
            median_s = 0.03 * (1 + bumps.at(now) + node.slow.at(now)) * rng.lognormvariate(0, 0.2)
            node.meter.durations.add(median_s, calls)
            levels = {key: it.at(now) + batches.at(now) * (key == "memory") for key, it in node.levels.items()}
            resources = {key: (level * _LIMIT, _LIMIT, "") for key, level in levels.items()}
            vitals[name] = node.tracker.sample(now, [node.meter], resources, ["shop"], {})  # type: ignore[list-item]
        lag = max(0.0, lag + step_s * (bursts.at(now) or -20))
        problems = [*symptoms(vitals, settings, now), *_group_problems(group, round(lag) + rng.randrange(4), now)]
        found = [
            finding_of(it, settings.worse_s if it.hold_s is None else it.hold_s)
            for it in problems
            if settings.alerts_for(it.kind, it.level)
        ]
        ledger.update(found, lambda alert: False, now, settings)
        told.update(it.alert.id for it in ledger.history.values() if it.due and it.event == "firing")
        ledger.history.clear()
        is_busy = lag or any(it.is_near(now) for it in (blips, bursts, *(node.slow for node in nodes.values())))
        step_s = settings.interval_s if is_busy or any(it.hold_s for it in found) else _CALM_STEP_S
    return {
        "simulated": True,
        "days": days,
        "nodes": len(_NODES),
        "false_total": told.total(),
        "false_by_alert": dict(told),
        "false_per_week": round(told.total() / days * 7, 2),
    }


def _group_problems(group: GroupWatch, lag: int, now: float) -> list[Problem]:
    row = {"stream": "orders", "group": "billing", "consumers": ["n1"], "lag": lag, "lag_s": lag / 20, "problem": ""}
    row |= dict.fromkeys(("dead", "expired", "running", "retrying"), 0)
    return list(group.problems(row, (), lambda sequence: NotImplemented, now, now))


def _count(rng: random.Random, mean: float) -> int:
    """Draw a count with the variance of a Poisson process."""
    return max(0, round(rng.gauss(mean, math.sqrt(mean))))
