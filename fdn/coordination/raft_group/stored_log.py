"""Offline work on a log that no Raft member has open: its summary, and its replacement by an empty log.

All functions here block. `set_aside` empties the log last, in one transaction. After a crash before that step, the
member finds the fork again, and repeats the steps under the same names. The folder of the log never vanishes, so the
node keeps its id.
"""

import contextlib
import shutil
import time
from pathlib import Path

from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.forks import LogSummary, first_difference
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.machine import MachineLimits, SessionCommand, decode_command
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot
from fdn.consensus.storage.files import sync, sync_folder
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.coordination.raft_group.incidents import LogIncident, write_incident
from fdn.coordination.raft_group.rollback_evidence import LogReplicaFacts, read_facts, summary_of, write_facts
from fdn.coordination.raft_group.storage_driver import read_snapshot_state
from fdn.migrations.raft_log import latest_write_ms
from fdn.runtime.membership.identity import ACKNOWLEDGED_FILE, FORMER_LOG, LOG_FOLDER, UNCOMPARED

__all__ = ("StoredLog", "compare_former_log", "set_aside")


class StoredLog:
    """An opened log with its facts. Its methods raise `StorageError` or `OSError`.

    Attributes:
        written_at: The time of the last entry, formatted for display.
    """

    def __init__(self, path: Path, node: str) -> None:
        self._path = path
        self.storage = SqliteStorage(path, NodeId(node), Snapshot(LogIndex(0), Term(0), Configuration()))
        opened = self.storage.open()
        self.durable = opened.durable
        self.log = Log(self.durable.snapshot, self.durable.entries)
        self.facts = read_facts(path / Path(ACKNOWLEDGED_FILE).name)
        self.summary = summary_of(node, self.log, self.durable.term, opened.applied, self.facts.reached)
        written_ms = opened.written_ms
        self.written_at = (
            _format_time(written_ms) if written_ms else f"{_format_time(latest_write_ms(path))} or earlier"
        )

    def close(self) -> None:
        """Close the storage. Idempotent."""
        self.storage.close()

    def report(self, first: int, name: str, kept: Path) -> None:
        """Record the writes from the index `first` on as an incident. Elections and sessions alone are no loss."""
        writes = sum(it.index >= first and _is_write(it) for it in self.durable.entries)
        compacted = max(0, self.log.snapshot.index - first + 1)
        if not writes + compacted:
            return
        keys = self._changed_keys(first)
        count = f"up to {writes + compacted}" if compacted else writes
        text = (
            f"{count} write(s) of another history were discarded, which had changed {len(keys)} key(s): "
            f"entries {first} to {self.log.last_index}, the last of {self.written_at}; "
            f"the old log is in {kept.absolute()}"
        )
        write_incident(self._path.parent, name, LogIncident("diverged", text), keys)

    def replay(self) -> Machine:
        """Return the state after the last entry, as if all entries were committed."""
        machine = self._machine_at_snapshot()
        for entry in self.durable.entries:
            machine.apply(entry)
        return machine

    def _machine_at_snapshot(self) -> Machine:
        machine = Machine(MachineLimits())
        if self.log.snapshot.size:
            machine.install(read_snapshot_state(self.storage, self.log.snapshot))
        return machine

    def _changed_keys(self, first: int) -> list[str]:
        """Replay the log, and return the keys changed from index `first` on, with the user's keys first.

        A key that was deleted before the snapshot is not found.
        """
        machine = self._machine_at_snapshot()
        # A revision is a log index plus `skipped`, the revisions that restores have left out.
        keys = {row.key for row in machine.entries() if row.modified >= first + machine.skipped}
        for entry in self.durable.entries:
            machine.apply(entry)
            if entry.index >= first:
                keys.update(change.key for change in machine.history.since(machine.index))
        return sorted(keys, key=lambda key: (key.startswith("fdn."), key))


def set_aside(folder: Path, node: str, first: int, winner: LogSummary, facts: LogReplicaFacts) -> None:
    """Keep a copy of a data directory's log, report its writes from the index `first` on, and empty it."""
    with contextlib.closing(StoredLog(folder / LOG_FOLDER, node)) as stored:
        name = f"{stored.log.last_index}-{stored.log.identity:x}"
        kept = folder / f"{LOG_FOLDER}.discarded-{name}"
        if not kept.exists():
            _copy(folder / LOG_FOLDER, kept)
        stored.report(first, name, kept)
        write_facts(folder / ACKNOWLEDGED_FILE, facts)
        # The member may have voted in the winner's term already, so that vote counts as given.
        stored.storage.clear(Term(winner.term), NodeId(node))


def compare_former_log(folder: Path, recovered: LogSummary) -> None:
    """Report the writes that `fdn raft recover` has set aside in this directory, and that the recovered log lacks."""
    former = folder / FORMER_LOG
    with contextlib.closing(StoredLog(former, recovered.node)) as stored:
        if first := first_difference(stored.summary, recovered):
            stored.report(first, f"{stored.log.last_index}-{stored.log.identity:x}", former)
    (former / UNCOMPARED).unlink()


def _copy(source: Path, target: Path) -> None:
    partial = source.with_suffix(".part")
    try:
        shutil.rmtree(partial, ignore_errors=True)
        shutil.copytree(source, partial)
        for file in sorted(partial.iterdir()):
            with file.open("rb") as copied:
                sync(copied.fileno())
        sync_folder(partial)
        partial.rename(target)
        sync_folder(target.parent)
    finally:
        shutil.rmtree(partial, ignore_errors=True)  # it must not keep a disk full


def _is_write(entry: Entry) -> bool:
    try:
        return entry.kind is EntryKind.COMMAND and isinstance(decode_command(entry.data), SessionCommand)
    except RemoteProtocolError:
        return False


def _format_time(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_ms / 1000))
