"""The item `config` of a backup: the live configuration, with its releases and secrets.

The *head* is the metadata record of the desired state. Its `last` is the highest release number; 0 without a release.
"""

from collections.abc import Collection
from typing import Final

import msgspec

from fdn.coordination.backup import MetadataBackup, store_of
from fdn.keys.sealed_secrets import ENCRYPTED
from fdn.runtime.parts.backup_hooks import BackupRecord
from fdn.services.config.model import ConfigHead
from fdn.services.config.part import ConfigPart

__all__ = ("ConfigBackup",)

_MISSING_KEY_NOTE: Final = (
    "the configuration has secrets whose storage key no member has; "
    "issue the nodes' keys from a folder with the original `storage-keys`, or set the secrets again"
)


class ConfigBackup(MetadataBackup):
    """Backs up and restores the metadata records of the configuration.

    `commit` writes the head after all releases. It raises the head's version above every version that a node may hold,
    because nodes ignore a head with a lower version.
    """

    _head = b""

    def is_data(self, record: BackupRecord) -> bool:
        head = dict(record.rows).get(f"{self.prefix}head")
        return bool(head and msgspec.json.decode(head, type=ConfigHead).last)

    async def conflicts(self, names: Collection[str]) -> list[str]:
        return [self.part] * bool((await self._read_head()).last)

    async def restore(self, record: BackupRecord) -> None:
        key = f"{self.prefix}head"
        self._head = dict(record.rows).get(key) or self._head
        await self._put(entry for entry in record.rows if entry[0].startswith(self.prefix) and entry[0] != key)
        encrypted = b"".join(value for _, value in record.rows if value and ENCRYPTED.encode() in value)
        if encrypted and _MISSING_KEY_NOTE not in self.run.notes:
            part = await self.kernel.load(ConfigPart)
            if await self.kernel.host.run(part.lacks_key(encrypted)):
                self.run.notes.append(_MISSING_KEY_NOTE)

    async def commit(self) -> None:
        if self._head:
            head, present = msgspec.json.decode(self._head, type=ConfigHead), await self._read_head()
            # A node's `config.json` may hold a version that the original cluster wrote after the backup.
            version, last = max(head.version, present.version, self.run.floor) + 1, max(head.last, present.last)
            head = msgspec.structs.replace(head, version=version, last=last, trial=None)
            await self._put([(f"{self.prefix}head", msgspec.json.encode(head))])
            await self.kernel.load(self.part)  # the part's gossiped record makes the other members load it too

    async def _read_head(self) -> ConfigHead:
        """Return the head that the store holds, or an empty head."""
        entry = await store_of(self.run).read(f"{self.prefix}head")
        return msgspec.json.decode(entry.value or b"{}", type=ConfigHead)
