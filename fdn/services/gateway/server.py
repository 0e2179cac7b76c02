"""The gateway's HTTP server: authentication, origin checks, limits and server-sent events."""

import asyncio
import collections
import contextlib
import functools
import logging
import math
import urllib.parse
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from fdn.errors import BadRequest, Error, NotFound, Overloaded, Unreachable
from fdn.scopes.background import as_future, cancel_all
from fdn.scopes.tracing import trace
from fdn.services.gateway.bodies import read_json, write_json
from fdn.services.gateway.operations import Events, GatewayOperations, GatewayRequest
from fdn.services.gateway.routes import KEY_CHARACTERS_MAX, GatewayRoute, find_route, read_query
from fdn.services.gateway.settings import GatewaySettings
from fdn.services.gateway.tokens import GatewayTokens
from fdn.services.http.error_status import gateway_status_of
from fdn.services.http.listener import HttpListener, is_this_machine

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("GatewayServer",)

_log = logging.getLogger(__name__)
_HEARTBEAT_S: Final = 10.0
_KEEPALIVE_S: Final = 30.0
_PREFLIGHT: Final = {
    "Access-Control-Allow-Methods": "GET, POST, DELETE",
    "Access-Control-Allow-Headers": "Authorization, Content-Type, Idempotency-Key, traceparent, tracestate",
    "Access-Control-Max-Age": "600",
}


class _Refused(Exception):
    """An error with an explicit HTTP status, which does not follow from its error code."""

    def __init__(self, status: int, code: str, message: str, hint: str = "") -> None:
        self.status = status
        self.error = Error(message, hint=hint)
        self.error.wire_code = code


