"""Backup and restore of tasks. The item `tasks/NAME` holds one name's tasks or workflows, histories and files."""

import msgspec

from fdn.services.partitions.backup import TenantBackup
from fdn.services.tasks.messages import ToTaskLeader
from fdn.services.tasks.records import SEPARATOR, StepRow

__all__ = ("TasksBackup",)

_decode = msgspec.msgpack.Decoder(ToTaskLeader).decode
_decode_step = msgspec.msgpack.Decoder(StepRow).decode


class TasksBackup(TenantBackup):
    """Maps the stored rows and outbox requests of tasks to their backup items.

    The key of a task's record (`r/`) ends with the task name. In every other key, the name follows the first slash.
    """

    def name_of(self, key: str) -> str:
        kind, _, rest = key.partition("/")
        return f"tasks/{rest.rpartition(SEPARATOR)[2] if kind == 'r' else rest.partition(SEPARATOR)[0]}"

    def name_of_request(self, request: bytes) -> str:
        return f"tasks/{_decode(request).name}"

    def restored(self, key: str, value: bytes) -> bytes:
        if self.run.only and key.startswith("s/"):
            step = _decode_step(value)
            if step.kind == "child" and step.state == "waiting" and not self.run.wants(child := f"tasks/{step.name}"):
                note = (
                    f"workflows of {self.name_of(key)} wait for children that --only has left out; "
                    f"repeat the restore with --replace, and add --only {child}"
                )
                if note not in self.run.notes:
                    self.run.notes.append(note)
        return value

    def is_counted(self, key: str) -> bool:
        return key.startswith("r/")
