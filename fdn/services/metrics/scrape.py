"""`GET /metrics`: this node's metrics, or with `?cluster=1` those of every member."""

import functools
import gzip
import logging
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from fdn.errors import BadRequest, Denied, Unreachable
from fdn.metrics.query import MetricSeries, MetricsQuery, MetricsResult
from fdn.services.metrics.otlp import as_otlp
from fdn.services.metrics.prometheus_formats import PROTOBUF, TEXT, as_protobuf, as_text, with_coverage
from fdn.transports.offload import offload
from fdn.values.addresses import parse_listen
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("scrape",)

_log = logging.getLogger(__name__)
_TIMEOUT_S: Final = 4.0


async def scrape(
    request: web.BaseRequest, kernel: "Kernel", run: Callable[[MetricsQuery], Awaitable[MetricsResult]]
) -> web.Response:
    """Handle `GET /metrics`, in the format that the request asks for.

    Args:
        run: Executes a metrics query.

    Raises:
        BadRequest: A parameter is invalid.
        Denied: The node listens beyond loopback, and no setting makes its metrics public.
    """
    settings = kernel.settings
    is_open = not settings.key_file and (settings.open_catalog or settings.insecure)
    if not (is_open or settings.section("metrics").public or parse_listen(settings.http).base.is_loopback):
        raise Denied(
            "HTTP checks no key, and listens beyond loopback", hint="set metrics.public = true to serve /metrics"
        )
    is_cluster = _choice(request.query, "cluster", "0", "1", "false", "true") in ("1", "true")
    is_otlp = _choice(request.query, "format", "prometheus", "otlp") == "otlp"
    scale = int(_choice(request.query, "scale", *"0123456"))
    is_protobuf = request.headers.get("Accept", "").startswith(PROTOBUF.partition(";")[0])
    is_zipped = "gzip" in request.headers.get("Accept-Encoding", "")
    members, timeout_s = (None, _timeout_s(request.headers)) if is_cluster else ([kernel.identity.node], 30.0)
    result = await run(MetricsQuery(by=["*", "node"], members=members, timeout_s=timeout_s))
    if not result.answered:
        raise Unreachable(result.coverage)

    def encode() -> bytes:
        series = with_coverage(result)
        if is_otlp:
            return msgspec.json.encode(as_otlp(series, settings.cluster, kernel.wall()))
        client_families = [] if is_cluster else _client_families({each.name for each in series})
        if is_protobuf:
            return as_protobuf(series + _flattened(client_families), scale)
        text = as_text(series, scale).encode()
        if client_families:
            text += sys.modules["prometheus_client"].generate_latest(SimpleNamespace(collect=lambda: client_families))
        return text

    headers = {"Content-Type": "application/json" if is_otlp else PROTOBUF if is_protobuf else TEXT}
    body = await offload(lambda: gzip.compress(encode(), 1) if is_zipped else encode())
    return web.Response(body=body, headers=headers | ({"Content-Encoding": "gzip"} if is_zipped else {}))


def _choice(query: Mapping[str, str], name: str, *choices: str) -> str:
    value = query.get(name, choices[0])
    if value not in choices:
        raise BadRequest(f"{name}={value[:40]!r}", hint=f"expected one of {', '.join(choices)}")
    return value


def _timeout_s(headers: Mapping[str, str]) -> float:
    """Return half of the scraper's timeout, capped, so that one unresponsive member does not fail the scrape."""
    try:
        return max(0.05, min(_TIMEOUT_S, float(headers["X-Prometheus-Scrape-Timeout-Seconds"]) / 2))
    except KeyError, ValueError:
        return _TIMEOUT_S


def _client_families(taken: Collection[str]) -> list[Any]:
    """Collect prometheus-client's default registry, if the program has imported it. Skip the names in `taken`."""
    registry = getattr(imported("prometheus_client"), "REGISTRY", None)
    try:
        families = [] if registry is None else list(registry.collect())
    except Exception:
        _log.exception("a collector of prometheus_client failed; /metrics leaves its registry out")
        return []
    hidden = {each.name for each in families if each.name in taken or f"{each.name}_total" in taken}
    for name in sorted(hidden):
        _warn_of_hidden(name)
    return [each for each in families if each.name not in hidden]


@functools.cache
def _warn_of_hidden(name: str) -> None:
    _log.warning("/metrics leaves out %s of prometheus_client, because node.metrics has that name; rename one", name)


def _flattened(families: list[Any]) -> list[MetricSeries]:
    return [
        MetricSeries(
            at=0,
            name=sample.name,
            kind="counter" if sample.name.endswith("_total") else "gauge",
            labels=sample.labels,
            value=sample.value,
            help=family.documentation,
        )
        for family in families
        for sample in family.samples
    ]
