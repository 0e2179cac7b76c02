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
from fdn.discovery.self_registration import SelfRegistration
from fdn.discovery.strategy import Found, LookFailed, Surroundings
from fdn.discovery.web import HttpResponse, decoded
from fdn.values.addresses import parse_join
from fdn.values.sources import Source

__all__ = ("ConsulSessions",)

_TTL_S: Final = 15  # Consul's minimum is 10 s
_KEEP_S: Final = _TTL_S / 3


class _Pair(msgspec.Struct, frozen=True, rename="pascal"):
    key: str
    value: str | None = None
    session: str | None = None


class _Session(msgspec.Struct, frozen=True):
    session: str = msgspec.field(name="ID")


class ConsulSessions:
    """The discovery strategy that registers this node under a key prefix in Consul, and watches the keys there."""

    waits: ClassVar[bool] = True

    def __init__(self, source: Source, around: Surroundings) -> None:
        self._agent = ConsulAgent(source, around.rng)
        self._prefix = source.path.rstrip("/") + "/"
        self._endpoint = around.endpoint
        self._session = ""
        # Consul 1.21.5 refuses keys with colons or brackets. Readers take the address from the value.
        self._key = self._prefix + re.sub(r"[^A-Za-z0-9.-]", "_", self._endpoint.partition("://")[2])
        self._registration = SelfRegistration(self._register, _KEEP_S)

    async def look(self) -> Found:
        """Register this node if needed, wait until the keys have changed, and return their addresses.

        The first call does not wait, and neither does a call whose registration fails.
        """
        path, query = f"/v1/kv/{self._prefix}", {"recurse": ""}
        if self._endpoint and (fault := await self._registration.start()):
            return dataclasses.replace(self._understand(await self._agent.ask(path, query=query)), fault=fault)
        return await self._agent.follow(path, query, self._understand)

    async def close(self) -> None:
        """Stop renewing, destroy the session and with it the key, and close the connection."""
        await self._registration.stop()
        if self._session:
            session, self._session = self._session, ""
            with contextlib.suppress(LookFailed):  # the session expires anyway
                await self._put(f"/v1/session/destroy/{session}")
        await self._agent.close()

    # -- discovery

    def _understand(self, answer: HttpResponse) -> Found:
        nodes: dict[str, str] = {}
        notes: list[str] = []
        for pair in self._pairs(answer):
            try:
                written = base64.b64decode(pair.value or "").decode(errors="replace")
                nodes[parse_join(written)] = pair.key
            except ValueError as error:
                notes.append(f"{pair.key}: {error}")
        if not (nodes or notes):  # Consul hides the keys that a token may not read
            needs = f'key_prefix "{self._prefix}" {{ policy = "read" }}; name the token with ?token_file=PATH'
            notes.append(f"Consul lists no key under {self._prefix}; with ACLs, the token needs {needs}")
        return Found(nodes, tuple(notes))

    # -- self-registration

    async def _register(self) -> None:
        """Renew or create the session, and write this node's key unless it is already correct."""
        if self._session:
            renewed = await self._put(f"/v1/session/renew/{self._session}")
            if renewed.status == 404:  # it has expired
                self._session = ""
            else:
                self._decoded(renewed, msgspec.Raw)
                own = _Pair(self._key, base64.b64encode(self._endpoint.encode()).decode(), self._session)
                if own in self._pairs(await self._agent.ask(f"/v1/kv/{self._key}")):
                    return
        if not self._session:
            order = {"Name": f"fdn {self._endpoint}", "TTL": f"{_TTL_S}s", "Behavior": "delete", "LockDelay": "0s"}
            answer = await self._put("/v1/session/create", msgspec.json.encode(order))
            self._session = self._decoded(answer, _Session).session
        # The result is false while the session of a killed predecessor holds the key. The next renewal retries.
        self._decoded(await self._put(f"/v1/kv/{self._key}", self._endpoint.encode(), acquire=self._session), bool)

    # -- requests

    def _pairs(self, answer: HttpResponse) -> list[_Pair]:
        return [] if answer.status == 404 else self._decoded(answer, list[_Pair])

    async def _put(self, path: str, body: bytes = b"", **query: str) -> HttpResponse:
        return await self._agent.ask(path, query=query, body=body)

    def _decoded(self, answer: HttpResponse, kind: Any) -> Any:
        if answer.status == 403:
            raise LookFailed(
                f'this token may not keep a key: it needs key_prefix "{self._prefix}" and session_prefix "", '
                'each with { policy = "write" }; name it with ?token_file=PATH'
            )
        if answer.status != 200:
            raise LookFailed(f"{self._agent.base} keeps no key under {self._prefix}: {answer}")
        return decoded(answer.body, kind, f"{self._agent.base} does not answer as Consul does")
