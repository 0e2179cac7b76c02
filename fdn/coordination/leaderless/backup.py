"""Backup and restore of leaderless data: the items `eventual` and `quorum/NAME`.

Replicas merge by version, so a backup may hold a value twice, and a restore never replaces a newer value.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

import msgspec

from fdn.consensus.registers.register_store import Register
from fdn.coordination.leaderless.part import LeaderlessPart
from fdn.errors import Conflict, Error
from fdn.runtime.membership.disks import has_disk, no_disk_error
from fdn.runtime.parts.backup_hooks import BackupRecord, BackupRun, PartBackup, paged

__all__ = ("LeaderlessBackup",)

_EVENTUAL: Final = "eventual"
_LIVE_STATUSES: Final = ("alive", "suspect")
_STORES_MAX: Final = 64
_encode = msgspec.msgpack.Encoder().encode
_decode_register = msgspec.msgpack.Decoder(Register).decode


class LeaderlessBackup(PartBackup):
    """Reads the replica of every member, and restores the data on every member, whatever `replicas` names."""

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        self._records: Iterator[BackupRecord] | None = None

    async def copy(self) -> AsyncIterator[BackupRecord]:
        roots: list[bytes] = []
        notes: list[str] = []
        for member in self.kernel.view().members.values():
            if member.status == "left" or member.is_stateless:
                continue
            try:
                if member.status not in _LIVE_STATUSES:
                    raise Error("it is not running")
                root = await self.send_request(member.node, "begin", roots)
                while root is not None and (record := await self.send_request(member.node, "page")):
                    yield msgspec.convert(record, BackupRecord)
            except Error as error:
                notes.append(f"leaderless data that only {member.name} holds is missing: {error.message}")
            else:
                # Remember each distinct CRDT root hash, so that a member with equal content skips its entries.
                roots += [root] * (root is not None and root not in roots)
        if roots:  # otherwise no running member has used leaderless data
            self.run.notes += notes

    async def restore(self, record: BackupRecord) -> None:
        nodes = [it.node for it in self.kernel.view().members.values() if it.status == "alive" and has_disk(it)]
        if not nodes:
            raise no_disk_error("eventual data or quorum registers")
        for start in range(0, len(nodes), _STORES_MAX):
            await asyncio.gather(
                *(self.send_request(node, "store", record) for node in nodes[start : start + _STORES_MAX])
            )

    async def handle_request(self, verb: str, payload: Any) -> Any:
        if verb == "begin":
            part = self.kernel.started(self.part)
            return None if part is None else await self.kernel.host.run(self._begin(part, payload))
        if verb == "page":
            if self._records is None:
                raise Conflict("it has restarted during the backup")
            return next(self._records, None)
        if verb != "store":
            return await super().handle_request(verb, payload)
        record = msgspec.convert(payload, BackupRecord)
        return await self.kernel.host.run(self._store(await self.kernel.load(LeaderlessPart), record))

    async def _begin(self, part: LeaderlessPart, known_roots: list[bytes]) -> bytes:
        """Prepare this member's records, and return its CRDT root hash. A known root skips the CRDT entries."""
        root = part.eventual.root()
        bodies = () if root in known_roots else part.eventual.batches()
        registers = sorted(part.registers.export(""), key=lambda it: it["key"])
        self._records = itertools.chain(
            (BackupRecord(self.part, _EVENTUAL, "", page, len(page)) for page in paged(("", it) for it in bodies)),
            (
                BackupRecord(self.part, f"quorum/{name}", "", page, len(page))
                for name, some in itertools.groupby(registers, lambda it: it["key"].partition("/")[0])
                for page in paged((it["key"], _encode(Register(it["stamp"], it["value"]))) for it in some)
            ),
        )
        return root

    async def _store(self, part: LeaderlessPart, record: BackupRecord) -> None:
        if record.name == _EVENTUAL:
            for _, body in record.rows:
                await part.eventual.store("a backup", body or b"")
            return
        registers = ((key, _decode_register(value or b"")) for key, value in record.rows)
        await asyncio.gather(
            *(part.registers.store({"key": key, "stamp": it.stamp, "value": it.value}) for key, it in registers)
        )
