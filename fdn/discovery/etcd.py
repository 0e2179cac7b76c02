"""The source `etcd://HOST:PORT/PREFIX`: nodes register themselves in etcd 3, under one prefix.

Each node keeps its address there on a lease. The key of a killed node vanishes after some seconds, and a node that
stops removes its key at once. A process that only looks up nodes writes nothing. Whenever a watch reports a change, the
whole prefix is read again.
"""

import asyncio
import base64
import contextlib
import dataclasses
from collections.abc import Mapping
from typing import Any, ClassVar, Final

import msgspec

from fdn.discovery.self_registration import SelfRegistration
from fdn.discovery.strategy import Found, LookFailed, Surroundings
from fdn.discovery.web import Web, decoded
from fdn.values.addresses import parse_join
from fdn.values.sources import Source

__all__ = ("Etcd",)

_TTL_S: Final = 15
_KEEP_S: Final = _TTL_S / 3
_WATCH_S: Final = 60.0  # limits each watch, because a vanished server looks like an unchanged prefix


class _Pair(msgspec.Struct, frozen=True):
    key: str = ""
    value: str = ""
    lease: str = ""


class _Header(msgspec.Struct, frozen=True):
    revision: str = "0"


class _Range(msgspec.Struct, frozen=True):
    header: _Header = _Header()
    kvs: list[_Pair] = []


class _Lease(msgspec.Struct, frozen=True):
    id: str = msgspec.field(default="", name="ID")
    ttl: str = msgspec.field(default="0", name="TTL")


class _KeptAlive(msgspec.Struct, frozen=True):
    result: _Lease = _Lease()


class _News(msgspec.Struct, frozen=True):
    events: list[msgspec.Raw] = []
    canceled: bool = False


class _Watched(msgspec.Struct, frozen=True):
    result: _News = _News()
    error: Any = None


class Etcd:
    """The discovery strategy that registers this node under a key prefix in etcd, and watches the keys there."""

    waits: ClassVar[bool] = True

    def __init__(self, source: Source, around: Surroundings) -> None:
        ca = source.options.get("ca", "")
        host = f"[{source.host}]" if ":" in source.host else source.host
        self._web = Web(f"{'https' if ca else 'http'}://{host}:{source.port}", ca)
        self._prefix = source.path.rstrip("/") + "/"
        self._endpoint = around.endpoint
        self._lease = ""
        self._registration = SelfRegistration(self._register, _KEEP_S)
        self._revision = 0
        self._told: Found | None = None

    async def look(self) -> Found:
        """Register this node if needed, wait until the keys have changed, and return their addresses.

        The first call does not wait, and neither does a call whose registration fails.
        """
        try:
            if self._endpoint and (fault := await self._registration.start()):
                return dataclasses.replace(await self._read(), fault=fault)
            while True:
                if self._told is not None:
                    await self._change()
                found = await self._read()
                if found != self._told:
                    self._told = found
                    return found
        except LookFailed:
            self._told = None
            raise

    async def close(self) -> None:
        """Stop renewing, revoke the lease and with it the key, and close the connection."""
        await self._registration.stop()
        if self._lease:
            lease, self._lease = self._lease, ""
            with contextlib.suppress(LookFailed):  # the lease expires anyway
                await self._ask("/v3/lease/revoke", {"ID": lease}, msgspec.Raw)
        await self._web.close()

    # -- discovery

    async def _read(self) -> Found:
        read = await self._ask("/v3/kv/range", self._range(), _Range)
        self._revision = int(read.header.revision)
        nodes: dict[str, str] = {}
        notes: list[str] = []
        for pair in read.kvs:
            key, value = _text(pair.key), _text(pair.value)
            try:
                nodes[parse_join(value)] = key
            except ValueError as error:
                notes.append(f'{key} = "{value}": {error}')
        return Found(nodes, tuple(notes))

    async def _change(self) -> None:
        """Wait until the prefix has changed since it was last read, or the watch has ended."""
        order = {"create_request": self._range() | {"start_revision": str(self._revision + 1)}}
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(_WATCH_S),
                self._web.stream("/v3/watch", body=msgspec.json.encode(order), silence_s=2 * _WATCH_S) as (
                    answer,
                    lines,
                ),
            ):
                if answer.status != 200:
                    raise LookFailed(f"{self._web.base} does not watch {self._prefix}: {answer}")
                async for line in lines:
                    said = _decoded(line, _Watched)
                    if said.error is not None or said.result.events or said.result.canceled:
                        return

    # -- self-registration

    async def _register(self) -> None:
        """Renew or grant the lease, and write this node's key unless it is already correct."""
        kept = await self._ask("/v3/lease/keepalive", {"ID": self._lease}, _KeptAlive) if self._lease else _KeptAlive()
        if int(kept.result.ttl) <= 0:  # no lease yet, or it has expired
            self._lease = (await self._ask("/v3/lease/grant", {"TTL": str(_TTL_S)}, _Lease)).id
        own = _Pair(_coded(self._prefix + self._endpoint), _coded(self._endpoint), self._lease)
        # Read first: every write adds a revision and wakes all watchers.
        if own not in (await self._ask("/v3/kv/range", {"key": own.key}, _Range)).kvs:
            await self._ask("/v3/kv/put", msgspec.structs.asdict(own), msgspec.Raw)

    # -- requests

    def _range(self) -> dict[str, str]:
        end = self._prefix[:-1] + chr(ord("/") + 1)
        return {"key": _coded(self._prefix), "range_end": _coded(end)}

    async def _ask(self, path: str, order: Mapping[str, str], kind: Any) -> Any:
        answer = await self._web.ask(path, body=msgspec.json.encode(order))
        if answer.status != 200:
            raise LookFailed(f"{self._web.base}{path}: {answer}")
        return _decoded(answer.body, kind)


def _decoded(content: bytes, kind: Any) -> Any:
    return decoded(content, kind, "the answer is not a valid etcd response")


def _coded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _text(coded: str) -> str:
    try:
        return base64.b64decode(coded).decode(errors="replace")
    except ValueError as error:
        raise LookFailed(f"the answer is not a valid etcd response: {error}") from error
