"""Opens a member's log on its storage thread, and decides whether it may be reopened after a failure.

A write that fails on a full disk is rolled back, and leaves the files as they were. So the log is reopened once its
disk has free space. After any other failure, the operating system may have discarded written pages, and the node needs
its operator.
"""

import asyncio
import errno
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Final

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.machine.machine import MachineState
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage import device
from fdn.consensus.storage.errors import LogCorrupted, StorageError
from fdn.consensus.storage.interface import OpenedStorage, Storage, Write
from fdn.consensus.storage.memory import MemoryStorage
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.coordination.raft_group.log_problems import corrupt_log_remedy
from fdn.coordination.raft_group.storage_driver import read_snapshot_state
from fdn.errors import ConfigError
from fdn.runtime.loops.storage_thread import StorageThread
from fdn.runtime.membership.identity import LOG_FOLDER, NodeIdentity
from fdn.scopes.background import settle
from fdn.transports.offload import offload
from fdn.values.entropy import wall_ms

__all__ = ("is_full_disk", "open_log", "wait_for_free_space")

_FREE_BYTES_MIN: Final = 32 << 20  # for the write-ahead log and a snapshot
_FREE_SPACE_CHECK_S: Final = 5.0


async def open_log(
    identity: NodeIdentity,
    initial_configuration: Configuration,
    cluster_id: str,
    on_failure: Callable[[StorageError], None],
    applied: Callable[[], tuple[int, int]] = lambda: (0, 0),
) -> tuple[StorageThread[Write, OpenedStorage], OpenedStorage, MachineState | None]:
    """Open or create the log, and record in the identity that it exists.

    Args:
        identity: Names the node and its data directory.
        initial_configuration: The configuration of a new log; empty for a member that is added to a group. It is
            dropped if the node learns the cluster id of another bootstrapper while the log opens.
        cluster_id: The id of the group that `initial_configuration` belongs to.
        on_failure: Called when a later write fails.
        applied: Returns the term and index of the last applied entry, on any thread.

    Returns:
        The storage thread, the stored log, and the state in its snapshot if it has one.

    Raises:
        ConfigError: The log cannot be used.
    """
    loop, folder = asyncio.get_running_loop(), identity.folder
    snapshot = Snapshot(LogIndex(0), Term(0), initial_configuration)
    storage: Storage
    if folder is None:
        storage = MemoryStorage(snapshot)
    else:
        storage = SqliteStorage(folder / LOG_FOLDER, NodeId(identity.node), snapshot, lambda: (applied(), wall_ms()))
    thread = StorageThread(storage, f"fdn-log-{identity.name}", loop, on_failure)
    try:
        opened = await thread.open()
        if opened.is_new and identity.has_log:
            raise LogCorrupted(f"the log in {folder}/{LOG_FOLDER} is gone, and with it how this node has voted")
        state = await _read_state(thread, opened.durable.snapshot)
        if identity.cluster_id not in ("", cluster_id):
            initial_configuration = Configuration()
        if (
            not identity.has_log
            and _is_unused(opened)
            and opened.durable.snapshot.configuration != initial_configuration
        ):
            # A bootstrap lost a race, or was cut short by a crash. Its voters must not serve under another group's id.
            await thread.close()
            if folder is not None:
                shutil.rmtree(folder / LOG_FOLDER)
            return await open_log(identity, initial_configuration, cluster_id, on_failure, applied)
        # Before the first vote: a node that loses its log must not return under the same id.
        identity.set_cluster(identity.cluster_id or cluster_id, folder is not None)
    except BaseException as error:
        await thread.close()
        if not isinstance(error, StorageError | OSError):
            raise
        hint = "check that data_dir is this node's own, is writable and has room"
        if isinstance(error, LogCorrupted):
            hint = corrupt_log_remedy(f"{folder}/{LOG_FOLDER}")
        raise ConfigError(f"consensus cannot begin: {error}", hint=hint) from error
    return thread, opened, state


def is_full_disk(error: StorageError) -> bool:
    """Return whether a write has failed only because the disk is full."""
    cause = error.__cause__
    if isinstance(cause, OSError):
        return cause.errno == errno.ENOSPC
    return getattr(cause, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL


async def wait_for_free_space(folder: Path) -> None:
    """Wait until a full disk has enough free space for the log again."""
    free_bytes = 0
    while free_bytes < _FREE_BYTES_MIN:
        await asyncio.sleep(_FREE_SPACE_CHECK_S)
        free_bytes = await offload(device.current.free_bytes, folder)


def _is_unused(opened: OpenedStorage) -> bool:
    return not (opened.durable.term or opened.durable.snapshot.index or opened.durable.entries)


async def _read_state(thread: StorageThread[Write, OpenedStorage], snapshot: Snapshot) -> MachineState | None:
    if not snapshot.size:
        return None
    read: asyncio.Future[MachineState] = asyncio.get_running_loop().create_future()
    thread.run_snapshot_job(lambda files: read_snapshot_state(files, snapshot), lambda state: settle(read, state))
    return await read
