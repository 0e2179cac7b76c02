"""The node's HTTP server: the service catalog for Consul and Prometheus clients, and two health probes.

| GET | response |
|---|---|
| `/v1/...` | Consul's API (`fdn.services.http.consul`). `index` and `wait` make it a blocking query. |
| `/sd` | Prometheus targets (`http_sd_configs`), filtered by `?service=NAME` and `?match=EXPRESSION` |
| `/livez` | 200 if the node's event loop runs |
| `/readyz` | 200 if the node also takes new work (see `readyz`) |

The server runs on the user's event loop, so that a node whose loop is blocked fails its probes. Other parts declare
further routes in `fdn.parts`.
"""

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from fdn.errors import BadRequest, Error
from fdn.parts import PARTS
from fdn.registry.service import Registry
from fdn.scopes.background import cancel
from fdn.services.http.catalog import Catalog, entry_of, target_groups
from fdn.services.http.consul import ConsulApi, ConsulQuery, ConsulRefusal
from fdn.services.http.error_status import status_of
from fdn.services.http.listener import HttpListener, is_this_machine
from fdn.services.http.routes import HttpRoutes

if TYPE_CHECKING:
    from multidict import MultiMapping

    from fdn.assembly.kernel import Kernel

__all__ = ("HttpService", "readyz")

_log = logging.getLogger(__name__)
_WAIT_S: Final = 300.0
# for wait=0: a poller gets a prompt response, and a client that means the default does not spin
_NO_WAIT_S: Final = 0.25
_WAIT_MAX_S: Final = 600.0
_WAITING_MAX: Final = 1024
# the minimum delay before blocking queries are woken, so that a burst of changes is batched
_NOTIFY_DELAY_MIN_S: Final = 0.05
# the delay is at least this multiple of the last encoding time, which caps its share of the loop
_NOTIFY_COST_FACTOR: Final = 20
_CACHED_RESPONSES_MAX: Final = 32  # cached response bodies, for clients that send the same query
# Go's duration units. Microseconds may be written with the micro sign or with the Greek mu.
_SECONDS: Final = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_DURATION_PART: Final = re.compile(rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_SECONDS)})")
_DURATION: Final = re.compile(rf"[-+ ]?(?:{_DURATION_PART.pattern})+")  # a + in a query string arrives as a space
# The longest time for which a start fails the probe. The generated startup probe kills a pod after 180 s.
_STARTING_S_MAX: Final = 150.0


