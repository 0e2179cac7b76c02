"""`consul://HOST:PORT/PREFIX?of=sessions`: nodes that write themselves down among Consul's keys, under one prefix.

Each holds its key by a session that it renews, so that the key vanishes some seconds after a node that was killed (half
a minute at most, Consul says), and at once with one that stops. Whoever only looks writes nothing.
"""

import asyncio
import base64
import contextlib
import logging
from typing import Any, ClassVar, Final

import msgspec

from fdn.addresses import parse_join
from fdn.discovery.consul_agent import ConsulAgent
from fdn.discovery.strategy import Found, LookFailed, Surroundings
from fdn.discovery.web import HttpResponse
from fdn.sources import Source

__all__ = ("ConsulSessions",)

_log = logging.getLogger(__name__)
_TTL_S: Final = 15  # Consul takes 10 s at least
_KEEP_S: Final = _TTL_S / 3


class _Pair(msgspec.Struct, frozen=True, rename="pascal"):
    key: str
    value: str | None = None


class _Session(msgspec.Struct, frozen=True):
    session: str = msgspec.field(name="ID")


class ConsulSessions:
    """See the module."""

    waits: ClassVar[bool] = True

    def __init__(self, source: Source, around: Surroundings) -> None:
        self._agent = ConsulAgent(source, around.rng)
        self._prefix = source.path.rstrip("/") + "/"
        self._endpoint = around.endpoint
        self._session = ""
        self._is_down = False  # written down
        self._keeping: asyncio.Task[None] | None = None

    async def look(self) -> Found:
        """See `fdn.discovery.strategy.Strategy`."""
        if self._endpoint and self._keeping is None:
            await self._write_down()
            self._keeping = asyncio.create_task(self._keep())
        return await self._agent.follow(f"/v1/kv/{self._prefix}", {"recurse": ""}, self._understand)

    async def close(self) -> None:
        """See `fdn.discovery.strategy.Strategy`."""
        if self._keeping is not None:
            self._keeping.cancel()
            await asyncio.gather(self._keeping, return_exceptions=True)
            self._keeping = None
        if self._session:
            session, self._session = self._session, ""
            with contextlib.suppress(LookFailed):  # it ends by itself
                await self._put(f"/v1/session/destroy/{session}")
        await self._agent.close()

    # -- who is there

    def _understand(self, answer: HttpResponse) -> Found:
        nodes: dict[str, str] = {}
        notes: list[str] = []
        for pair in [] if answer.status == 404 else self._decoded(answer, list[_Pair]):
            try:
                written = base64.b64decode(pair.value or "").decode(errors="replace")
                nodes[parse_join(written)] = pair.key
            except ValueError as error:
                notes.append(f"{pair.key}: {error}")
        return Found(nodes, tuple(notes))

    # -- that we are there

    async def _write_down(self) -> None:
        if not self._session:
            order = {"Name": f"fdn {self._endpoint}", "TTL": f"{_TTL_S}s", "Behavior": "delete", "LockDelay": "0s"}
            answer = await self._put("/v1/session/create", msgspec.json.encode(order))
            self._session = self._decoded(answer, _Session).session
        key = self._prefix + self._endpoint.partition("://")[2]
        answer = await self._put(f"/v1/kv/{key}", self._endpoint.encode(), acquire=self._session)
        # If not, a former life of this node still holds it, with the same address.
        self._is_down = self._decoded(answer, bool)

    async def _keep(self) -> None:
        while True:
            await asyncio.sleep(_KEEP_S)
            try:
                renewed = await self._put(f"/v1/session/renew/{self._session}")
                if renewed.status == 404:  # it ran out while Consul could not be reached
                    self._session, self._is_down = "", False
                if not self._is_down:
                    await self._write_down()
            except LookFailed as error:
                _log.debug("the session in Consul is not renewed: %s", error)

    # -- how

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
        try:
            return msgspec.json.decode(answer.body, type=kind)
        except msgspec.MsgspecError as error:
            raise LookFailed(f"{self._agent.base} does not answer as Consul does: {error}") from error
