"""The dashboard's feeds of forecasts, anomalies and advice. `static/foresight.js` draws them."""

import contextlib
from typing import Any, Final

from fdn.errors import DeadlineExceeded
from fdn.services.dashboard.details.queries import Parameters, SystemRequester, request_typed
from fdn.services.foresight.requests import ForesightQuery, ListAdvice, ListAnomalies, ListForecasts
from fdn.system_requests.typed import plain
from fdn.values.units import parse_long_duration

__all__ = ("ACTIONS", "FEEDS")

_CHARTS_MAX: Final = 48
_TRIES: Final = 6
_TIMEOUT_S: Final = 3.5  # timeout for the members; a slower one keeps computing, and replies to the next request


async def forecast_history(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the forecasts at the horizon `ahead`, for the series that match the words of `match`."""
    ahead_s = parse_long_duration(parameters.get("ahead", "1h"))
    return await _feed(send_request, ListForecasts(_words(parameters), _CHARTS_MAX, _TIMEOUT_S, ahead_s=ahead_s))


async def anomaly_history(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the anomalies of the period `last`."""
    last_s = parse_long_duration(parameters.get("last", "15m"))
    return await _feed(send_request, ListAnomalies(_words(parameters), timeout_s=_TIMEOUT_S, last_s=last_s))


async def advice_history(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the recommendations of `fdn advise`."""
    return await _feed(send_request, ListAdvice(_words(parameters), watch_s=1.0))


def _words(parameters: Parameters) -> tuple[str, ...]:
    return tuple(f"*{word}*" for word in parameters.get("match", "").split())


async def _feed(send_request: SystemRequester, query: ForesightQuery[Any]) -> dict[str, Any]:
    """Send a query, and retry on timeout. The analysis outlives a request, and the retry waits for the same one."""
    for _ in range(_TRIES - 1):
        with contextlib.suppress(DeadlineExceeded):
            return dict(plain(await request_typed(send_request, query)))
    return dict(plain(await request_typed(send_request, query)))


FEEDS: Final = {feed.__name__: feed for feed in (forecast_history, anomaly_history, advice_history)}
ACTIONS: Final[dict[str, Any]] = {}
