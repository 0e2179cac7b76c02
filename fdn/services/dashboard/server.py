"""The dashboard's web server: static files, feeds as JSON or server-sent events, and operator actions.

Apart from the sign-in, every request is authenticated before it is routed, so a stranger learns nothing about the
paths. An action needs the role `operator` and passes CSRF checks. It is audited before it runs.

The server takes 64 KiB of headers. Beyond 8 KiB of cookies, nginx needs `large_client_header_buffers 4 64k`.
"""

import asyncio
import contextlib
import hashlib
import re
import secrets
import urllib.parse
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from aiohttp import web

from fdn.errors import BadRequest, Denied, Error, NotFound, Overloaded
from fdn.services.dashboard.authentication import DashboardAuthenticator, DashboardUser, foreign_origin, is_cross_site
from fdn.services.dashboard.cluster_access import ClientSource, DashboardSource
from fdn.services.dashboard.feed_registry import ACTIONS, browser_files
from fdn.services.dashboard.feeds import FeedHub, as_error, merge_patch
from fdn.services.dashboard.settings import DashboardSettings
from fdn.services.http.error_status import status_of
from fdn.services.http.listener import HttpListener, is_this_machine
from fdn.services.http.ports import open_first_free
from fdn.values.redaction import redacted

__all__ = ("DashboardServer", "serve_as_client")

_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_LOGIN: Final = """<!doctype html><html lang="en"><meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark"><link rel="icon" href="data:,"><title>fdn: sign in</title>
<main><h1>This dashboard needs a valid token</h1>{refusal}
<form method="post"><label>Token <input name="token" type="password" required autofocus></label>
<button>Sign in</button></form>
<p>Use a token from the tokens file, or the link that <code>fdn dashboard</code> printed.</p></main></html>
"""
_WRONG_TOKEN: Final = (
    '<p role="alert"><strong>That token is not valid.</strong> It is mistyped, or has been removed.</p>'
)
_FEEDS_PER_VIEWER: Final = 8
# The audit log records these fields, which name the object of an action. Other fields may hold a secret.
_AUDITED_FIELDS: Final = (
    "key",
    "kind",
    "name",
    "path",
    "release",
    "trial",
    "node",
    "match",
    "duration",
    "stream",
    "group",
    "sequence",
    "task",
    "id",
    "state",
    "error",
    "label",
)
_TRANSFER_TIMEOUT_S: Final = 30.0  # timeout for reading a request's body, and for a write to a viewer
_HEADER_BYTES_MAX: Final = 65_536  # the cookies of every application under the proxy's host name arrive here
_COOKIES_MAX: Final = 64
_FORM_BYTES_MAX: Final = 4096
_COOKIE: Final = re.compile(r"(?:^|;)\s*(fdn-dashboard-[0-9a-f-]+)=([0-9a-f]+)")  # a foreign cookie may be malformed
_encode = msgspec.json.Encoder(enc_hook=repr).encode


