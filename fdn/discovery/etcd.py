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

from fdn.discovery.http_client import DiscoveryHttpClient, decoded
from fdn.discovery.self_registration import SelfRegistration
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.values.addresses import parse_join
from fdn.values.discovery_sources import Source

__all__ = ("Etcd",)

_TTL_S: Final = 15
_RENEW_INTERVAL_S: Final = _TTL_S / 3
_WATCH_S: Final = 60.0  # limits each watch, because a vanished server looks like an unchanged prefix


class _Pair(msgspec.Struct, frozen=True):
    """A key-value pair in etcd's JSON API. Keys and values are in base64, and 64-bit integers are strings."""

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


class _WatchResult(msgspec.Struct, frozen=True):
    events: list[msgspec.Raw] = []
    canceled: bool = False


class _Watched(msgspec.Struct, frozen=True):
    result: _WatchResult = _WatchResult()
    error: Any = None


class Etcd:
    """The discovery strategy that registers this node under a key prefix in etcd, and watches the keys there."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        ca = source.options.get("ca", "")
        host = f"[{source.host}]" if ":" in source.host else source.host
        self._http = DiscoveryHttpClient(f"{'https' if ca else 'http'}://{host}:{source.port}", ca)
        self._prefix = source.path.rstrip("/") + "/"
        # Empty in a process that only looks up nodes.
        self._endpoint = context.endpoint
        self._lease = ""
        self._registration = SelfRegistration(self._register, _RENEW_INTERVAL_S)
        # etcd's revision at the last read; a watch starts after it.
        self._revision = 0
        # None makes the next lookup read without waiting, and return even an unchanged result.
        self._last_result: LookupResult | None = None

    async def lookup(self) -> LookupResult:
        """Register this node if needed, wait until the keys have changed, and return their addresses.

        The first call does not wait, and neither does a call whose registration fails.
        """
        try:
            # `start` returns the reason of a failed registration, or an empty text.
            if self._endpoint and (fault := await self._registration.start()):
                return dataclasses.replace(await self._read(), fault=fault)
            while True:
                if self._last_result is not None:
                    await self._wait_for_change()
                found = await self._read()
                if found != self._last_result:
                    self._last_result = found
                    return found
        except LookFailed:
            self._last_result = None
            raise

    async def close(self) -> None:
        """Stop renewing, revoke the lease and with it the key, and close the connection."""
        await self._registration.stop()
        if self._lease:
            lease, self._lease = self._lease, ""
            with contextlib.suppress(LookFailed):  # the lease expires anyway
                await self._post("/v3/lease/revoke", {"ID": lease}, msgspec.Raw)
        await self._http.close()

    # -- discovery

    async def _read(self) -> LookupResult:
        read = await self._post("/v3/kv/range", self._range(), _Range)
        self._revision = int(read.header.revision)
        nodes: dict[str, str] = {}
        notes: list[str] = []
        for pair in read.kvs:
            key, value = _from_base64(pair.key), _from_base64(pair.value)
            try:
                nodes[parse_join(value)] = key
            except ValueError as error:
                notes.append(f'{key} = "{value}": {error}')
        return LookupResult(nodes, tuple(notes))

    async def _wait_for_change(self) -> None:
        """Wait until the prefix has changed since it was last read, or the watch has ended."""
        request = {"create_request": self._range() | {"start_revision": str(self._revision + 1)}}
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(_WATCH_S),
                self._http.stream("/v3/watch", body=msgspec.json.encode(request), silence_s=2 * _WATCH_S) as (
                    response,
                    lines,
                ),
            ):
                if response.status != 200:
                    raise LookFailed(f"{self._http.base} does not watch {self._prefix}: {response}")
                async for line in lines:
                    watched = _decoded(line, _Watched)
                    if watched.error is not None or watched.result.events or watched.result.canceled:
                        return

    # -- self-registration

    async def _register(self) -> None:
        """Renew or grant the lease, and write this node's key unless it is already correct."""
        kept = await self._post("/v3/lease/keepalive", {"ID": self._lease}, _KeptAlive) if self._lease else _KeptAlive()
        if int(kept.result.ttl) <= 0:  # no lease yet, or it has expired
            self._lease = (await self._post("/v3/lease/grant", {"TTL": str(_TTL_S)}, _Lease)).id
        own = _Pair(_to_base64(self._prefix + self._endpoint), _to_base64(self._endpoint), self._lease)
        # Read first: every write adds a revision and wakes all watchers.
        if own not in (await self._post("/v3/kv/range", {"key": own.key}, _Range)).kvs:
            await self._post("/v3/kv/put", msgspec.structs.asdict(own), msgspec.Raw)

    # -- requests

    def _range(self) -> dict[str, str]:
        # The range ends at the first key after the prefix: its final slash becomes the next character.
        end = self._prefix[:-1] + chr(ord("/") + 1)
        return {"key": _to_base64(self._prefix), "range_end": _to_base64(end)}

    async def _post(self, path: str, request: Mapping[str, str], kind: Any) -> Any:
        response = await self._http.request(path, body=msgspec.json.encode(request))
        if response.status != 200:
            raise LookFailed(f"{self._http.base}{path}: {response}")
        return _decoded(response.body, kind)


def _decoded(content: bytes, kind: Any) -> Any:
    return decoded(content, kind, "the answer is not a valid etcd response")


def _to_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _from_base64(coded: str) -> str:
    try:
        return base64.b64decode(coded).decode(errors="replace")
    except ValueError as error:
        raise LookFailed(f"the answer is not a valid etcd response: {error}") from error