class GatewayServer:
    """Serves the gateway's HTTP requests on the user's event loop.

    Attributes:
        open: The task of each request in flight, with its route.
        is_serving: Whether the node has started, and the gateway's own stage of a drain has not ended.
    """

    def __init__(self, kernel: "Kernel", settings: GatewaySettings, tokens: GatewayTokens | None) -> None:
        self.listener = HttpListener(
            self._handle,
            "gateway.listen",
            connections_max=settings.connections_max,
            evicts_idle=True,
            handler_cancellation=True,
            auto_decompress=False,
            keepalive_timeout=_KEEPALIVE_S,
            lingering_time=settings.io_timeout_s,
        )
        self.status_counts: dict[int, int] = {}
        self.open: dict[asyncio.Task[Any], GatewayRoute] = {}
        self.is_serving = False
        self._kernel = kernel
        self._settings = settings
        self._tokens = tokens
        self.operations = GatewayOperations(kernel, has_tokens=tokens is not None)
        # open requests by `is_long` and requester
        self._open_counts: collections.Counter[tuple[bool, str]] = collections.Counter()

    async def drain(self) -> None:
        """Stop listening, so that a proxy uses another gateway, and wait for the open requests.

        The reads and polls are cancelled, because clients can retry them elsewhere.
        """
        try:
            await self.listener.stop_accepting()
        finally:
            self.is_serving = False
        for task, route in self.open.items():
            if route.method == "GET" or route.polls:
                task.cancel()
        if self.open:
            await asyncio.wait(self.open)

    async def close(self) -> None:
        """Close the connections, and take the workers' runs back."""
        await self.listener.close()
        await self.operations.workers.close()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        headers = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
        if request.transport is not None:
            request.transport.set_write_buffer_limits(0)  # `_send` then waits for the last byte
        try:
            self._check_origin(request, headers)
            if request.method == "OPTIONS":
                response: web.StreamResponse = web.Response(status=204, headers=headers | _PREFLIGHT)
            else:
                response = await self._serve(request, headers)
        except _Refused as refusal:
            response = _failure(refusal.error, headers, refusal.status)
        except Error as error:
            response = _failure(error, headers, gateway_status_of(error))
        except ConnectionError:
            raise
        except Exception:
            _log.exception("the gateway has failed to answer a request")
            response = _failure(Error("the gateway has failed", hint="see the node's log"), headers, 500)
        self.status_counts[response.status] = self.status_counts.get(response.status, 0) + 1
        await self._send(request, response)
        return response

    async def _send(self, request: web.BaseRequest, response: web.StreamResponse, chunk: bytes = b"") -> None:
        """Write `chunk` to a response, or finish the response if it is empty.

        Drop a client that does not read in time.
        """
        if not self._kernel.is_ready():
            response.force_close()  # so that the client's next request can choose another gateway
        try:
            async with asyncio.timeout(self._settings.io_timeout_s):
                await response.prepare(request)
                await (response.write(chunk) if chunk else response.write_eof())
                await request.writer.drain()
        except TimeoutError:
            if request.transport is not None:
                request.transport.abort()
            raise ConnectionResetError("the client does not read") from None

    def _check_origin(self, request: web.BaseRequest, headers: dict[str, str]) -> None:
        """Refuse a browser's request from a foreign origin (CSRF), or through a foreign host name (DNS rebinding)."""
        origin = request.headers.get("Origin")
        if origin in self._settings.origins:
            headers |= {
                "Access-Control-Allow-Origin": str(origin),
                "Access-Control-Expose-Headers": "*",
                "Vary": "Origin",
            }
        # Only browsers send these headers. "none" means that the user has typed the address.
        elif origin is not None or request.headers.get("Sec-Fetch-Site", "none") != "none":
            raise _Refused(403, "denied", "a web page may not use this gateway", "list its origin in gateway.origins")
        if self._tokens is None and not is_this_machine(request.headers.get("Host", "")):
            raise _Refused(403, "denied", "this gateway answers only to localhost", "set gateway.tokens_file")

    def _requester(self, request: web.BaseRequest) -> str:
        name = "" if self._tokens is None else self._tokens.name_of(request.headers.get("Authorization", ""))
        if name is None:
            if "Authorization" in request.headers and self._kernel.access is not None:
                self._kernel.access.on_token_refused("http", f"the token from {request.remote} is unknown")
            raise _Refused(401, "denied", "the token is missing or unknown", "send `Authorization: Bearer TOKEN`")
        return name

    async def _serve(self, request: web.BaseRequest, headers: dict[str, str]) -> web.StreamResponse:
        requester = self._requester(request)
        try:
            route, path = find_route(request.method, request.rel_url.raw_path)
        except NotFound as error:
            if not error.facts["allow"]:
                raise
            headers["Allow"] = error.facts["allow"]
            raise _Refused(405, "bad_request", error.message, error.hint) from None
        query = read_query(route, request.query)
        key = _idempotency_key(request, route)
        # streams and polls count against `streams_max`, and all other requests against `requests_max`
        is_long = route.streams or route.polls
        self._check_capacity(route, is_long, requester)
        task = asyncio.current_task()
        assert task is not None
        self.open[task] = route
        self._open_counts[is_long, requester] += 1
        try:
            identify = functools.partial(self._requester, request)
            written = await self._body(request)
            incoming = GatewayRequest(
                requester=requester,
                path=path,
                query=query,
                body=read_json(written, self._settings.nesting_max),
                idempotency_key=key,
                identify=identify,
                written=written,
            )
            parent = request.headers.get("traceparent")
            with trace(parent, request.headers.get("tracestate")) if parent else contextlib.nullcontext():
                # an async generator for a streaming route, and otherwise a coroutine
                work = getattr(self.operations, route.name)(incoming)
                if route.streams:
                    return await self._send_events(request, incoming, work, headers)
                result = await work
            if route.name == "submit":
                headers["Location"] = f"/v1/tasks/{result['name']}/{urllib.parse.quote(result['id'], '')}"
            is_empty = route.polls and result is None
            response = web.Response(status=204, headers=headers) if is_empty else _json(route.status, result, headers)
            await self._send(request, response)  # a large response counts as an open request until it is sent
            return response
        finally:
            del self.open[task]
            # subtracting a `Counter` also drops the entry when it reaches zero
            self._open_counts -= collections.Counter([(is_long, requester)])

    def _check_capacity(self, route: GatewayRoute, is_long: bool, requester: str) -> None:
        """Refuse a request if the node is not ready, or the limit on open requests or streams is reached.

        One token may use the whole limit. Every other token then still gets its equal share, beyond the limit.
        """
        # A draining node serves until it stops listening. It gives no new run, and tells a health check of the drain.
        needs_ready_node = route.polls or route.name == "describe" or not self.is_serving
        if needs_ready_node and not self._kernel.is_ready() and not route.reports:
            raise Unreachable("this node starts or drains", hint="ask another node")
        limit = self._settings.streams_max if is_long else self._settings.requests_max
        count = sum(held for (kind, _), held in self._open_counts.items() if kind == is_long)
        share = math.ceil(limit / (1 if self._tokens is None else self._tokens.name_count))
        if count >= limit and self._open_counts[is_long, requester] >= share:
            if is_long:
                raise Overloaded(f"{count} streams and polls are open (gateway.streams_max)")
            raise Overloaded(f"{count} requests are under way (gateway.requests_max)")

    async def _body(self, request: web.BaseRequest) -> bytes:
        if not request.body_exists:
            return b""
        limit = self._settings.body_bytes_max
        body = bytearray()
        too_large = _Refused(413, "bad_request", f"the body exceeds {limit} bytes (gateway.body_bytes_max)")
        if (request.content_length or 0) > limit:
            raise too_large
        if request.content_type != "application/json" or "Content-Encoding" in request.headers:
            raise _Refused(415, "bad_request", "the body is not plain JSON", "send `Content-Type: application/json`")
        try:
            async with asyncio.timeout(self._settings.io_timeout_s):
                if request.headers.get("Expect", "").lower() == "100-continue":
                    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                async for chunk in request.content.iter_any():
                    body += chunk
                    if len(body) > limit:
                        raise too_large
        except TimeoutError:
            raise _Refused(408, "bad_request", "the body has not come in time (gateway.io_timeout_s)") from None
        except web.RequestPayloadError, HttpProcessingError:
            raise BadRequest("the body's framing is broken") from None
        return bytes(body)

    async def _send_events(
        self, request: web.BaseRequest, incoming: GatewayRequest, events: Events, headers: dict[str, str]
    ) -> web.StreamResponse:
        """Send `events` as server-sent events, with heartbeats, and recheck the token and permissions before each.

        An error before the first write becomes the HTTP status. A later error is sent as the event `error`.
        """
        response = web.StreamResponse(
            headers=headers | {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
        )
        write = functools.partial(self._send, request, response)
        next_event = as_future(anext(events, None))
        try:
            while True:
                await asyncio.wait([next_event], timeout=_HEARTBEAT_S)
                incoming.requester = incoming.identify()
                self.operations.check(incoming)
                if not next_event.done():
                    # a comment line in server-sent events, which clients ignore
                    await write(b": alive\n\n")
                elif (event := next_event.result()) is None:
                    return response
                else:
                    await write(_event(*event))
                    next_event = as_future(anext(events, None))
        except (Error, _Refused) as failure:
            if not response.prepared:
                raise
            await write(_event("error", _fields(failure.error if isinstance(failure, _Refused) else failure)))
        finally:
            await cancel_all(next_event)
            await events.aclose()
        return response


def _idempotency_key(request: web.BaseRequest, route: GatewayRoute) -> str:
    if (header := request.headers.get("Idempotency-Key")) is None or route.method != "POST":
        return ""
    if not route.is_idempotent:
        raise BadRequest("a call of a service cannot honour Idempotency-Key", hint="submit a task, or call an actor")
    key = header.strip().removeprefix('"').removesuffix('"')
    if not (key.strip() and len(key) <= KEY_CHARACTERS_MAX and key.isprintable()):
        raise BadRequest("Idempotency-Key is invalid", hint=f"expected 1 to {KEY_CHARACTERS_MAX} printable characters")
    return key


def _event(kind: str, data: Any) -> bytes:
    return b"event: %b\ndata: %b\n\n" % (kind.encode(), write_json(data))


def _fields(error: Error) -> dict[str, Any]:
    texts = {"code": error.wire_code, "message": str(error).removesuffix(f"; {error.hint}"), "hint": error.hint}
    # replace lone surrogates, which JSON cannot encode
    return {key: it.encode(errors="replace").decode() for key, it in texts.items()} | {"retryable": error.retryable}


def _failure(error: Error, headers: dict[str, str], status: int) -> web.Response:
    if status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    if error.retryable:
        headers["Retry-After"] = "1"
    return _json(status, _fields(error), headers)


def _json(status: int, value: Any, headers: dict[str, str]) -> web.Response:
    return web.Response(status=status, body=write_json(value), content_type="application/json", headers=headers)
