"""A Consul client for discovery sources. It uses blocking queries, which return when something has changed.

Each query carries the index of the last answer. The index may go back (a restored snapshot, another datacenter); the
client then starts again.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from typing import Final

from fdn.discovery.strategy import Found, LookFailed
from fdn.discovery.web import HttpResponse, Web, read_secret
from fdn.values.sources import Source

__all__ = ("ConsulAgent", "is_filtered")

_WAIT_S: Final = 300
_DOUBT_WAIT_S: Final = 5  # after an empty or filtered answer: a corrected policy does not end a blocking query
_AGAIN_S: Final = 0.5  # between two answers that brought nothing new: some servers answer at once, again and again


def is_filtered(answer: HttpResponse) -> bool:
    """Whether Consul says that ACLs have removed entries. Consul 1.7 removes them without saying so."""
    return answer.headers.get("X-Consul-Results-Filtered-By-ACLs", "").lower() == "true"


class ConsulAgent:
    """The agent that a source names.

    Args:
        source: Its address, the file with its token, the datacenter to ask.
        rng: For jitter.
    """

    def __init__(self, source: Source, rng: random.Random) -> None:
        options = source.options
        scheme = "https" if "ca" in options else "http"
        host = f"[{source.host}]" if ":" in source.host else source.host
        self.base = f"{scheme}://{host}:{source.port}"
        self._web = Web(self.base, options.get("ca", ""))
        self._token_file = options.get("token_file", "")
        self._where = {"dc": options["dc"]} if "dc" in options else {}
        self._rng = rng
        self._index = 0
        self._wait_s = _WAIT_S
        self._told: Found | None = None

    async def ask(
        self,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: bytes | None = None,
        patience_s: float = 15.0,
    ) -> HttpResponse:
        """GET, or PUT with a body.

        Raises:
            LookFailed: There is no answer, or Consul does not know the token.
        """
        headers = {"X-Consul-Token": read_secret(self._token_file)} if self._token_file else {}
        asked = self._where | dict(query or {})
        answer = await self._web.ask(path, query=asked, headers=headers, put=body, patience_s=patience_s)
        if answer.status == 403 and b"ACL not found" in answer.body:
            raise LookFailed(f"{self.base} does not know the token in {self._token_file}; the file needs its SecretID")
        return answer

    async def follow(self, path: str, query: Mapping[str, str], understand: Callable[[HttpResponse], Found]) -> Found:
        """What `understand` makes of the answer, as soon as that is something else than the last time.

        Raises:
            LookFailed: There is no answer, or `understand` raises it. The next call begins anew.
        """
        try:
            found = understand(await self._ask_on(path, query))
            while found == self._told:
                await asyncio.sleep(self._rng.uniform(0.5, 1.5) * _AGAIN_S)
                found = understand(await self._ask_on(path, query))
        except LookFailed:
            self._index, self._told = 0, None
            await self._web.close()
            raise
        self._told = found
        return found

    async def close(self) -> None:
        """End the connection. It is made anew when something is asked again."""
        await self._web.close()

    async def _ask_on(self, path: str, query: Mapping[str, str]) -> HttpResponse:
        waiting = {"index": str(self._index), "wait": f"{self._wait_s}s"} if self._index else {}
        # The server adds up to a sixteenth to the wait, so that not all come back at once.
        patience_s = self._wait_s * 1.1 + 10.0 if self._index else 15.0
        answer = await self.ask(path, query={"stale": ""} | dict(query) | waiting, patience_s=patience_s)
        try:
            index = int(answer.headers.get("X-Consul-Index", "0"))
        except ValueError as error:
            raise LookFailed(f"{self.base} does not answer as Consul does: {error}") from error
        self._index = index if index >= self._index else 0
        is_empty = answer.status == 404 or answer.body.strip() == b"[]"
        self._wait_s = _DOUBT_WAIT_S if is_empty or is_filtered(answer) else _WAIT_S
        return answer
