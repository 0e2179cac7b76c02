"""The item `supervision` of a backup: all trees, with their children and deaths."""

import msgspec

from fdn.services.partitions.backup import TenantBackup

__all__ = ("SupervisionBackup",)


class SupervisionBackup(TenantBackup):
    """The number of the last run is a fencing token, so it skips ahead."""

    def is_counted(self, key: str) -> bool:
        return key.startswith("t/")

    def restored(self, key: str, value: bytes) -> bytes:
        if key != "run":
            return value
        return msgspec.msgpack.encode(max(self.run.floor, msgspec.msgpack.decode(value, type=int)))
