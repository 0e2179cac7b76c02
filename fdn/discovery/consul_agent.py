"""A Consul client for discovery sources. It uses blocking queries, which return when something has changed.

Each query carries the index of the last response. If the index goes backwards (a restored snapshot, another
datacenter), the client starts again without an index.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from typing import Final

from fdn.discovery.http_client import DiscoveryHttpClient, HttpResponse, read_secret
from fdn.discovery.strategy import LookFailed, LookupResult
from fdn.values.discovery_sources import Source

__all__ = ("ConsulAgent", "is_filtered")

_WAIT_S: Final = 300
_SHORT_WAIT_S: Final = 5  # after an empty or filtered response: a corrected ACL does not end a blocking query
_REQUERY_DELAY_S: Final = 0.5  # delay after an unchanged response, because some servers never block


def is_filtered(response: HttpResponse) -> bool:
    """Return whether Consul reports that ACLs have removed entries. Consul 1.7 removes them silently."""
    return response.headers.get("X-Consul-Results-Filtered-By-ACLs", "").lower() == "true"


class ConsulAgent:
    """The client of the Consul agent that a source names.

    Args:
        source: Gives the agent's address, the token file and the datacenter.
        rng: For jitter.
    """

    def __init__(self, source: Source, rng: random.Random) -> None:
        options = source.options
        scheme = "https" if "ca" in options else "http"
        host = f"[{source.host}]" if ":" in source.host else source.host
        self.base = f"{scheme}://{host}:{source.port}"
        self._http = DiscoveryHttpClient(self.base, options.get("ca", ""))
        self._token_file = options.get("token_file", "")
        self._datacenter_query = {"dc": options["dc"]} if "dc" in options else {}
        self._rng = rng
        self._index = 0
        self._wait_s = _WAIT_S
        self._last_result: LookupResult | None = None

    async def request(
        self,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: bytes | None = None,
        timeout_s: float = 15.0,
    ) -> HttpResponse:
        """Send a GET, or a PUT if there is a body, and return the response.

        Raises:
            LookFailed: The request failed, or Consul does not know the token.
        """
        headers = {"X-Consul-Token": read_secret(self._token_file)} if self._token_file else {}
        params = self._datacenter_query | dict(query or {})
        response = await self._http.request(path, query=params, headers=headers, put=body, timeout_s=timeout_s)
        if response.status == 403 and b"ACL not found" in response.body:
            raise LookFailed(f"{self.base} does not know the token in {self._token_file}; the file needs its SecretID")
        return response

    async def watch(
        self, path: str, query: Mapping[str, str], parse: Callable[[HttpResponse], LookupResult]
    ) -> LookupResult:
        """Repeat a blocking query until its result, parsed by `parse`, differs from the last one. Return it.

        Raises:
            LookFailed: The request failed, or `parse` raised it. The next call starts without an index.
        """
        try:
            found = parse(await self._blocking_query(path, query))
            while found == self._last_result:
                await asyncio.sleep(self._rng.uniform(0.5, 1.5) * _REQUERY_DELAY_S)
                found = parse(await self._blocking_query(path, query))
        except LookFailed:
            self._index, self._last_result = 0, None
            await self._http.close()
            raise
        self._last_result = found
        return found

    async def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        await self._http.close()

    async def _blocking_query(self, path: str, query: Mapping[str, str]) -> HttpResponse:
        """Send one blocking query from the last index, and store the new index."""
        waiting = {"index": str(self._index), "wait": f"{self._wait_s}s"} if self._index else {}
        # The server adds up to a sixteenth to the wait as jitter.
        timeout_s = self._wait_s * 1.1 + 10.0 if self._index else 15.0
        response = await self.request(path, query={"stale": ""} | dict(query) | waiting, timeout_s=timeout_s)
        try:
            index = int(response.headers.get("X-Consul-Index", "0"))
        except ValueError as error:
            raise LookFailed(f"{self.base} does not answer as Consul does: {error}") from error
        self._index = index if index >= self._index else 0
        is_empty = response.status == 404 or response.body.strip() == b"[]"
        self._wait_s = _SHORT_WAIT_S if is_empty or is_filtered(response) else _WAIT_S
        return response
