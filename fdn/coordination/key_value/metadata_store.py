"""Metadata records: entries of the key-value store in which fdn's parts keep desired state.

Writers replace a record by compare-and-set, and every node follows it with a watch. The classes here only await the
functions that they are given. So they work on either plane, and in the simulator.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

import msgspec

from fdn.coordination.key_value.paging import pages
from fdn.coordination.key_value.watch_cursor import revision_of, with_cursor
from fdn.errors import Error

__all__ = ("MetadataRecord", "MetadataStore", "SendToStore", "StoredEntry")

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
# The longest wait of one long poll.
_WATCH_S: Final = 20.0
_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 1.0

SendToStore: TypeAlias = Callable[[str, dict[str, Any]], Awaitable[Any]]


class StoredEntry(NamedTuple):
    """An entry and the revision of its last change. A missing entry has no value, and revision 0."""

    key: str
    value: bytes | None = None
    revision: int = 0


class MetadataStore:
    """Reads, replaces and watches entries as bytes. Its methods raise `fdn.Error` without a majority.

    Args:
        send: Sends `fdn.kv.get`, `fdn.kv.txn` and `fdn.kv.watch` with this node's permissions, and returns the reply.
        sleep: Waits for a number of seconds.
        timeout_s: The default time limit of one request.
    """

    def __init__(
        self,
        send: SendToStore,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        timeout_s: float = _TIMEOUT_S,
    ) -> None:
        self._send = send
        self._sleep = sleep
        self._timeout_s = timeout_s

    async def read(self, key: str, timeout_s: float | None = None, consistency: str = "linearizable") -> StoredEntry:
        """Return one entry."""
        reply = await self._request("fdn.kv.get", timeout_s, key=key, consistency=consistency)
        # `rows` holds the entry, or nothing for a missing key.
        return _entry(key, *reply["rows"])

    async def read_each(self, keys: Sequence[str], timeout_s: float | None = None) -> list[StoredEntry]:
        """Return the entries of `keys`, in the same order."""
        if len(keys) <= 2:  # a transaction would append to the Raft log
            return [await self.read(key, timeout_s) for key in keys]
        reply = await self._request("fdn.kv.txn", timeout_s, then=[{"op": "get", "key": key} for key in keys])
        return [_entry(key, *entries) for key, entries in zip(keys, reply["rows"], strict=True)]

    async def read_prefix(self, prefix: str) -> tuple[list[StoredEntry], int]:
        """Return all entries under `prefix` in key order, and the revision of the first page."""
        found = [page async for page in pages(lambda fields: self._request("fdn.kv.get", None, **fields), prefix)]
        return [_entry(entry["key"], entry) for page in found for entry in page["rows"]], found[0]["revision"]

    async def replace(
        self,
        unchanged: Collection[StoredEntry],
        values: Mapping[str, bytes | None],
        timeout_s: float | None = None,
        *,
        ephemeral: Collection[str] = (),
    ) -> int:
        """Write `values` atomically, unless an entry of `unchanged` has another revision. None deletes an entry.

        Returns:
            The new revision, or 0 if another writer came first.
        """
        when = [{"key": entry.key, "modified": entry.revision} for entry in unchanged]
        then = [
            {"op": "delete", "key": key}
            if value is None
            else {"op": "put", "key": key, "value": value, "ephemeral": key in ephemeral}
            for key, value in values.items()
        ]
        reply = await self._request("fdn.kv.txn", timeout_s, when=when, then=then)
        return int(reply["revision"]) if reply["succeeded"] else 0

    async def watch(
        self, key: str, after: int, on_change: Callable[[StoredEntry], Awaitable[None] | None], *, prefix: bool = False
    ) -> None:
        """Call `on_change` with each change after revision `after`.

        Return if the store has compacted a needed change.
        """
        since = after + 1
        while True:
            fields = {"key": key, "prefix": prefix, "since": revision_of(since), "wait_s": _WATCH_S}
            reply = with_cursor(since, await self._request("fdn.kv.watch", _WATCH_S + self._timeout_s, **fields))
            if reply["compacted"]:
                return
            since = reply["next"]
            for change in reply["changes"]:
                # `now` is the entry after the change, or None for a deletion. `on_change` returns an awaitable or None.
                if pending := on_change(_entry(change["key"], change["now"])):
                    await pending

    async def follow(self, key: str, on_change: Callable[[StoredEntry], Awaitable[None] | None]) -> None:
        """Call `on_change` with the current entry and each later one, across outages and compaction. Never return."""
        while True:
            try:
                reply = await self._request("fdn.kv.get", None, key=key)
                if pending := on_change(_entry(key, *reply["rows"])):
                    await pending
                await self.watch(key, reply["revision"], on_change)
            except Error as error:
                _log.debug("%s cannot be followed: %s", key, error)
                await self._sleep(_RETRY_S)

    async def _request(self, request: str, timeout_s: float | None, **fields: Any) -> Any:
        return await self._send(request, {**fields, "timeout_s": self._timeout_s if timeout_s is None else timeout_s})


class MetadataRecord(Generic[_T]):
    """One typed JSON record. A missing or unreadable record has the value None, which never means an empty state."""

    def __init__(self, store: MetadataStore, key: str, kind: type[_T]) -> None:
        self._store = store
        self._key = key
        self._kind = kind

    async def read(self, timeout_s: float, consistency: str = "linearizable") -> tuple[_T | None, int]:
        """Return the value, and the revision that `replace` needs."""
        entry = await self._store.read(self._key, timeout_s, consistency)
        return self._decode(entry), entry.revision

    async def replace(self, value: _T, revision: int, beside: Mapping[str, Any], timeout_s: float) -> bool:
        """Write this record and those in `beside` atomically, unless this one has changed. None deletes a record."""
        values = {self._key: value, **beside}
        encoded = {key: None if each is None else msgspec.json.encode(each) for key, each in values.items()}
        return bool(await self._store.replace([StoredEntry(self._key, revision=revision)], encoded, timeout_s))

    async def follow(self, on_change: Callable[[_T | None], None]) -> None:
        """Call `on_change` with the current value and each later one. Never return."""
        await self._store.follow(self._key, lambda entry: on_change(self._decode(entry)))

    def _decode(self, entry: StoredEntry) -> _T | None:
        try:
            return None if entry.value is None else msgspec.json.decode(entry.value, type=self._kind)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            _log.error("the row %s is ignored, because it cannot be read: %s", self._key, error)
            return None


def _entry(key: str, found: Mapping[str, Any] | None = None) -> StoredEntry:
    return StoredEntry(key) if found is None else StoredEntry(key, bytes(found["value"]), found["modified"])
