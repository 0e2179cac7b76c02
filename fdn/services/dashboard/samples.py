"""The compact samples that each member sends for the dashboard's overview, and their arithmetic. It does no I/O."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from fdn.metrics.distribution import Distribution
from fdn.metrics.error_share import error_share, is_in_share
from fdn.metrics.query import MetricSeries
from fdn.runtime.diagnostics.journal import JournalEntry

__all__ = ("BUCKETS_JOINED", "NodeSample", "NodeUsage", "SampleQuery", "ServiceTraffic", "rounded", "usage_of")

BUCKETS_JOINED: Final = 4  # histogram buckets merged into one; quantiles stay within 2.8 %
_Amount = Annotated[float, msgspec.Meta(ge=0, le=1e18)]
_Bucket = Annotated[int, msgspec.Meta(ge=-10_000, le=10_000)]


class SampleQuery(msgspec.Struct, frozen=True, omit_defaults=True):
    """The payload of `fdn.dashboard.sample`.

    Attributes:
        last_s: The length of the period.
        until: The end of the period; None for the present.
        step_s: The length of the steps into which the period is divided; 0 for one sum.
        cursors: By node id, the start of the first step that the collector lacks. Without steps, the HLC of the last
            journal entry that the collector has.
        changes_max: The most journal entries to send.
        witnesses: The ids of the nodes that also send the membership and service entries, which every member's journal
            has. None selects all members.
    """

    last_s: Annotated[float, msgspec.Meta(ge=0.001, le=1e8)]
    until: Annotated[float, msgspec.Meta(ge=1, le=1e11)] | None = None
    step_s: Annotated[int, msgspec.Meta(ge=0)] = 0
    cursors: dict[str, int] = {}
    changes_max: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    witnesses: list[str] | None = None


class ServiceTraffic(msgspec.Struct, array_like=True):
    """Calls and casts per second, at the handlers and at the callers, and the handlers' durations by bucket."""

    handled: _Amount = 0.0
    handled_failed: _Amount = 0.0
    sent: _Amount = 0.0
    sent_failed: _Amount = 0.0
    durations: dict[_Bucket, int] = {}

    @classmethod
    def total(cls, parts: Iterable["ServiceTraffic"]) -> "ServiceTraffic":
        """Return the sum of `parts`."""
        total = cls()
        for part in parts:
            total.add(part)
        return total

    def add(self, other: "ServiceTraffic") -> None:
        """Add another node's or service's traffic."""
        self.handled += other.handled
        self.handled_failed += other.handled_failed
        self.sent += other.sent
        self.sent_failed += other.sent_failed
        durations = self.durations
        for index, count in other.durations.items():
            durations[index] = durations.get(index, 0) + count

    def scaled(self, factor: float) -> "ServiceTraffic":
        """Return a copy whose rates are multiplied by `factor`."""
        rates = {name: it * factor for name, it in msgspec.structs.asdict(self).items() if isinstance(it, int | float)}
        return msgspec.structs.replace(self, **rates, durations=self.durations.copy())

    def figures(self) -> dict[str, float | None]:
        """Return rate, error share and quantiles."""
        durations = Distribution(sum(self.durations.values()), positive=self.durations)
        p50, p99 = durations.quantile(0.5), durations.quantile(0.99)
        return {
            "rate": rounded(self.handled),
            "errors": rounded(error_share(self.handled, self.handled_failed, self.sent, self.sent_failed), 2),
            "p50_ms": p50 and rounded(p50 * 1000, 2),
            "p99_ms": p99 and rounded(p99 * 1000, 2),
        }


class NodeUsage(msgspec.Struct, array_like=True):
    """One node's usage in one period: traffic by service, CPU cores, resident bytes, and the seconds that it ran."""

    services: dict[str, ServiceTraffic] = {}
    cpu: _Amount | None = None
    memory: _Amount | None = None
    seconds: _Amount = 0.0  # 0 if unknown

    def averaged_over(self, seconds: float) -> "NodeUsage":
        """Return the usage with its rates averaged over a longer period, during part of which the node was down."""
        if not 0 < self.seconds < seconds:
            return self
        services = {name: it.scaled(self.seconds / seconds) for name, it in self.services.items()}
        return NodeUsage(services, self.cpu, self.memory, seconds)


class NodeSample(msgspec.Struct):
    """The reply to `fdn.dashboard.sample`. `steps` are keyed by their start, or by 0 for one sum."""

    version: str
    at: _Amount
    steps: dict[int, NodeUsage]
    changes: list[JournalEntry] = []
    departed: dict[str, dict[int, NodeUsage]] = {}  # steps that this member holds for stopped members, by node id


def usage_of(found: Iterable[MetricSeries], *, in_steps: bool) -> dict[int, NodeUsage]:
    """Convert one node's metric series into its usage by step, or into one usage under the key 0.

    The series must be grouped by `service`, `kind`, `direction` and `error`.
    """
    steps: dict[int, NodeUsage] = {}
    for series in found:
        service, is_in = series.labels.get("service", ""), series.labels.get("direction") == "in"
        # whether the series counts as traffic: calls and casts of the user's services, and only errors in the error
        # share
        counts = series.labels.get("kind") in ("call", "cast") and service.partition(".")[0] != "fdn"
        counts = counts and ("error" not in series.labels or is_in_share(series.name, series.labels["error"]))
        # without steps, the series stands in for a point, because it has the same figures for the whole period
        for point in series.points if in_steps else [series]:
            usage, rate = steps.setdefault(int(point.at) if in_steps else 0, NodeUsage()), point.rate or 0.0
            usage.seconds = max(usage.seconds, point.seconds)
            if series.name == "fdn_process_cpu_seconds_total":
                usage.cpu = rate
            elif series.name == "fdn_process_rss_bytes":
                usage.memory = point.value
            elif counts and point.value:
                traffic = usage.services.setdefault(service, ServiceTraffic())
                if series.name == "fdn_messages_total":
                    traffic.add(ServiceTraffic(handled=rate) if is_in else ServiceTraffic(sent=rate))
                # an error counter; the remaining case is the histogram of durations
                elif point.distribution is None:
                    traffic.add(ServiceTraffic(handled_failed=rate) if is_in else ServiceTraffic(sent_failed=rate))
                elif is_in:
                    for index, count in point.distribution.positive.items():
                        # the middle bucket of each group of `BUCKETS_JOINED` stands for the group
                        middle = (index - 1) // BUCKETS_JOINED * BUCKETS_JOINED + BUCKETS_JOINED // 2
                        traffic.durations[middle] = traffic.durations.get(middle, 0) + count
    return steps


def rounded(value: float, digits: int = 3) -> float:
    """Round to `digits` significant digits, so that a steady figure causes no patch."""
    return float(f"{value:.{digits}g}")
