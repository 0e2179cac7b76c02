"""The `fdn.backup.*` requests, and the values that describe a backup."""

from typing import Any, Final

import msgspec

from fdn.parts import Permission
from fdn.port import Request, request

__all__ = (
    "AbortRestore",
    "AskBackupMember",
    "BackupItem",
    "BackupManifest",
    "BackupStatus",
    "BeginBackup",
    "BeginRestore",
    "EndBackup",
    "FinishRestore",
    "LastBackup",
    "ReadBackup",
    "ReadBackupStatus",
    "ScheduleInfo",
    "UnfinishedRestore",
    "WriteRestore",
)

_CREATE: Final = Permission("admin", "backup.create")
_RESTORE: Final = Permission("admin", "backup.restore")


class BackupItem(msgspec.Struct):
    """One thing that a restore can select by name.

    Attributes:
        count: The number of keys, events, tasks or other entries. Entries that changed during the backup may be missed.
        size: The bytes of the item's records, before compression.
    """

    name: str
    part: str
    count: int = 0
    size: int = 0


class BackupManifest(msgspec.Struct):
    """The description that ends a backup.

    Attributes:
        at: The time of the cut, in seconds since 1970.
        revision: The revision of consensus at the cut.
        version: The version of fdn that made the backup.
        paused_s: For how long the cut has paused the commits of streams, tasks and actors.
        notes: What the backup lacks.
    """

    id: str
    cluster: str = ""
    cluster_id: str = ""
    at: float = 0.0
    revision: int = 0
    version: str = ""
    paused_s: float = 0.0
    items: list[BackupItem] = []
    notes: list[str] = []


class LastBackup(msgspec.Struct, frozen=True):
    """The row `fdn.backup/last`. Times are seconds since 1970.

    Attributes:
        at: The cut of the last complete backup; 0 if there is none.
        node: The name of the node that made the last complete backup.
        due: The scheduled time that the last attempt was for; at first, when a node began to watch the backups.
        tried_at: The last sign of life of the last scheduled attempt.
        tried_by: The name of the node that made the last scheduled attempt.
        error: Why the last scheduled attempt has failed.
        is_running: Whether the last scheduled attempt has not ended.
        holds: The entries of the last complete backup, by kind of item, such as `kv` or `tasks`; None if unknown.
        was_empty: Whether the last scheduled attempt has found no data, and has written no file.
        is_due: Whether a restore has ended since the last scheduled attempt began.
    """

    at: float = 0.0
    node: str = ""
    file: str = ""
    size: int = 0
    due: float = 0.0
    tried_at: float = 0.0
    tried_by: str = ""
    error: str = ""
    is_running: bool = False
    holds: dict[str, int] | None = None
    was_empty: bool = False
    is_due: bool = False


class UnfinishedRestore(msgspec.Struct, frozen=True):
    """The row `fdn.backup/restore`, which exists from the first change of a restore until its end.

    Attributes:
        backup: The id of the backup.
        at: The last progress, in seconds since 1970.
        error: Why the restore has stopped, if that is known.
    """

    id: str
    backup: str
    file: str
    only: list[str]
    at: float
    error: str = ""


class ScheduleInfo(msgspec.Struct, frozen=True):
    """One node's settings for scheduled backups.

    Attributes:
        when: The interval or the cron expression, for people.
        next_at: When the next backup is due, in seconds since 1970.
    """

    node: str
    dir: str
    when: str
    next_at: float
    is_encrypted: bool


class BackupStatus(msgspec.Struct):
    """The cluster's last backup, unfinished restore, and schedule. `schedules` is None from a node of 0.2.0."""

    last: LastBackup
    restore: UnfinishedRestore | None = None
    schedules: list[ScheduleInfo] | None = None


@request("fdn.backup.begin", _CREATE, "never", audited=True)
class BeginBackup(Request[str]):
    """Begins a backup on this node. The answer is its id."""


@request("fdn.backup.read", _CREATE, "never")
class ReadBackup(Request[tuple[bytes, str]]):
    """Asks for the bytes from `offset`, and the name of their item. Empty bytes end the backup."""

    id: str
    offset: int


@request("fdn.backup.end", _CREATE, "never")
class EndBackup(Request[None]):
    """Ends a backup. With `file`, the cluster notes it as its last complete backup."""

    id: str
    file: str = ""
    size: int = 0


@request("fdn.backup.status", Permission("admin", "backup.status"), "read")
class ReadBackupStatus(Request[BackupStatus]):
    """Asks for the last backup and the unfinished restore."""


@request("fdn.backup.restore", _RESTORE, "never", audited=True)
class BeginRestore(Request[str]):
    """Checks that a backup fits, and unless `dry_run` is set, removes what it replaces. The answer is the run's id."""

    manifest: BackupManifest
    file: str = ""
    only: list[str] = []
    replace: bool = False
    dry_run: bool = False


@request("fdn.backup.write", _RESTORE, "never")
class WriteRestore(Request[None]):
    """Carries the next bytes of a backup's records."""

    id: str
    offset: int
    data: bytes


@request("fdn.backup.finish", _RESTORE, "never", audited=True)
class FinishRestore(Request[list[str]]):
    """Puts the restored data into service. The answer holds notes for the operator."""

    id: str


@request("fdn.backup.abort", _RESTORE, "never")
class AbortRestore(Request[None]):
    """Notes that a restore has stopped."""

    id: str
    error: str


@request("fdn.backup.member", Permission("admin", "backup.member"), "never")
class AskBackupMember(Request[Any]):
    """One member's request to a part's hooks on another member. Without `part`, the backup part answers."""

    id: str
    part: str = ""
    verb: str = ""
    payload: Any = None
