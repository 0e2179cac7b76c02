"""Desired state: one JSON row of the key-value store, which writers replace conditionally and every node follows."""

import logging
from collections.abc import Callable, Mapping
from typing import Any, Final, Generic, TypeVar

import msgspec

from fdn.errors import Error
from fdn.services.config.port import ConfigPort

__all__ = ("DesiredRow",)

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_WATCH_S: Final = 20.0
_READ_S: Final = 5.0
_RETRY_S: Final = 1.0


class DesiredRow(Generic[_T]):
    """A typed row. A missing or unreadable row has the value None, which never means an empty state."""

    def __init__(self, port: ConfigPort, key: str, kind: type[_T]) -> None:
        self._port = port
        self._key = key
        self._kind = kind

    async def read(self, timeout_s: float, consistency: str = "linearizable") -> tuple[_T | None, int]:
        """Return the value, and the revision that `replace` needs."""
        payload = {"key": self._key, "timeout_s": timeout_s, "consistency": consistency}
        rows = (await self._port.kv("fdn.kv.get", payload))["rows"]
        return (self._decode(rows[0]), rows[0]["modified"]) if rows else (None, 0)

    async def replace(self, value: _T, revision: int, beside: Mapping[str, Any], timeout_s: float) -> bool:
        """Write the row and the rows `beside` it, unless the row has changed. A value of None deletes a row."""
        steps = [
            {"op": "delete", "key": key} if it is None else {"op": "put", "key": key, "value": msgspec.json.encode(it)}
            for key, it in {self._key: value, **beside}.items()
        ]
        unchanged = [{"key": self._key, "modified": revision}]
        answer = await self._port.kv("fdn.kv.txn", {"when": unchanged, "then": steps, "timeout_s": timeout_s})
        return bool(answer["succeeded"])

    async def follow(self, take: Callable[[_T | None], None]) -> None:
        """Pass the current value and each later one to `take`, through lost leaders and compaction. Never returns."""
        port = self._port
        await port.until(port.has_store, None)  # a reader must not be the reason why consensus begins
        while True:
            try:
                answer = await port.kv("fdn.kv.get", {"key": self._key, "timeout_s": _READ_S})
                take(self._decode(answer["rows"][0]) if answer["rows"] else None)
                watch = {"key": self._key, "prefix": False, "wait_s": _WATCH_S, "timeout_s": _WATCH_S + _READ_S}
                since = answer["revision"] + 1
                while not (answer := await port.kv("fdn.kv.watch", watch | {"since": since}))["compacted"]:
                    since = answer["next"]
                    for change in answer["changes"]:
                        take(change["now"] and self._decode(change["now"]))
            except Error as error:
                _log.debug("%s cannot be followed: %s", self._key, error)
                await port.sleep(_RETRY_S)

    def _decode(self, row: Mapping[str, Any]) -> _T | None:
        try:
            return msgspec.json.decode(row["value"], type=self._kind)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            _log.error("the row %s is ignored, because it cannot be read: %s", self._key, error)
            return None
