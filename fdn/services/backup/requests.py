"""The `fdn.backup.*` requests, and the values that describe a backup."""

import math
from typing import Any, Final

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = (
    "AbortRestore",
    "BackupItem",
    "BackupManifest",
    "BackupMemberRequest",
    "BackupStatus",
    "BackupTarget",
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
    """One named group of records that a restore can select, such as `streams/orders`.

    Attributes:
        part: The part whose hooks restore the item.
        count: The number of keys, events, tasks or other entries. Entries that changed during the backup may be missed.
        size: The bytes of the item's records, before compression.
    """

    name: str
    part: str
    count: int = 0
    size: int = 0


class BackupManifest(msgspec.Struct):
    """The description of a backup, which is its last record.

    Attributes:
        at: The time of the cut, the moment whose state the backup shows, in seconds since 1970.
        revision: The revision of consensus at the cut.
        version: The version of fdn that made the backup.
        paused_s: How long the cut paused the commits of streams, tasks and actors.
        notes: Warnings about data that the backup lacks.
        origins: The cluster's `LastBackup.origins`.
        follows_at: The cluster's `LastBackup.latest_at` before this backup; unset if the cluster keeps no such record.
        has_type_notes: True if the cluster was allowed to store type notes; otherwise unset.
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
    origins: dict[str, float] | msgspec.UnsetType = msgspec.UNSET
    follows_at: float | msgspec.UnsetType = msgspec.UNSET
    has_type_notes: bool | msgspec.UnsetType = msgspec.UNSET

    def succeeds(self, former: "BackupManifest") -> bool:
        """Return whether this backup's state has developed from that of `former`, directly or through restores."""
        if former.cluster_id == self.cluster_id:
            # Old disks lack the record of `former`, also once their revision has overtaken it.
            is_recorded = former.follows_at is not msgspec.UNSET
            is_forgotten = is_recorded and self.follows_at is not msgspec.UNSET and self.follows_at < former.at
            return former.revision <= self.revision and not is_forgotten
        return former.at <= (self.origins or {}).get(former.cluster_id, -math.inf)


class BackupTarget(msgspec.Struct, frozen=True):
    """Where a scheduled backup was written.

    Attributes:
        node: The name of the node that wrote the file.
        mount: The mount point of the file's file system.
    """

    node: str
    file: str
    mount: str


class LastBackup(msgspec.Struct, frozen=True):
    """The metadata record `fdn.backup/last`: the last backup, and the state of the schedule.

    Times are seconds since 1970.

    Attributes:
        at: The cut of the last complete backup; 0 if there is none.
        node: The name of the node that made the last complete backup.
        due: The scheduled time of the last attempt. At first, it is the time when a node began to watch the backups.
        tried_at: The last heartbeat of the last scheduled attempt.
        tried_by: The name of the node that made the last scheduled attempt.
        error: Why the last scheduled attempt has failed.
        is_running: Whether the last scheduled attempt has not ended.
        holds: The number of entries in the last complete backup, by kind of item, such as `kv`; None if unknown.
        was_empty: Whether the last scheduled attempt has found no data, and has written no file.
        is_due: Whether a restore has ended since the last scheduled attempt began, which makes a backup due.
        target: Where the last complete scheduled backup was written; None if unknown.
        restored: The backup's id and the patterns of `--only`, of the last finished restore.
        origins: By cluster id, the time of each backup from which whole restores have led to this cluster's state.
        latest_at: The latest cut of any complete backup. Unlike `at`, it never falls.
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
    target: BackupTarget | None = None
    restored: tuple[str, ...] = ()
    origins: dict[str, float] = {}
    latest_at: float = 0.0


class UnfinishedRestore(msgspec.Struct, frozen=True):
    """The metadata record `fdn.backup/restore`, which exists from the first change of a restore until its end.

    Attributes:
        id: The id of the restore's run.
        backup: The id of the backup.
        only: The patterns of `--only`.
        at: The time of the last progress, in seconds since 1970.
        error: Why the restore has stopped, if that is known.
        began: The revision before the first attempt, or before the last one with `--replace`; None if unknown.
        partition_items: The items that the restore has begun to replace in the partitions, such as `tasks/mail`.
    """

    id: str
    backup: str
    file: str
    only: list[str]
    at: float
    error: str = ""
    began: int | None = None
    partition_items: list[str] = []


class ScheduleInfo(msgspec.Struct, frozen=True):
    """One node's settings for scheduled backups.

    Attributes:
        when: The interval or the cron expression, as text for display.
        next_at: When the next backup is due, in seconds since 1970.
    """

    node: str
    dir: str
    when: str
    next_at: float
    is_encrypted: bool


class BackupStatus(msgspec.Struct):
    """The cluster's last backup, unfinished restore, and schedule."""

    last: LastBackup
    restore: UnfinishedRestore | None = None
    schedules: list[ScheduleInfo] = []


# The third argument of `request` is the retry safety: "never" forbids automatic retries, and "read" allows them.
@request("fdn.backup.begin", _CREATE, "never", audited=True)
class BeginBackup(Request[str]):
    """Begins a backup that this node coordinates. The reply is its id."""


@request("fdn.backup.read", _CREATE, "never")
class ReadBackup(Request[tuple[bytes, str]]):
    """Returns the next block from `offset`, and the name of its item. An empty block ends the backup."""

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
    """Returns the last backup, the unfinished restore and the members' schedules."""


@request("fdn.backup.restore", _RESTORE, "never", audited=True)
class BeginRestore(Request[str]):
    """Checks that a backup can be restored. Unless `dry_run` is set, it also removes the data to be replaced.

    The reply is the run's id. For a dry run, it holds the notes for the operator, one in each line.
    """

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
    """Puts the restored data into service. The reply holds notes for the operator."""

    id: str


@request("fdn.backup.abort", _RESTORE, "never")
class AbortRestore(Request[None]):
    """Notes that a restore has stopped. A restore that is already finishing goes on."""

    id: str
    error: str


@request("fdn.backup.member", Permission("admin", "backup.member"), "never")
class BackupMemberRequest(Request[Any]):
    """A request from the coordinator of a backup or restore to another member.

    Attributes:
        id: The run's id.
        part: The part whose backup hooks handle the request. If it is empty, the part `backup` handles it.
        verb: The name of the operation.
    """

    id: str
    part: str = ""
    verb: str = ""
    payload: Any = None
