"""The stored progress of a rolling restart.

It is in the key-value store, or in a local file if the cluster has no consensus. The record also names the process that
drives the run, which keeps two commands from restarting nodes at once.
"""

import contextlib
import os
import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from fdn.consensus.storage.files import replace_file
from fdn.errors import Conflict, NoQuorum
from fdn.migrations.upgrade import with_problems
from fdn.services.upgrade.commands.rolling.cluster_health import HealthBaseline

if TYPE_CHECKING:
    from fdn.services.upgrade.commands.rolling.cluster_observer import ClusterObserver
    from fdn.sync import Client

__all__ = ("KEY", "RestartRecord", "RestartRecordStore")

KEY: Final = "fdn.upgrade/run"
_ABANDONED_S: Final = 60.0  # a running command writes every few seconds


class RestartRecord(msgspec.Struct):
    """The progress of one rolling restart.

    It deliberately holds no command line, so whoever can write this entry cannot make an operator execute a command.

    Attributes:
        nodes: The names of all nodes, in restart order.
        baseline: The cluster's health before the first restart.
        done: The nodes that have restarted and passed the health check.
        current: The node whose restart has begun.
        boot: The current node's `MemberHealth.boot` before its restart.
        to: The version that each node must return with; empty accepts any.
        reason: Why the run has halted.
        host: The machine of the command that drives the run.
        pid: The process of that command.
        at: The time of the last write, in seconds since 1970.
    """

    nodes: list[str]
    baseline: HealthBaseline
    state: Literal["running", "halted", "interrupted", "done"] = "running"
    done: list[str] = []
    current: str = ""
    boot: str = ""
    to: str = ""
    reason: str = ""
    host: str = ""
    pid: int = 0
    at: float = 0.0

    @property
    def is_driven(self) -> bool:
        """Whether a command still drives this run: its last write is recent, and its process lives if it is local."""
        if self.state != "running" or time.time() - self.at > _ABANDONED_S:
            return False
        if self.host == socket.gethostname() and self.pid > 0:
            with contextlib.suppress(PermissionError):
                try:
                    os.kill(self.pid, 0)
                except ProcessLookupError, OverflowError:
                    return False
        return True


class RestartRecordStore:
    """Reads and writes the record. A write fails if another command has taken the run over."""

    def __init__(self, observer: "ClusterObserver", folder: Path) -> None:
        self._observer = observer
        self._file = folder / f"upgrade-{observer.cluster}.json"
        self._me = socket.gethostname(), os.getpid()
        self._has_written = False

    def read(self) -> RestartRecord | None:
        """Return the record of the last run."""
        return self._observer.with_client(self._read)[0]

    def write(self, record: RestartRecord) -> None:
        """Store the record, with this process as its driver.

        Raises:
            Conflict: Another command drives a run.
        """
        (record.host, record.pid), record.at = self._me, time.time()
        self._observer.with_client(lambda client: self._write(client, msgspec.json.encode(record)))

    def _read(self, client: "Client") -> tuple[RestartRecord | None, int]:
        data, revision = b"", 0
        if not self._observer.has_consensus:
            data = self._file.read_bytes() if self._file.exists() else b""
        elif (entry := client.kv.get(KEY)) is not None:
            data, revision = entry.value, entry.modified
        try:
            return msgspec.json.decode(with_problems(data), type=RestartRecord), revision
        except msgspec.DecodeError:
            return None, revision

    def _write(self, client: "Client", data: bytes) -> None:
        found, revision = self._read(client)
        is_foreign = found is not None and (found.host, found.pid) != self._me
        if found is not None and is_foreign and (self._has_written or found.is_driven):
            raise Conflict(
                f"process {found.pid} on {found.host} has taken the upgrade over", hint="see `fdn upgrade status`"
            )
        if self._observer.has_consensus:
            try:
                client.kv.cas(KEY, data, revision=revision)
            except Conflict as error:  # also from a stopping old leader; a retry detects a real rival
                raise NoQuorum(error.message) from None
        else:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._file, data)
        self._has_written = True
