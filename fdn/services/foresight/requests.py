"""The `fdn.foresight.*` requests, and their replies."""

from typing import Annotated, Generic, TypeVar

import msgspec

from fdn.parts import ADMIN
from fdn.system_requests.typed import Request, request

__all__ = (
    "Advice",
    "Anomaly",
    "Findings",
    "ForesightQuery",
    "ListAdvice",
    "ListAnomalies",
    "ListForecasts",
    "SeriesForecast",
)

_Row = TypeVar("_Row")


class SeriesForecast(msgspec.Struct, frozen=True, kw_only=True):
    """The forecast of one series at one horizon. With too little history, `median` and `high` are None.

    Attributes:
        signal: `load`, `cpu`, `memory`, `disk`, `descriptors` or `backlog`.
        subject: The service, node or queue.
        unit: `per_s`, `cores`, `bytes` or `count`.
        now: The latest value.
        limit: The size of the disk, or the limit on descriptors.
        ahead_s: The horizon.
        median: The expected value at the horizon.
        high: The 90 % bound at the horizon.
        checked: The number of earlier forecasts of this horizon whose outcome is known.
        within_20: The share of the checked forecasts whose median was within 20 % of the outcome.
        covered: The share of the checked forecasts whose bound held.
        history_s: The length of the series' history.
        needed_s: The history that this horizon needs.
        past: Time and value of the recent steps. Times are in seconds since 1970.
        future: Time, median and bound of some steps up to the horizon.
    """

    signal: str
    subject: str
    unit: str
    now: float
    limit: float | None = None
    ahead_s: float
    median: float | None = None
    high: float | None = None
    checked: int = 0
    within_20: float | None = None
    covered: float | None = None
    history_s: float
    needed_s: float
    past: list[tuple[float, float]] = []
    future: list[tuple[float, float, float]] = []


class Anomaly(msgspec.Struct, frozen=True, kw_only=True):
    """The largest deviation of one series within a period.

    Attributes:
        score: The size of the deviation, in multiples of its detector's threshold.
        signal: A signal of `SeriesForecast`, or `errors`, `latency` or `loop_lag`.
        subject: The service, node, queue or `SERVICE@NODE`.
        unit: A unit of `SeriesForecast`, or `seconds`.
        detector: `outlier`, `level`, `time_of_day` or `siblings`.
        at: The time of `value`, in seconds since 1970.
        value: The anomalous value.
        usual: The value that the detector expected.
        past: The recent values, oldest first.
    """

    score: float
    signal: str
    subject: str
    unit: str
    detector: str
    at: float
    value: float
    usual: float
    past: list[float] = []


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """One recommendation.

    Attributes:
        rule: The name of the rule, such as `blocking_handler`.
        subject: The method, service, task, key or line of code.
        node: The member that made the measurement; empty for the whole cluster.
        measured: The measurement, as a sentence without a full stop.
        change: The setting or the line of code to change, as an instruction without a full stop.
        numbers: The figures of the measurement. Each name ends with its unit.
    """

    rule: str
    subject: str
    node: str = ""
    measured: str
    change: str
    numbers: dict[str, float] = {}


class Findings(msgspec.Struct, Generic[_Row]):
    """The reply to a `ForesightQuery`: the forecasts, anomalies or recommendations that the members found.

    Attributes:
        rows: The results, the most important first.
        omitted: The number of further rows, and of series beyond `foresight.series_max`.
        young: The number of series that have too little history for the detectors.
        missing: The members that did not reply, by name, each with `reason` and `detail`.
    """

    rows: list[_Row] = []
    omitted: int = 0
    young: int = 0
    missing: dict[str, dict[str, str]] = {}


class ForesightQuery(Request[_Row]):
    """A request that the receiving node forwards to every member, with `local` set.

    Attributes:
        match: Words or patterns. Each must match a row's signal, rule, subject or node.
    """

    match: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=300)], ...], msgspec.Meta(max_length=8)] = ()
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 100
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 2.0
    local: bool = False


@request("fdn.foresight.forecasts", ADMIN, "read")
class ListForecasts(ForesightQuery[Findings[SeriesForecast]]):
    """Requests each series' forecast value in `ahead_s`. With `peak`, it requests the largest value until then."""

    ahead_s: Annotated[float, msgspec.Meta(ge=10, le=7 * 86_400)] = 3600.0
    peak: bool = False


@request("fdn.foresight.anomalies", ADMIN, "read")
class ListAnomalies(ForesightQuery[Findings[Anomaly]]):
    """Requests the anomalies of the last `last_s` seconds."""

    last_s: Annotated[float, msgspec.Meta(ge=10, le=7 * 86_400)] = 900.0


@request("fdn.foresight.advice", ADMIN, "read")
class ListAdvice(ForesightQuery[Findings[Advice]]):
    """Requests recommendations. Each member profiles its event loop and its queues for `watch_s`."""

    watch_s: Annotated[float, msgspec.Meta(ge=0.1, le=300)] = 2.0