class HttpService(HttpListener):
    """The HTTP server of one node: the catalog, the probes, and the routes of other parts.

    Args:
        catalog: The instances that programs outside fdn can reach.
        load: Returns the part that serves a route, by the part's name.

    Attributes:
        refused: The number of requests that were invalid, or exceeded a limit.
        waiting: The number of blocking queries that are waiting for a change.
    """

    def __init__(
        self,
        registry: Registry,
        catalog: Catalog,
        consul: ConsulApi,
        loop: asyncio.AbstractEventLoop,
        load: Callable[[str], Awaitable[Any]],
    ) -> None:
        super().__init__(self._handle, "http")
        self._load = load
        self._routes = HttpRoutes(PARTS)
        self._registry = registry
        self._catalog = catalog
        self._consul = consul
        self._loop = loop
        self._changed = asyncio.Event()
        self._notify_timer: asyncio.TimerHandle | None = None
        self._cost_s = 0.0  # the time spent encoding responses since the last wake-up
        # LRU cache: path and query -> index, body
        self._response_cache: dict[tuple[object, ...], tuple[int, bytes]] = {}
        self.requests = self.refused = self.waiting = 0

    async def close(self) -> None:
        """Stop listening, and close all connections. Idempotent."""
        cancel(self._notify_timer)
        await super().close()

    def on_change(self) -> None:
        """Schedule a wake-up of the blocking queries, because the registry may have changed."""
        if self.waiting and self._notify_timer is None:
            self._notify_timer = self._loop.call_later(
                max(_NOTIFY_DELAY_MIN_S, _NOTIFY_COST_FACTOR * self._cost_s), self._notify_waiters
            )

    # -- request handling

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.requests += 1
        try:
            if self.is_loopback and not is_this_machine(request.host):
                # DNS rebinding: a web page can point its own name at loopback, and read through a local browser.
                raise ConsulRefusal(421, "only this machine may ask, by its address or as localhost")
            route = self._routes.admit(request.method, request.path, request.headers, on_loopback=self.is_loopback)
            # The probes and the catalog are routes of the part in `fdn.services.http.part`, which calls `handle_http`
            # below.
            result = await (await self._load(route.part)).handle_http(route.path, request)
            return result if isinstance(result, web.StreamResponse) else _json(msgspec.json.encode(result))
        except ConsulRefusal as error:
            self.refused += 1
            return web.Response(status=error.status, text=f"{error}\n")
        except Error as error:
            self.refused += 1
            return web.Response(status=status_of(error), text=f"{error}\n")
        except Exception:  # a bug in fdn, which aiohttp would not report
            _log.exception("%s cannot be answered", request.path[:100])
            return web.Response(status=500, text="see the log of this node\n")

    async def handle_http(self, route: str, request: web.BaseRequest) -> Any:
        """Serve `/livez` and the catalog."""
        match route:
            case "/livez":
                return web.Response(text="ok\n")
            case "/sd":
                return target_groups(self._for_prometheus(request.query))
        query = {name: request.query.getall(name) for name in request.query}
        consul_query = self._consul.parse(request.path, query)
        if consul_query is None:
            raise ConsulRefusal(404, "there are /v1/catalog/services, /v1/health/service/NAME, /sd, /livez and /readyz")
        return await self._serve_consul(consul_query, request.path, request.query)

    def _for_prometheus(self, query: Mapping[str, str]) -> Any:
        service, match = query.get("service"), query.get("match")
        try:
            if service is not None:
                found = self._registry.instances(service, match=match)
            elif match is not None:
                found = self._registry.find(match)
            else:
                found = tuple(one for instances in self._registry.services().values() for one in instances)
        except BadRequest as error:
            raise ConsulRefusal(400, str(error)) from error
        # This drops the instances without an endpoint that can be dialled.
        return filter(None, map(entry_of, found))

    async def _serve_consul(self, consul_query: ConsulQuery, path: str, query: "MultiMapping[str]") -> web.Response:
        """Serve a Consul query. If the client's `index` is current, first block until it changes or `wait` ends."""
        self._catalog.refresh()
        known = _parse_index(query.get("index") or "0")
        # Index 0 never blocks: from the client it means a plain query, and from `consul_query` a constant result.
        if known and consul_query.index():
            await self._wait(lambda: consul_query.index() != known, _parse_wait(query.get("wait", "")))
        index = consul_query.index()
        cache_key = (path, *((name, value) for name, value in query.items() if name not in ("index", "wait")))
        # No result has the index -1, so a cache miss is encoded below.
        cached = self._response_cache.pop(cache_key, (-1, b""))
        if cached[0] != index:
            began = time.perf_counter()
            cached = index, msgspec.json.encode(consul_query.read())
            self._cost_s += time.perf_counter() - began
        self._response_cache[cache_key] = cached  # reinserted as the most recently used
        if len(self._response_cache) > _CACHED_RESPONSES_MAX:
            del self._response_cache[next(iter(self._response_cache))]
        headers = {"X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}
        if index:
            headers["X-Consul-Index"] = str(index)
        return _json(cached[1], headers)

    async def _wait(self, is_new: Callable[[], bool], seconds: float) -> None:
        """Wait until `is_new` returns true, or `seconds` have passed."""
        if self.waiting >= _WAITING_MAX:
            raise ConsulRefusal(429, f"{_WAITING_MAX} blocking queries are already waiting")
        self.waiting += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while not is_new():
                        await self._changed.wait()
        finally:
            self.waiting -= 1

    def _notify_waiters(self) -> None:
        """Refresh the catalog, and wake all blocking queries."""
        self._notify_timer, self._cost_s = None, 0.0
        self._catalog.refresh()
        self._changed.set()
        self._changed = asyncio.Event()


async def readyz(kernel: "Kernel", lags_behind_member: Callable[[], bool]) -> web.Response:
    """Return the probe's response. `lags_behind_member` tells whether a member is ahead with this node's apps.

    It fails with 503 while one of these conditions holds:

    - The node takes no new work, as during its drain.
    - One of the node's own problems is marked `unready`.
    - The node's apps are starting, and a member has shown that they can start in the present cluster. Without that
      evidence, a lifespan may wait for nodes that discovery lists, or an orchestrator starts, only once this node is
      ready.
    """
    problems = (*await kernel.problems("data"), *await kernel.problems("control"))
    reasons = [each.sentence for each in problems if each.unready]
    # A startup probe counts from the start of the process.
    age_s = kernel.node._import_s + kernel.loop.time() - kernel.started_at
    if age_s <= _STARTING_S_MAX and lags_behind_member():
        reasons.insert(0, "the apps are starting")
    if reasons:
        return web.Response(status=503, text="".join(f"not ready: {reason}\n" for reason in reasons))
    return web.Response(text="ok\n") if kernel.is_ready() else web.Response(status=503, text="not ready\n")


def _json(body: bytes, headers: Mapping[str, str] | None = None) -> web.Response:
    return web.Response(body=body, content_type="application/json", headers=headers)


def _parse_index(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,20}", text):
        raise ConsulRefusal(400, "Invalid index")
    return int(text)


def _parse_wait(text: str) -> float:
    """Parse `wait` as a Go duration, as Consul does. A bare number is in seconds; zero or less means a short wait."""
    if not text:
        return _WAIT_S
    if not text.strip("0123456789.+- "):
        text = f"{text}s"
    if not _DURATION.fullmatch(text):
        raise ConsulRefusal(400, "Invalid wait time")
    seconds = sum(float(number) * _SECONDS[unit] for number, unit in _DURATION_PART.findall(text))
    return min(seconds, _WAIT_MAX_S) if seconds and not text.startswith("-") else _NO_WAIT_S
