"""The item `config` of a backup: the live configuration, with its releases and secrets."""

from collections.abc import Collection

import msgspec

from fdn.coordination.backup import RowsBackup, rows_of
from fdn.runtime.parts.backup_hooks import BackupRecord
from fdn.services.config.model import ConfigHead

__all__ = ("ConfigBackup",)


class ConfigBackup(RowsBackup):
    """Writes the head last, and with a version that every node takes for the newest."""

    _head = b""

    async def conflicts(self, names: Collection[str]) -> list[str]:
        return [self.part] * bool((await self._present()).last)

    async def restore(self, record: BackupRecord) -> None:
        key = f"{self.prefix}head"
        self._head = dict(record.rows).get(key) or self._head
        await self._put(row for row in record.rows if row[0].startswith(self.prefix) and row[0] != key)

    async def commit(self) -> None:
        if self._head:
            head, present = msgspec.json.decode(self._head, type=ConfigHead), await self._present()
            # A node's `config.json` may hold any later version of the backed-up cluster.
            version, last = max(head.version, present.version, self.run.floor) + 1, max(head.last, present.last)
            head = msgspec.structs.replace(head, version=version, last=last, trial=None)
            await self._put([(f"{self.prefix}head", msgspec.json.encode(head))])
            await self.kernel.load(self.part)  # its record makes the other members follow

    async def _present(self) -> ConfigHead:
        row = await rows_of(self.run).read(f"{self.prefix}head")
        return msgspec.json.decode(row.value or b"{}", type=ConfigHead)
