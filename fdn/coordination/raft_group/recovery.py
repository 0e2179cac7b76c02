"""Offline recovery after the permanent loss of a majority. It works on the data directories of stopped nodes.

`fdn raft recover` chooses the best surviving log, and makes its node the only member of a new group. The other
directories then join that group. `fdn.consensus.recovery` explains which writes can be lost, and which unacknowledged
writes can take effect. The lost voters may have issued numbers that no survivor knows, so revisions and sequences skip
ahead, as in a restore.
"""

import re
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from fdn.consensus.errors import RecoveryRefused
from fdn.consensus.forks import fork_index, newest_log, refuses_candidate
from fdn.consensus.identity import NodeId
from fdn.consensus.machine import Delete, Operation, Put, SessionCommand, Txn
from fdn.consensus.machine.commands import CloseSession, OpenSession, SkipRevisions, encode_command
from fdn.consensus.machine.machine import Machine
from fdn.consensus.recovery import Survivor, choose, survey
from fdn.consensus.storage.errors import StorageError
from fdn.coordination.founding.split_brain import new_cluster_id
from fdn.coordination.key_value.counter import COUNTER_PREFIX, RESTORED_MIN
from fdn.coordination.key_value.kv_validation import EXPIRY_PREFIX
from fdn.coordination.raft_group.rollback_evidence import LogProgress, evidence_against
from fdn.coordination.raft_group.stored_log import StoredLog
from fdn.errors import ConfigError
from fdn.runtime.membership.identity import (
    ACKNOWLEDGED_FILE,
    FORMER_LOG,
    LOG_FOLDER,
    UNCOMPARED,
    NodeIdentity,
    open_identity,
)
from fdn.values.entropy import wall_ms

__all__ = ("SurvivingLog", "SurvivingLogs", "follow_recovery", "recover_from")

_SESSION_TTL_S: Final = 10.0
_SKIPPED_REVISIONS_MIN: Final = 100_000_000  # for a clock that is behind the last restore or recovery


@dataclass(frozen=True, slots=True)
class SurvivingLog:
    """One data directory that holds a log."""

    identity: NodeIdentity
    stored: StoredLog


class SurvivingLogs:
    """The surviving data directories. As a context manager, it opens and locks them, and chooses the best log.

    Args:
        folders: The data directories of stopped nodes.

    Attributes:
        best: The directory whose log goes furthest; None if a recovery from these is impossible or needless.
        why_none: Why `best` is None.
    """

    def __init__(self, folders: Iterable[Path]) -> None:
        self._folders = tuple(folders)
        self._logs: list[SurvivingLog] = []
        # All locked directories, including those without a log.
        self._visited: list[NodeIdentity] = []
        self.best: SurvivingLog | None = None
        self.why_none = ""

    def __enter__(self) -> "SurvivingLogs":
        try:
            for folder in self._folders:
                identity = open_identity(str(folder))
                self._visited.append(identity)
                if identity.has_log:
                    self._logs.append(_open(identity, folder))
            try:
                chosen = choose(self._survivor(each.stored) for each in self._logs)
            except RecoveryRefused as error:
                self.why_none = str(error)
            else:
                self.best = next(
                    each
                    for each in self._logs
                    if each.stored.summary.last_entry == chosen.summary.last_entry and each.identity.node == chosen.node
                )
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        for survivor in self._logs:
            survivor.stored.close()
        for identity in self._visited:
            identity.release()

    def _survivor(self, stored: StoredLog) -> Survivor:
        """Check a log for a rollback, as a starting node would: against the facts of all logs of its history."""
        mine, logs = stored.summary, [it.stored.summary for it in self._logs]
        is_old = stored.facts.has_forked or any(
            evidence_against(stored.log, stored.facts.starts, it.stored.facts.reached.get(mine.node, LogProgress()))
            for it in self._logs
            # Only the logs of the same history count. `fork_index` is 0 for logs that have not forked.
            if not fork_index(mine, it.stored.summary) and not refuses_candidate(mine, it.stored.summary, logs)
        )
        # A witness holds no data, so it is not checked for a rollback.
        is_old = is_old and mine.node not in stored.log.configuration.witnesses
        return survey(NodeId(mine.node), stored.durable, msgspec.structs.replace(mine, is_rolled_back=is_old))

    def describe_newest(self) -> str:
        """Describe which log is the newest, and when it was last written; "" if no directory holds data."""
        with_data = [it for it in self._logs if it.identity.node not in it.stored.log.configuration.witnesses]
        if not with_data:
            return ""
        summary = newest_log([it.stored.summary for it in with_data])
        best = next(it for it in with_data if it.stored.summary is summary)
        # No recovery takes place, so the operator must choose which node starts first.
        is_order_open = self.best is None and len(with_data) > 1
        advice = f"; start {best.identity.name} first, or the others may go on without its writes"
        return (
            f"the log of {best.identity.name} reaches up to {best.stored.written_at}{advice if is_order_open else ''}"
        )

    def others(self) -> list[NodeIdentity]:
        """Return the directories other than the chosen one, including those without a log.

        Raises:
            ConfigError: A directory belongs to another cluster than the chosen one.
        """
        assert self.best is not None
        chosen = self.best.identity
        for identity in self._visited:
            if identity.cluster_id not in ("", chosen.cluster_id):
                raise ConfigError(
                    f"{identity.folder} belongs to cluster {identity.cluster_id}, "
                    f"and {chosen.folder} to cluster {chosen.cluster_id}",
                    hint="pass the directories of one cluster; use --into to add a directory to a recovered cluster",
                )
        return [identity for identity in self._visited if identity is not chosen]

    def survey(self) -> list[dict[str, Any]]:
        """Return a summary of each log, for the operator."""
        return [
            {
                "name": each.identity.name,
                "node": each.identity.node,
                "last_term": each.stored.log.last_term,
                "last_index": each.stored.log.last_index,
                "written_at": each.stored.written_at,
                "voters": each.stored.log.configuration.voters,
                "chosen": each is self.best,
            }
            for each in self._logs
        ]


