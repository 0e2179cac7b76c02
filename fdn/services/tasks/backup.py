"""The items `tasks/NAME` of a backup: one name's tasks or workflows, with their histories and files."""

import msgspec

from fdn.services.partitions.backup import TenantBackup
from fdn.services.tasks.messages import ToTaskLeader
from fdn.services.tasks.records import SEPARATOR

__all__ = ("TasksBackup",)

_decode = msgspec.msgpack.Decoder(ToTaskLeader).decode


class TasksBackup(TenantBackup):
    """A record's key ends with the task's name, and every other key begins with it."""

    def name_of(self, key: str) -> str:
        kind, _, rest = key.partition("/")
        return f"tasks/{rest.rpartition(SEPARATOR)[2] if kind == 'r' else rest.partition(SEPARATOR)[0]}"

    def name_of_request(self, request: bytes) -> str:
        return f"tasks/{_decode(request).name}"

    def is_counted(self, key: str) -> bool:
        return key.startswith("r/")
