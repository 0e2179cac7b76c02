"""The built-in alerts that read the members' vitals: error budget, an instance beside its siblings, resources. Pure.

The burn rates 14.4 and 6 and their windows are the usual ones for a budget of 30 days: they spend 2 % and 5 % of it.
"""

import collections
import math
import statistics
from collections.abc import Iterator, Mapping
from typing import Final

from fdn.services.alerts.ledger import AlertFinding, finding
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.trends import BURN_WINDOWS_S
from fdn.services.alerts.vitals import CallBatch, Vitals
from fdn.units import format_duration, format_size

__all__ = ("broken_callees", "symptoms")

_BURNS: Final = ((300, 30, 20.0), (3600, 300, 14.4), (21_600, 1800, 6.0))  # long window, short window, burn rate
_ERRORS_MIN: Final = 10  # in the long window
_RATIO_MAX: Final = 0.9  # with a low objective, a burn rate would ask for more errors than calls
_WORSE_FACTOR: Final = 3.0
_SLOWER_MIN_S: Final = 0.02
_MORE_ERRORS_MIN: Final = 0.05
_METRICS: Final = {"disk": "disk_free_bytes", "descriptors": "process_open_fds"}


def symptoms(vitals: Mapping[str, Vitals], settings: AlertSettings) -> list[AlertFinding]:
    """Return the conditions that the vitals of the members, by name, show."""
    return [*_burning(vitals, settings.objective), *_worse(vitals, settings.worse_s), *_exhausted(vitals)]


def broken_callees(service: str, vitals: Mapping[str, Vitals]) -> list[str]:
    """Return the ids that alerts about the direct and indirect callees of a service would have."""
    reached = [service]
    for name in reached:
        reached += sorted({it for each in vitals.values() for it in each.callees.get(name, ())}.difference(reached))
    return [f"{kind}:{name}" for name in reached[1:] for kind in ("service_gone", "error_budget")]


def _burning(vitals: Mapping[str, Vitals], objective: float) -> Iterator[AlertFinding]:
    reports: dict[tuple[str, str], dict[str, list[tuple[float, float]]]] = collections.defaultdict(dict)
    for node, each in vitals.items():
        for errors in each.errors:
            reports[errors.service, errors.direction][node] = errors.windows
    burning = set()
    for (service, direction), nodes in sorted(reports.items()):
        for long_s, short_s, rate in _BURNS:
            long, short = BURN_WINDOWS_S.index(long_s), BURN_WINDOWS_S.index(short_s)
            calls, failed = map(sum, zip(*(it[long] for it in nodes.values()), strict=True))
            threshold = min(_RATIO_MAX, rate * (1 - objective))
            if service in burning or failed < max(_ERRORS_MIN, threshold * calls):
                continue
            recent, recently_failed = map(sum, zip(*(it[short] for it in nodes.values()), strict=True))
            if (ratio := recently_failed / max(1, recent)) < threshold:
                continue
            burning.add(service)
            yield finding(
                "error_budget",
                service,
                f"{service} fails {ratio:.1%} of its calls",
                f"its {'handlers' if direction == 'in' else 'callers'} saw {failed:.0f} of {calls:.0f} calls fail in "
                f"{format_duration(long_s)}, and {recently_failed:.0f} of {recent:.0f} in {format_duration(short_s)}; "
                f"the objective allows {100 * (1 - objective):.3g}%",
                f"fdn errors {service}",
                service=service,
                sources=(node for node, windows in nodes.items() if windows[short][1] > 0),
                causes=(f"service_gone:{service}", *broken_callees(service, vitals)),
            )


def _worse(vitals: Mapping[str, Vitals], hold_s: float) -> Iterator[AlertFinding]:
    methods: dict[str, dict[str, CallBatch]] = collections.defaultdict(dict)
    for node, each in vitals.items():
        for method, batch in each.batches.items():
            methods[method][node] = batch
    for method, batches in methods.items():
        if len(batches) < 2:
            continue
        # Without the worst value, these are the medians of the siblings of any instance that is above them.
        usual_s = statistics.median_low(sorted(it.median_s for it in batches.values())[:-1])
        usual_ratio = statistics.median_low(sorted(it.errors / it.calls for it in batches.values())[:-1])
        for node, batch in batches.items():
            service, tolerated = batch.service, batch.calls * max(_WORSE_FACTOR * usual_ratio, _MORE_ERRORS_MIN)
            if batch.errors > tolerated + 4 * math.sqrt(tolerated):  # four standard deviations
                how, look = "fails more often", f"fdn errors {service}"
                reason = f"fails {batch.errors / batch.calls:.1%} there, and {usual_ratio:.1%} elsewhere"
            elif batch.median_s > max(_WORSE_FACTOR * usual_s, usual_s + _SLOWER_MIN_S):
                how, look = "is slower", f"fdn service stats {service} --by node --last 5m"
                reason = (
                    f"has a median of {format_duration(batch.median_s)} there, {format_duration(usual_s)} elsewhere"
                )
            else:
                continue
            yield finding(
                "instance_worse",
                f"{service}@{node}",
                f"{service} on {node} {how} than its siblings",
                f"{method} {reason}",
                look,
                severity="warning",
                node=node,
                service=service,
                sources=(node,),
                hold_s=hold_s,
                causes=(f"error_budget:{service}", *broken_callees(service, vitals)),
            )


def _exhausted(vitals: Mapping[str, Vitals]) -> Iterator[AlertFinding]:
    sharing = collections.defaultdict(list)
    for node, each in vitals.items():
        for name, it in each.resources.items():
            sharing[it.device].append(f"resource_full:{name}@{node}")
    for node, each in vitals.items():
        for name, it in each.resources.items():
            show = str if name == "descriptors" else format_size
            when = f"will run out of {name} in about {format_duration(math.ceil(it.left_s / 60) * 60)}"
            witnesses = "; usage rises steadily, and is above its earlier peaks" if it.left_s else ""
            yield finding(
                "resource_full",
                f"{name}@{node}",
                f"{node} {when}" if it.left_s else f"{node} has used {it.used / it.limit:.0%} of its {name}",
                f"{show(int(it.used))} of {show(int(it.limit))} are in use{witnesses}",
                f"fdn metrics query fdn_{_METRICS.get(name, 'process_rss_bytes')} --where node={node} "
                "--last 1h --step 5m",
                node=node,
                sources=(node,),
                causes=sharing[it.device] if it.device else (),
            )
