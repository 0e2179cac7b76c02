"""Shared code of the detail feeds: the selected period, metric queries, and requests to several members.

A feed is an async function of a `SystemRequester` and the page's `Parameters` that returns a JSON map. The `page`
modules of other parts build their feeds with this module too.
"""

import asyncio
import collections
import contextlib
import math
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol, TypeAlias

import msgspec

from fdn.errors import BadRequest, Conflict, Error
from fdn.metrics.error_share import HANDLER_FAULTS, is_in_share
from fdn.metrics.query import QUERY, MetricPoint, MetricsResult
from fdn.system_requests.typed import A, Request
from fdn.values.redaction import is_secret_name, redacted

__all__ = (
    "Parameters",
    "SystemRequester",
    "call_figures",
    "client_figures",
    "fingerprint",
    "given",
    "hides_value",
    "history",
    "matching",
    "metrics",
    "refuse_changed",
    "request_members",
    "request_typed",
    "rounded",
    "selection",
)

Parameters: TypeAlias = Mapping[str, str]

_RECENT_S: Final = 20.0  # the period of the figures when no range is selected
_MEMBER_TIMEOUT_S: Final = 2.0
_PERIOD_S: Final = 900.0
_POINTS_MAX: Final = 120
_LINES_MAX: Final = 6
_FOUND_MAX: Final = 10


class SystemRequester(Protocol):
    """Sends a system request to the serving node, or to the member named `node`."""

    async def __call__(self, request: str, payload: Any = None, *, node: str | None = None) -> Any: ...


async def request_typed(send_request: SystemRequester, request: Request[A]) -> A:
    """Send a typed request to the serving node."""
    return request.read_reply(await send_request(request.NAME, request.to_payload()))


def hides_value(name: str, parameters: Parameters) -> bool:
    """Return whether a feed is read for a saved page, and the name of a key or a setting suggests a secret."""
    return "redacted" in parameters and is_secret_name(name)


def fingerprint(shown: object) -> int:
    """Return a checksum of what a feed shows, which the page sends back as `seen`. It covers no redacted text."""
    return zlib.crc32(redacted(ascii(shown)).encode())


def refuse_changed(what: str, current: object, fields: Mapping[str, Any]) -> None:
    """Raise `Conflict` unless `current` is what the operator saw: the action's field `seen`, if it has one."""
    if fields.get("seen", current) != current:
        raise Conflict(f"{what} has changed since you opened this dialog", hint="cancel, and look at the page again")


