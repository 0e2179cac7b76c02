"""What the detail feeds share: the selected period, metric queries, and requests to a sample of the members."""

import asyncio
import contextlib
import math
from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol, TypeAlias

import msgspec

from fdn.errors import BadRequest, Error
from fdn.metrics.query import QUERY, MetricsResult
from fdn.port import A, Request

__all__ = (
    "Parameters",
    "SystemAsk",
    "ask_each",
    "ask_typed",
    "call_figures",
    "given",
    "metrics",
    "rounded",
    "selection",
)

Parameters: TypeAlias = Mapping[str, str]

_RECENT_S: Final = 20.0  # the period of figures without a selection
_MEMBER_TIMEOUT_S: Final = 2.0


class SystemAsk(Protocol):
    """Sends a system request to the serving node, or to the member named `node`."""

    async def __call__(self, request: str, payload: Any = None, *, node: str | None = None) -> Any: ...


async def ask_typed(ask: SystemAsk, request: Request[A]) -> A:
    """Send a typed request to the serving node."""
    return request.read_answer(await ask(request.NAME, request.to_payload()))


def given(parameters: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return those of `names` that are present."""
    return {name: parameters[name] for name in names if name in parameters}


def rounded(value: float | None, factor: float = 1) -> float | None:
    """Scale to three significant digits, so that a steady figure is not sent again."""
    return None if value is None else float(f"{value * factor:.3g}")


def selection(parameters: Parameters) -> tuple[float, float]:
    """Return the selected range in seconds since 1970; all time without one."""
    if "from" not in parameters:
        return 0.0, math.inf
    with contextlib.suppress(KeyError, ValueError):
        if 0 < (start := float(parameters["from"])) < (end := float(parameters["to"])) < math.inf:
            return start, end
    raise BadRequest("from and to are not a range", hint="pass seconds since 1970, the smaller first")


async def metrics(ask: SystemAsk, parameters: Parameters, names: Iterable[str], **query: Any) -> MetricsResult:
    """Query metrics over the selected range, or over the last 20 s, with the same intervals as the overview."""
    start, end = selection(parameters)
    period = {"last_s": _RECENT_S}
    if start:  # whole intervals of 10 s, with a margin that keeps their neighbours out
        first = round(start, -1)
        last = max(first + 10, round(end, -1))
        period = {"last_s": last - first - 4, "until": last - 2}
    return msgspec.convert(await ask(QUERY, {"names": list(names), **period, **query}), MetricsResult)


async def call_figures(ask: SystemAsk, parameters: Parameters, by: str, **where: str) -> dict[str, dict[str, Any]]:
    """Return `rate`, `errors`, `p50_ms` and `p99_ms` for each value of the label `by`."""
    names = ("fdn_messages_total", "fdn_message_errors_total", "fdn_message_duration_seconds")
    series = (await metrics(ask, parameters, names, where=where, by=[by])).series
    counts, errors, times = ({each.labels[by]: each for each in series if each.name == name} for name in names)
    return {
        label: {
            "rate": rounded(count.rate),
            "errors": rounded(errors[label].value / count.value) if label in errors else 0,
            **{f"p{q}_ms": rounded(times[label].quantile(q / 100), 1000) for q in (50, 99) if label in times},
        }
        for label, count in counts.items()
        if count.value
    }


async def ask_each(ask: SystemAsk, request: str, names: Iterable[str]) -> dict[str, Any]:
    """Return the answers of those members that answer in time, by name."""
    answers = {}

    async def collect(name: str) -> None:
        with contextlib.suppress(Error, TimeoutError):
            answers[name] = await asyncio.wait_for(ask(request, node=name), _MEMBER_TIMEOUT_S)

    await asyncio.gather(*map(collect, set(names)))
    return answers