def recover_from(survivor: SurvivingLog) -> str:
    """Make this directory's node the only member of a new cluster, and return that cluster's id.

    Raises:
        ConfigError: The directory cannot be written.
    """
    cluster_id = new_cluster_id(wall_ms() / 1000, recovered=True)
    try:
        commands = list(_skip_commands(survivor.stored.replay()))
        survivor.identity.set_cluster(cluster_id, has_log=True)
        survivor.stored.storage.force_new_group(commands)
        assert survivor.identity.folder is not None
        (survivor.identity.folder / ACKNOWLEDGED_FILE).unlink(missing_ok=True)  # it describes the former group
    except (OSError, StorageError) as error:
        raise ConfigError(f"{survivor.identity.folder} cannot be written: {error}") from error
    return cluster_id


def _skip_commands(machine: Machine) -> Iterator[bytes]:
    """Yield the commands that make numbers skip ahead."""
    # The time in microseconds is above any number that was issued.
    floor = max(machine.index + _SKIPPED_REVISIONS_MIN, int(wall_ms() * 1000), RESTORED_MIN)
    operations: list[Operation] = [SkipRevisions(floor)]
    rows = {row.key: row for row in machine.entries()}
    for key, row in rows.items():
        # A sequence continues from the revision that has created its key. A new key would lose its session or expiry.
        if key.startswith(COUNTER_PREFIX) and not row.session and EXPIRY_PREFIX + key not in rows:
            operations.append(Txn(then=(Delete(key), Put(key, row.value))))
    # The session's handle is the revision that opens it. The new group's configuration takes the revision before.
    session = machine.index + 2
    yield encode_command(OpenSession("fdn raft recover", _SESSION_TTL_S))
    for sequence, operation in enumerate(operations, 1):
        yield encode_command(SessionCommand(session, sequence, acknowledged=sequence - 1, operation=operation))
    yield encode_command(CloseSession(session))


def follow_recovery(identity: NodeIdentity, cluster_id: str) -> None:
    """Let a stopped node join a recovered cluster. It keeps its id, streams and leaderless data, but not its log.

    The node fetches the log anew after its start.

    Raises:
        ConfigError: `cluster_id` is no id of a recovered cluster, or the directory cannot be written.
    """
    # The id of a recovered cluster begins with 00; see `new_cluster_id`.
    if not re.fullmatch(r"00[0-9a-f]{14}", cluster_id):
        raise ConfigError(
            f"{cluster_id!r} is not the id of a recovered cluster",
            hint="pass the 16 digits that `fdn raft recover` has printed; `fdn raft status` shows them too",
        )
    folder = identity.folder
    assert folder is not None
    if identity.cluster_id == cluster_id:
        return  # its log, if it has one, is the recovered cluster's
    try:
        if (folder / LOG_FOLDER).exists():  # first: the former log must never run under the new id
            shutil.rmtree(folder / FORMER_LOG, ignore_errors=True)
            (folder / LOG_FOLDER / UNCOMPARED).touch(0o600)
            (folder / LOG_FOLDER).rename(folder / FORMER_LOG)
        identity.set_cluster(cluster_id, has_log=False)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error}") from error


def _open(identity: NodeIdentity, folder: Path) -> SurvivingLog:
    try:
        return SurvivingLog(identity, StoredLog(folder / LOG_FOLDER, identity.node))
    except StorageError as error:
        raise ConfigError(f"the log in {folder} cannot be used: {error}") from error
