"""`Foundation.Infrastructure.PoolWorkers.HttpWorker`: a pool worker that makes real HTTP requests."""

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from fdn.foundation.results import Err, Ok, Result
from fdn.foundation.values import monotonic_timestamp

__all__ = ("HttpWorker",)


class HttpWorker:
    """Sends requests below one `base_url`. `HttpWorker.get(worker, path)` also works as a method."""

    def __init__(
        self, base_url: str, timeout: float = 30_000, headers: Mapping[str, str] | None = None, max_redirects: int = 5
    ) -> None:
        self._base_url = base_url
        self._timeout_ms = timeout
        self._headers = {"User-Agent": "Foundation/1.0"} if headers is None else dict(headers)
        self._stats: dict[str, Any] = {"requests_made": 0, "last_request_at": None, "errors": 0}
        self._started_ms = monotonic_timestamp()
        redirects = urllib.request.HTTPRedirectHandler()
        vars(redirects).update(max_redirections=max_redirects)
        self._opener = urllib.request.build_opener(*([redirects] if max_redirects else [_NoRedirects]))

    @classmethod
    def start_link(cls, config: Mapping[str, Any] | None = None, /, **more: Any) -> Result["HttpWorker"]:
        """Return a worker. `base_url` is required, and begins with `http://` or `https://`."""
        given = dict(config or {}, **more)
        if not given.get("base_url"):
            return Err(("invalid_config", "missing_base_url"))
        if not given["base_url"].lower().startswith(("http://", "https://")):
            return Err(("invalid_config", "invalid_base_url"))
        return Ok(cls(**given))

    def get(self, path: str, *, params: Any = (), headers: Any = ()) -> Result[dict[str, Any]]:
        """Return the response's `status`, `headers` and `body`. A status from 400 is an `http_error`."""
        return self._request("GET", path, None, params, dict(headers))

    def post(self, path: str, body: Any, *, params: Any = (), headers: Any = ()) -> Result[dict[str, Any]]:
        """Send bytes and text unchanged, and any other body as JSON. The result is that of `get`."""
        headers = dict(headers)
        if not isinstance(body, str | bytes):
            try:
                body, headers = json.dumps(body), {"Content-Type": "application/json", **headers}
            except (TypeError, ValueError) as error:
                return Err(("json_encode_error", error))
        return self._request("POST", path, body.encode() if isinstance(body, str) else body, params, headers)

    def get_status(self) -> Result[dict[str, Any]]:
        """Return the configuration, the counters, and the `uptime` in milliseconds."""
        config = {"base_url": self._base_url, "timeout": self._timeout_ms, "headers": dict(self._headers)}
        return Ok({**config, "stats": dict(self._stats), "uptime": monotonic_timestamp() - self._started_ms})

    def _request(
        self, method: str, path: str, body: bytes | None, params: Any, headers: dict[str, str]
    ) -> Result[dict[str, Any]]:
        url = f"{self._base_url.rstrip('/')}/{urllib.parse.quote(path.lstrip('/'), safe='/%?&=:,+')}"
        if params:
            url += ("&" if "?" in url else "?") + urllib.parse.urlencode(params, doseq=True)
        self._stats.update(requests_made=self._stats["requests_made"] + 1, last_request_at=datetime.now(UTC))
        reason: Any
        try:
            request = urllib.request.Request(url, body, self._headers | headers, method=method)
            with self._opener.open(request, timeout=self._timeout_ms / 1000) as response:
                text = response.read().decode(response.headers.get_content_charset("utf-8"), "replace")
                return Ok({"status": response.status, "headers": dict(response.headers), "body": text})
        except urllib.error.HTTPError as error:
            with error:
                reason = ("http_error", error.code, error.reason)
        except (OSError, ValueError, LookupError, http.client.HTTPException) as error:
            reason = (
                "timeout" if isinstance(getattr(error, "reason", error), TimeoutError) else ("request_failed", error)
            )
        self._stats["errors"] += 1
        return Err(reason)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *arguments: Any, **options: Any) -> None:
        return None