def given(parameters: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return the entries of `parameters` whose key is one of `names`."""
    return {name: parameters[name] for name in names if name in parameters}


def matching(names: Iterable[str], parameters: Parameters) -> dict[str, Any]:
    """Return a search result: the names that contain the parameter `text`, ignoring case, the closest first."""
    text = parameters["text"].lower()
    found = sorted((it for it in names if text in it.lower()), key=lambda it: (it.lower().index(text), len(it), it))
    return {"found": found[:_FOUND_MAX]}


def rounded(value: float | None, factor: float = 1) -> float | None:
    """Multiply by `factor` and round to three significant digits, so that a steady figure causes no patch."""
    return None if value is None else float(f"{value * factor:.3g}")


def selection(parameters: Parameters) -> tuple[float, float]:
    """Return the selected range as Unix times, or (0, inf) if no range is selected."""
    if "from" not in parameters:
        return 0.0, math.inf
    with contextlib.suppress(KeyError, ValueError):
        if 0 < (start := float(parameters["from"])) < (end := float(parameters["to"])) < math.inf:
            return start, end
    raise BadRequest("from and to are not a range", hint="pass seconds since 1970, the smaller first")


async def metrics(
    send_request: SystemRequester, parameters: Parameters, names: Iterable[str], **query: Any
) -> MetricsResult:
    """Query metrics over the selected range, or over the last 20 s, with the same intervals as the overview."""
    start, end = selection(parameters)
    period = {"last_s": _RECENT_S}
    # `selection` gives a start of 0 if no range is selected.
    if start:  # whole intervals of 10 s, with a margin that keeps their neighbours out
        first = round(start, -1)
        last = max(first + 10, round(end, -1))
        period = {"last_s": last - first - 4, "until": last - 2}
    return msgspec.convert(await send_request(QUERY, {"names": list(names), **period, **query}), MetricsResult)


async def call_figures(
    send_request: SystemRequester, parameters: Parameters, by: str, **where: str
) -> dict[str, dict[str, Any]]:
    """Return `rate`, `errors`, `p50_ms` and `p99_ms` for each value of the label `by`."""
    names = ("fdn_messages_total", "fdn_message_duration_seconds", "fdn_message_errors_total", HANDLER_FAULTS)
    series = (await metrics(send_request, parameters, names, where=where, by=[by, "error"])).series
    # the first two `names` are the count and the durations, and the last two count errors
    counts, times = ({each.labels[by]: each for each in series if each.name == name} for name in names[:2])
    errors: dict[str, float] = collections.defaultdict(float)
    for each in (it for it in series if it.name in names[2:] and is_in_share(it.name, it.labels["error"])):
        errors[each.labels[by]] += each.value
    return _figures(counts, times, errors)


async def client_figures(
    send_request: SystemRequester, parameters: Parameters, **where: str
) -> dict[str, dict[str, Any]]:
    """Return the figures of `call_figures` for each name of clients."""
    names = ("fdn_client_messages_total", "fdn_client_call_duration_seconds", "fdn_client_call_errors_total")
    series = (await metrics(send_request, parameters, names, where=where, by=["client"])).series
    counts, times, errors = ({it.labels["client"]: it for it in series if it.name == name} for name in names)
    return _figures(counts, times, {client: it.value for client, it in errors.items()})


def _figures(
    counts: Mapping[str, Any], times: Mapping[str, Any], errors: Mapping[str, float]
) -> dict[str, dict[str, Any]]:
    return {
        label: {
            "rate": rounded(count.rate),
            # a share of the calls, and no count
            "errors": rounded(errors[label] / count.value) if label in errors else 0,
            **{f"p{q}_ms": rounded(times[label].quantile(q / 100), 1000) for q in (50, 99) if label in times},
        }
        for label, count in counts.items()
        if count.value
    }


async def history(
    send_request: SystemRequester, parameters: Parameters, charts: Mapping[str, str], by: str = "", **query: Any
) -> dict[str, Any]:
    """Return the points of some charts over the period `last`, with one line for each value of the label `by`.

    A point is a gauge's peak, a counter's rate, or a histogram's largest sample in milliseconds.

    Args:
        charts: The name of each metric's chart. The first chart decides which lines are drawn.
    """
    last_s = float(parameters.get("last", _PERIOD_S))
    stored_s = 10 if last_s <= 3600 else 1800  # the intervals of the history
    # the smallest multiple of the stored interval that gives at most `_POINTS_MAX` points
    step_s = stored_s * math.ceil(last_s / _POINTS_MAX / stored_s)
    query |= {"names": list(charts), "by": [by] if by else [], "last_s": last_s, "step_s": step_s}
    result = msgspec.convert(await send_request(QUERY, query), MetricsResult)
    first = [each for each in result.series if each.name == next(iter(charts))]
    if moving := {it.labels.get(by, "") for it in result.series if any(map(_point_value, it.points))}:
        first = [each for each in first if each.labels.get(by, "") in moving]  # omit lines that are zero throughout
    drawn = [each.labels.get(by, "") for each in sorted(first, key=lambda it: -(it.max or it.value))[:_LINES_MAX]]
    lines: dict[str, dict[str, Any]] = {}
    for each in result.series:
        if (name := each.labels.get(by, "")) in drawn:
            points = ((str(int(point.at)), _point_value(point)) for point in each.points)
            lines.setdefault(charts[each.name], {})[name] = {at: value for at, value in points if value is not None}
    info = await send_request("fdn.node.info")
    end = math.ceil(info.get("cluster_time", info["time"]))
    missing = {name: reason for name, reason in result.missing.items() if reason != "left"}
    axis = {"start": end - last_s, "end": end, "step_s": step_s}
    return {**axis, "charts": lines, "omitted": len(first) - len(drawn), "missing": missing}


def _point_value(point: MetricPoint) -> float | None:
    if point.distribution is not None:
        return rounded(point.distribution.quantile(1), 1000)
    return rounded(point.rate if point.rate is not None else point.value if point.max is None else point.max)


async def request_members(send_request: SystemRequester, request: str, names: Iterable[str]) -> dict[str, Any]:
    """Send a request to each named member concurrently, and return the timely, successful replies by name."""
    replies = {}

    async def collect(name: str) -> None:
        with contextlib.suppress(Error, TimeoutError):
            replies[name] = await asyncio.wait_for(send_request(request, node=name), _MEMBER_TIMEOUT_S)

    await asyncio.gather(*map(collect, set(names)))
    return replies
