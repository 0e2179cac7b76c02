"""Backup hooks for the item `supervision`: all trees, with their children and deaths."""

import msgspec

from fdn.services.partitions.backup import TenantBackup

__all__ = ("SupervisionBackup",)


class SupervisionBackup(TenantBackup):
    """Restores the trees' rows. The last run number is a fencing token, so a restore moves it past all earlier ones."""

    def is_counted(self, key: str) -> bool:
        return key.startswith("t/")

    def restored(self, key: str, value: bytes) -> bytes:
        if key != "run":
            return value
        return msgspec.msgpack.encode(max(self.run.floor, msgspec.msgpack.decode(value, type=int)))
