"""The persistence of one stream's durable groups and dead letters, as values in the stream's replicated state."""

import asyncio
import collections
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.services.streams.consumers.durable_group import DurableGroup, GroupPosition

if TYPE_CHECKING:
    from fdn.services.streams.stream_leader import StreamLeader

__all__ = ("GroupStore",)

_REMOVED_KEY: Final = "fdn.removed_groups"
_REMOVED_MAX: Final = 64
_encode: Final = msgspec.msgpack.encode


class GroupStore:
    """Reads and writes the keys `group/NAME/0`, `unacked/NAME/SHARD` and `dead/NAME/SEQUENCE`.

    Attributes:
        dead_bytes_left: The room for further dead letters, which all groups share.
        removed: The names of the latest removed groups.
    """

    def __init__(self, leader: "StreamLeader", dead_bytes_max: int) -> None:
        self._leader = leader
        self.dead_bytes_left = dead_bytes_max
        self._tables: dict[tuple[str, str], dict[int, bytes]] = collections.defaultdict(dict)
        # changes that are not written yet; a refused write leaves them to the next one
        self._unwritten: dict[str, bytes | None] = {}
        for key, value in leader.state.items():
            match key.split("/"):
                case ["group" | "unacked" | "dead" as kind, group, number]:
                    self._put(kind, group, int(number), value)
        self._unwritten.clear()
        removed = leader.state.get(_REMOVED_KEY)
        self.removed = msgspec.msgpack.decode(removed, type=list[str]) if removed else []

    def restore(self, now: float, wall: float) -> dict[str, DurableGroup]:
        """Return the stored groups by name."""
        return {
            name: DurableGroup(
                msgspec.msgpack.decode(table[0], type=GroupPosition), self._tables["unacked", name].values(), now, wall
            )
            for (kind, name), table in list(self._tables.items())
            if kind == "group"
        }

    def save(self, name: str, group: DurableGroup, now: float, wall: float) -> "asyncio.Future[None]":
        """Write a group's changes and dead letters atomically.

        The future completes when a majority has them on disk.
        """
        self._put("group", name, 0, _encode(group.position))
        for number, shard in group.changed_shards(now, wall).items():
            self._put("unacked", name, number, shard)
        return self._write()

    def delete(self, name: str) -> "asyncio.Future[None]":
        """Remove a group with its dead letters."""
        for kind in ("group", "unacked", "dead"):
            for number in list(self._tables[kind, name]):
                self._put(kind, name, number, None)
            del self._tables[kind, name]
        self.removed = [*(it for it in self.removed if it != name), name][-_REMOVED_MAX:]
        self._unwritten[_REMOVED_KEY] = _encode(self.removed)
        return self._write()

    def letters(self, name: str) -> Mapping[int, bytes]:
        """Return a group's encoded dead letters by sequence number, including those that are being retried."""
        return self._tables["dead", name]

    def put_letter(self, name: str, sequence: int, encoded: bytes | None) -> None:
        """Add or replace a dead letter with the next `save`. None removes it."""
        self._put("dead", name, sequence, encoded)

    def _put(self, kind: str, name: str, number: int, value: bytes | None) -> None:
        former = self._tables[kind, name].pop(number, b"")
        if value is not None:
            self._tables[kind, name][number] = value
        if kind == "dead":
            self.dead_bytes_left += len(former) - len(value or b"")
        self._unwritten[f"{kind}/{name}/{number}"] = value

    def _write(self) -> "asyncio.Future[None]":
        written = self._leader.write(self._unwritten)
        self._unwritten = {}
        return written