class DashboardServer:
    """Serves the page, its feeds and its actions at `settings.listen`, on the current event loop."""

    def __init__(
        self, source: DashboardSource, authenticator: DashboardAuthenticator, settings: DashboardSettings
    ) -> None:
        self._source = source
        self._authenticator = authenticator
        self._settings = settings
        self._hub = FeedHub(source, _FEEDS_PER_VIEWER * settings.viewers_max)
        self._listener = HttpListener(
            self._handle,
            "dashboard.listen",
            handler_cancellation=True,
            keepalive_timeout=15,
            max_field_size=_HEADER_BYTES_MAX,
        )
        self._viewers = 0
        # the token for which each unused one-time ticket stands
        self._tickets: dict[str, str] = {}
        files = ((name, body, _TYPES.get(Path(name).suffix)) for name, body in browser_files().items())
        self._files = {f"/{name}": (body, kind) for name, body, kind in files if kind}
        self._files["/"] = self._files["/index.html"]

    @property
    def url(self) -> str:
        """The page's address on this machine."""
        address = self._listener.address
        for wildcard, own in (("*", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("[::]", "[::1]")):
            address = address.replace(f"//{wildcard}:", f"//{own}:")
        return f"{address}/"

    def link(self, role: str = "operator") -> str:
        """Return the page's address, with the generated token of a role if there is one."""
        return self.url + "".join(f"?token={user.token}" for user in self._authenticator.generated if user.role == role)

    def one_time_link(self) -> str:
        """Return an operator's link that works once, because other local users can read a browser's command line."""
        self._tickets = {secrets.token_hex(24): user.token for user in self._authenticator.generated[:1]}
        return self.url + "".join(f"?token={ticket}" for ticket in self._tickets)

    async def open(self) -> None:
        """Start listening.

        Raises:
            Conflict: The port is taken.
        """
        await open_first_free(self._listener.open, self._settings.listen)

    async def close(self) -> None:
        """Close the listener and all connections."""
        await self._listener.close()
        await self._hub.close()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one HTTP request: sign in, or authenticate and route it."""
        if self._authenticator.anonymous is not None and not is_this_machine(request.host):  # DNS rebinding
            why = "without tokens, the dashboard answers only to localhost or a loopback address"
            return _refusal(Denied(why, hint="behind a proxy, set dashboard.tokens_file"), 421)
        if request.path.endswith("/") and (token := await _offered_token(request)) is not None:
            return self._sign_in(request, token)
        if (user := self._user(request)) is None:
            return _unauthorised(request)
        try:
            return await self._route(request, user)
        except Exception as error:
            return _refusal(as_error(error))

    def _cookie_name(self, user: DashboardUser) -> str:
        """Name the cookie so that another dashboard under the same host name does not replace it."""
        # Browsers share cookies between ports, so the name has the port. A configured token adds a hash of its own.
        name = f"fdn-dashboard-{self._listener.address.rpartition(':')[2]}"
        if (
            user.token not in {each.token for each in self._authenticator.generated}
            and self._authenticator.anonymous is None
        ):
            name += f"-{hashlib.sha256(user.secret('cookie').encode()).hexdigest()[:8]}"
        return name

    def _sessions(self, request: web.BaseRequest) -> dict[str, DashboardUser]:
        """Return the request's valid cookies by name. Those with a longer path come first."""
        cookies = _COOKIE.findall(";".join(request.headers.getall("Cookie", ())))[:_COOKIES_MAX]
        return {name: user for name, value in cookies if (user := self._authenticator.find("cookie", value))}

    def _user(self, request: web.BaseRequest) -> DashboardUser | None:
        """Return the user of the bearer token, or else of a cookie.

        A sign-on proxy may add a bearer token of its own, so an unknown token must not hide a valid cookie.
        """
        return self._authenticator.find("token", _bearer(request)) or next(iter(self._sessions(request).values()), None)

    def _sign_in(self, request: web.BaseRequest, token: str) -> web.Response:
        """Exchange a token or one-time ticket for a session cookie, and redirect to the page."""
        # a URL's query turns a `+` in the token into a space
        token = token.strip().replace(" ", "+")
        user = self._authenticator.find("token", self._tickets.pop(token, token))
        if user is None:
            return _unauthorised(request, _WRONG_TOKEN)
        response = web.Response(status=303, headers={**_HEADERS, "Location": "./"})
        # Without `Path`, a browser limits the cookie to the folder that it sees, which includes a proxy's prefix.
        name = self._cookie_name(user)
        # The form's `Origin` shows TLS behind any proxy. A link has no such header.
        is_tls = any(request.headers.get(it, "").lower().startswith("https") for it in ("Origin", "X-Forwarded-Proto"))
        cookies = [f"{name}={user.secret('cookie')}; HttpOnly; SameSite=Lax{'; Secure' * is_tls}"]
        # expire this dashboard's other valid cookies, so that the new sign-in takes effect
        for earlier in () if self._authenticator.anonymous else self._sessions(request).keys() - {name}:
            cookies += f"{earlier}=; Max-Age=0", f"{earlier}=; Max-Age=0; Path=/"
        response.headers.extend([("Set-Cookie", cookie) for cookie in cookies])
        return response

    def _without_prefix(self, path: str) -> str:
        """Drop the path prefix that a proxy may pass on."""
        if found := re.search(r"/api/(session|live|(feed|action)/[^/]+)$", path):
            return found[0]
        # the longest file path with which the request's path ends
        return max((name for name in self._files if path.endswith(name)), key=len, default=path)

    async def _route(self, request: web.BaseRequest, user: DashboardUser) -> web.StreamResponse:
        path = self._without_prefix(request.path)
        folder, _, name = path.rpartition("/")
        allowed = ("POST",) if folder == "/api/action" else ("GET",) if path == "/api/live" else ("GET", "HEAD")
        if request.method not in allowed:
            return _refusal(BadRequest(f"this path takes only {' and '.join(allowed)}"), 405, Allow=", ".join(allowed))
        if path in self._files:
            return _response(*self._files[path])
        if folder == "/api/action" and name in ACTIONS:
            await self._act(request, user, name)
            return _response(b"{}")
        if is_cross_site(request.headers):
            raise Denied("the dashboard takes no request from a page of another site")
        if path == "/api/session":
            return _response(_encode({"role": user.role, "name": user.name, "csrf": user.secret("csrf")}))
        if path == "/api/live":
            return await self._stream(request, list(dict.fromkeys(request.query.getall("feed", ()))))
        if folder == "/api/feed":
            changed = asyncio.Event()
            with self._hub.watch(f"{name}?{request.rel_url.raw_query_string}".rstrip("?"), changed) as feed:
                await changed.wait()
            state = feed.state or {}
            # a patch against an empty map is the state without its None values
            return _refusal(state) if isinstance(state, Error) else _response(_encode(merge_patch({}, state)))
        raise NotFound("the dashboard has no such path")

    async def _act(self, request: web.BaseRequest, user: DashboardUser, action: str) -> None:
        """Authorise, audit and run an operator's action."""
        actor = f"{user.name}@{request.remote}"

        async def audit(outcome: str, detail: str) -> None:
            entry = {"outcome": outcome, "actor": actor, "action": action, "detail": redacted(detail[:500])}
            await self._source.ask("fdn.dashboard.audit", entry)

        if denied := _action_denial(request, user, has_tokens=self._authenticator.anonymous is None):
            with contextlib.suppress(Error):
                await audit("denied", denied.message)
            raise denied
        try:
            async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                fields = msgspec.json.decode(await request.read(), type=dict[str, Any])
        except web.HTTPRequestEntityTooLarge, web.RequestPayloadError, TimeoutError, ConnectionError:
            raise BadRequest("the body is incomplete, or exceeds 1 MiB") from None
        detail = " ".join(f"{key}={str(fields[key])[:200]!r}" for key in _AUDITED_FIELDS if fields.get(key))
        await audit("requested", detail)  # first, so that no change goes unrecorded
        try:
            await ACTIONS[action](self._source.ask, {**fields, "actor": actor})
        except Exception as error:
            with contextlib.suppress(Error):
                await audit("failed", f"{detail} ({type(error).__name__})")
            raise

    async def _stream(self, request: web.BaseRequest, names: Sequence[str]) -> web.StreamResponse:
        """Send patches as server-sent events. A slow viewer skips states, so nothing queues up for it."""
        if not 0 < len(names) <= _FEEDS_PER_VIEWER:
            raise BadRequest(f"{len(names)} feeds were named", hint=f"give feed= 1 to {_FEEDS_PER_VIEWER} times")
        if self._viewers >= self._settings.viewers_max:
            raise Overloaded(f"{self._viewers} pages are open", hint="close one, or raise dashboard.viewers_max")
        response = web.StreamResponse(
            # `X-Accel-Buffering` stops nginx from buffering the stream
            headers={**_HEADERS, "Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
        )
        changed = asyncio.Event()
        # by feed: `seen` is the last state, which may be an error, and `sent` is the last map, the base of the next
        # patch
        seen: dict[str, object] = {}
        sent: dict[str, dict[str, Any]] = {}
        with contextlib.ExitStack() as watching:
            feeds = {name: watching.enter_context(self._hub.watch(name, changed)) for name in names}
            self._viewers += 1
            try:
                await response.prepare(request)
                # tells the browser to reconnect after 1,000 ms
                await response.write(b"retry: 1000\n\n")
                while await changed.wait():
                    if self._user(request) is None:  # the token was revoked
                        break
                    changed.clear()
                    updates = []
                    for name, feed in feeds.items():
                        if (state := feed.state) is None or state is seen.get(name):
                            continue
                        seen[name] = state
                        if isinstance(state, Error):
                            updates.append({"feed": name, "error": {"message": state.message, "hint": state.hint}})
                        else:
                            updates.append({"feed": name, "patch": merge_patch(sent.get(name, {}), state)})
                            sent[name] = state
                    async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                        await response.write(b"".join(b"data: %b\n\n" % _encode(update) for update in updates))
            except ConnectionError, TimeoutError:
                if request.transport is not None:
                    request.transport.abort()
            finally:
                self._viewers -= 1
        return response


@contextlib.asynccontextmanager
async def serve_as_client(
    seeds: Sequence[str], cluster: str, key_file: str, settings: DashboardSettings, timeout_s: float = 5.0
) -> AsyncIterator[DashboardServer]:
    """Serve the dashboard through a client, from a process that is not a member."""
    from fdn.client.client import Client

    authenticator = DashboardAuthenticator.of(settings, has_keys=bool(key_file), may_generate=True)
    client = Client(*seeds, cluster=cluster, key_file=key_file, timeout=timeout_s)
    client._receive_plain_forms()
    async with contextlib.aclosing(ClientSource(client)) as source:
        server = DashboardServer(source, authenticator, settings)
        try:
            await server.open()
            await client.connect()  # learns the other members, for a failover
            yield server
        finally:
            await server.close()


def _bearer(request: web.BaseRequest) -> str:
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


async def _offered_token(request: web.BaseRequest) -> str | None:
    """Return the token of a link or of the sign-in form, or None if the request is no sign-in."""
    if request.method == "GET":
        return request.query.get("token")
    if request.method == "POST" and 0 < (request.content_length or 0) <= _FORM_BYTES_MAX:
        with contextlib.suppress(web.RequestPayloadError, web.HTTPRequestEntityTooLarge, TimeoutError, ConnectionError):
            async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                return dict(urllib.parse.parse_qsl((await request.read()).decode(errors="replace"))).get("token")
    return None


def _action_denial(request: web.BaseRequest, user: DashboardUser, *, has_tokens: bool) -> Denied | None:
    """Return the reason to deny an action, or None if the user's role and the CSRF checks allow it."""
    if user.role != "operator":
        return Denied(f"{user.name} is a {user.role}, and a change needs the role operator")
    # A page of another origin can neither read the CSRF token nor send its header, so behind a proxy that token is the
    # deciding check. Without tokens, a page that uses DNS rebinding to reach the proxy could do both.
    origin = foreign_origin(request.headers)
    may_be_proxied = "://" in origin and (has_tokens or is_this_machine(origin.partition("://")[2]))
    if is_cross_site(request.headers) and not may_be_proxied:
        hint = f"Origin is {origin:.100} and Host is {request.host:.100}; behind a proxy, set dashboard.tokens_file"
        return Denied("the request comes from a page of another site", hint=origin and hint)
    if not user.has_secret("token", _bearer(request)) and not user.has_secret(
        "csrf", request.headers.get("X-CSRF-Token", "")
    ):
        return Denied("the header X-CSRF-Token is missing or out of date; reload the page")
    return None


def _response(body: bytes, kind: str = "application/json", status: int = 200, /, **headers: str) -> web.Response:
    return web.Response(body=body, status=status, content_type=kind, charset="utf-8", headers=_HEADERS | headers)


def _refusal(error: Error, status: int = 0, /, **headers: str) -> web.Response:
    body = _encode({"message": error.message, "hint": error.hint})
    return _response(body, "application/json", status or status_of(error), **headers)


def _unauthorised(request: web.BaseRequest, refusal: str = "") -> web.Response:
    challenge = {"WWW-Authenticate": 'Bearer realm="fdn"'}
    if request.path.endswith("/"):
        return _response(_LOGIN.format(refusal=refusal).encode(), "text/html", 401, **challenge)
    return _refusal(
        Denied("a valid token is required", hint="reload the page, or send a bearer token"), 401, **challenge
    )
