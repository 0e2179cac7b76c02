"""The source `consul://HOST:PORT/PREFIX?of=sessions`: nodes register themselves in Consul's KV store, under a prefix.

Each node holds its key with a session that it renews. The key of a killed node vanishes after some seconds (half a
minute at most, according to Consul). A node that stops removes its key at once. A process that only looks up nodes
writes nothing.
"""

import base64
import contextlib
import dataclasses
import re
from typing import Any, ClassVar, Final

import msgspec

from fdn.discovery.consul_agent import ConsulAgent
from fdn.discovery.http_client import HttpResponse, decoded
from fdn.discovery.self_registration import SelfRegistration
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.values.addresses import parse_join
from fdn.values.discovery_sources import Source

__all__ = ("ConsulSessions",)

_TTL_S: Final = 15  # Consul's minimum is 10 s
_RENEW_INTERVAL_S: Final = _TTL_S / 3


class _Pair(msgspec.Struct, frozen=True, rename="pascal"):
    key: str
    value: str | None = None
    session: str | None = None


class _Session(msgspec.Struct, frozen=True):
    session: str = msgspec.field(name="ID")


class ConsulSessions:
    """The discovery strategy that registers this node under a key prefix in Consul, and watches the keys there."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._agent = ConsulAgent(source, context.rng)
        self._prefix = source.path.rstrip("/") + "/"
        self._endpoint = context.endpoint
        self._session = ""
        # Consul 1.21.5 refuses keys with colons or brackets. Readers take the address from the value.
        self._key = self._prefix + re.sub(r"[^A-Za-z0-9.-]", "_", self._endpoint.partition("://")[2])
        self._registration = SelfRegistration(self._register, _RENEW_INTERVAL_S)

    async def lookup(self) -> LookupResult:
        """Register this node if needed, wait until the keys have changed, and return their addresses.

        The first call does not wait, and neither does a call whose registration fails.
        """
        path, query = f"/v1/kv/{self._prefix}", {"recurse": ""}
        # `start` returns the reason of a failed registration, or an empty text.
        if self._endpoint and (fault := await self._registration.start()):
            return dataclasses.replace(self._parse(await self._agent.request(path, query=query)), fault=fault)
        return await self._agent.watch(path, query, self._parse)

    async def close(self) -> None:
        """Stop renewing, destroy the session and with it the key, and close the connection."""
        await self._registration.stop()
        if self._session:
            session, self._session = self._session, ""
            with contextlib.suppress(LookFailed):  # the session expires anyway
                await self._put(f"/v1/session/destroy/{session}")
        await self._agent.close()

    # -- discovery

    def _parse(self, response: HttpResponse) -> LookupResult:
        nodes: dict[str, str] = {}
        notes: list[str] = []
        for pair in self._pairs(response):
            try:
                written = base64.b64decode(pair.value or "").decode(errors="replace")
                nodes[parse_join(written)] = pair.key
            except ValueError as error:
                notes.append(f"{pair.key}: {error}")
        if not (nodes or notes):  # Consul hides the keys that a token may not read
            needs = f'key_prefix "{self._prefix}" {{ policy = "read" }}; name the token with ?token_file=PATH'
            notes.append(f"Consul lists no key under {self._prefix}; with ACLs, the token needs {needs}")
        return LookupResult(nodes, tuple(notes))

    # -- self-registration

    async def _register(self) -> None:
        """Renew or create the session, and write this node's key unless it is already correct."""
        if self._session:
            renewed = await self._put(f"/v1/session/renew/{self._session}")
            if renewed.status == 404:  # it has expired
                self._session = ""
            else:
                # raises if the renewal has failed
                self._decoded(renewed, msgspec.Raw)
                own = _Pair(self._key, base64.b64encode(self._endpoint.encode()).decode(), self._session)
                if own in self._pairs(await self._agent.request(f"/v1/kv/{self._key}")):
                    return
        if not self._session:
            request = {"Name": f"fdn {self._endpoint}", "TTL": f"{_TTL_S}s", "Behavior": "delete", "LockDelay": "0s"}
            response = await self._put("/v1/session/create", msgspec.json.encode(request))
            self._session = self._decoded(response, _Session).session
        # The result is false while the session of a killed predecessor holds the key. The next renewal retries.
        self._decoded(await self._put(f"/v1/kv/{self._key}", self._endpoint.encode(), acquire=self._session), bool)

    # -- requests

    def _pairs(self, response: HttpResponse) -> list[_Pair]:
        return [] if response.status == 404 else self._decoded(response, list[_Pair])

    async def _put(self, path: str, body: bytes = b"", **query: str) -> HttpResponse:
        return await self._agent.request(path, query=query, body=body)

    def _decoded(self, response: HttpResponse, kind: Any) -> Any:
        if response.status == 403:
            raise LookFailed(
                f'this token may not keep a key: it needs key_prefix "{self._prefix}" and session_prefix "", '
                'each with { policy = "write" }; name it with ?token_file=PATH'
            )
        if response.status != 200:
            raise LookFailed(f"{self._agent.base} keeps no key under {self._prefix}: {response}")
        return decoded(response.body, kind, f"{self._agent.base} does not answer as Consul does")
