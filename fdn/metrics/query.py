"""A query for metrics, and its result. Both also cross the wire in `fdn.metrics.query` and `fdn.metrics.read`."""

import fnmatch
from typing import Annotated, Final

import msgspec

from fdn.metrics.distribution import Distribution
from fdn.metrics.readings import MetricKind

__all__ = ("DEPARTED", "QUERY", "READ", "MetricPoint", "MetricSeries", "MetricsQuery", "MetricsResult")

QUERY: Final = "fdn.metrics.query"
READ: Final = "fdn.metrics.read"
DEPARTED: Final = "(departed)"  # the label with the id of the stopped member that handed a series over

_Text = Annotated[str, msgspec.Meta(max_length=300)]
_Texts = Annotated[list[_Text], msgspec.Meta(max_length=64)]
_Seconds = Annotated[float, msgspec.Meta(ge=0.001, le=1e11)]


class MetricsQuery(msgspec.Struct, frozen=True, omit_defaults=True):
    """The arguments of `Metrics.query`."""

    names: _Texts = []
    where: Annotated[dict[_Text, _Text], msgspec.Meta(max_length=64)] = {}
    by: _Texts | None = None
    last_s: _Seconds | None = None
    until: _Seconds | None = None
    step_s: _Seconds | None = None
    members: list[str] | None = None
    timeout_s: _Seconds = 2.0

    def wants(self, name: str) -> bool:
        """Whether the query selects the metric. A counter also matches without its `_total`."""
        return not self.names or any(fnmatch.fnmatchcase(name, each) or name == f"{each}_total" for each in self.names)


class MetricPoint(msgspec.Struct, kw_only=True):
    """One step of a series.

    Attributes:
        at: The start of the step, in seconds since 1970.
        value: A counter's increase, a histogram's number of samples, or the sum of the gauges' last values.
        rate: `value` divided by `seconds`. None for a gauge.
        distribution: The samples of a histogram; otherwise None.
        min: The lowest value that one of the merged gauges had in the step; otherwise None.
        max: The highest value that one of the merged gauges had in the step; otherwise None.
        seconds: The time that the step covers, also if some of the nodes ran for only a part of it.
    """

    at: float
    value: int | float = 0
    rate: float | None = None
    distribution: Distribution | None = None
    min: int | float | None = None
    max: int | float | None = None
    seconds: float = 0.0


class MetricSeries(MetricPoint, kw_only=True):
    """One metric with one combination of labels, merged over the nodes. The inherited fields cover the whole period.

    Attributes:
        name: The metric's name.
        kind: `counter`, `gauge` or `histogram`.
        labels: The labels that the query kept.
        help: The metric's description.
        points: The steps, oldest first, if the query gave `step`.
        stale_s: The age of the oldest reading, if a node's event loop was too busy for a new one; otherwise 0.
        bucket_width: The most buckets of a histogram that the history has merged into one. 1 means exact quantiles.
    """

    name: str
    kind: MetricKind
    labels: dict[str, str]
    help: str = ""
    points: list[MetricPoint] = []
    stale_s: float = 0.0
    bucket_width: int = 1

    def quantile(self, q: float) -> float | None:
        """Return a quantile of a histogram, such as 0.99; None without samples."""
        return None if self.distribution is None else self.distribution.quantile(q)


class MetricsResult(msgspec.Struct, frozen=True):
    """The result of `Metrics.query`.

    Attributes:
        series: The merged series, sorted by name and labels.
        answered: Names of the members whose values are included.
        missing: The other members by name, each with a reason as in `fdn.MissingAnswer`.
        stale: The members whose event loop was too busy for a new reading, each with the age of its last in seconds.
    """

    series: list[MetricSeries]
    answered: tuple[str, ...]
    missing: dict[str, str]
    stale: dict[str, float] = {}

    @property
    def coverage(self) -> str:
        """One line that says how many nodes answered, and names the missing and the stale ones."""
        count = f"{len(self.answered)} of {len(self.answered) + len(self.missing)} nodes answered"
        missing = ", ".join(f"{name} ({reason})" for name, reason in self.missing.items())
        stale = ", ".join(f"{name} ({age_s:.0f} s old)" for name, age_s in self.stale.items())
        return count + f"; missing: {missing}" * bool(missing) + f"; stale: {stale}" * bool(stale)
