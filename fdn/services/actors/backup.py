"""Backup hooks for actors. Each item `actors/CLASS` holds the states, alarms and kept replies of one class."""

from collections.abc import Collection
from typing import Any

import msgspec

from fdn.services.actors.messages import ActorRecord
from fdn.services.partitions.backup import TenantBackup

__all__ = ("ActorsBackup",)


class ActorsBackup(TenantBackup):
    """Maps the actors' rows to backup items. `fdn.services.actors.actor_store` lists the keys of the rows."""

    def name_of(self, key: str) -> str:
        return f"actors/{key.split('/', 3)[2 if key.startswith('d/') else 1]}"

    def is_counted(self, key: str) -> bool:
        return key.startswith("a/")

    def restored(self, key: str, value: bytes) -> bytes:
        if not key.startswith("a/"):
            return value
        record = msgspec.msgpack.decode(value, type=ActorRecord)
        record.holder, record.is_pinned = "", False  # fences off a holder that is still running
        return msgspec.msgpack.encode(record)

    async def on_restored(self, names: Collection[str]) -> None:
        await self.ask_all("leave", list(names))

    async def handle_request(self, verb: str, payload: Any) -> None:
        """Release this node's activations of the restored classes, because their state is stale."""
        for name, host in part.hosts.items() if (part := self.kernel.started(self.part)) else ():
            for activation in host.active.values() if f"actors/{name}" in payload else ():
                activation.leave()
