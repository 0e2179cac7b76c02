"""Beginning anew when most voters are gone for good: on the data directories that are left, with all nodes stopped.

See `fdn.consensus.recovery` for what is lost, and what may turn out to have been done.
"""

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from fdn._dataclass import dataclass
from fdn.consensus.errors import RecoveryRefused
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft import Configuration, Snapshot
from fdn.consensus.recovery import Survivor, choose, survey
from fdn.consensus.storage import SqliteStorage, StorageError
from fdn.coordination.founding.rivals import new_cluster_id
from fdn.errors import ConfigError
from fdn.runtime.identity import ACKNOWLEDGED_FILE, LOG_FOLDER, NodeIdentity, visit

__all__ = ("Remains", "Remnant", "recover_from")


@dataclass(frozen=True, slots=True)
class Remnant:
    """One data directory that holds a log."""

    identity: NodeIdentity
    storage: SqliteStorage
    survivor: Survivor


class Remains:
    """Data directories, opened and locked while this is entered.

    Args:
        folders: Of nodes that are stopped.

    Attributes:
        best: Whose log goes furthest; None if nothing can, or need be, founded on these.
        why_none: Why not.
    """

    def __init__(self, folders: Iterable[Path]) -> None:
        self._folders = tuple(folders)
        self._remnants: list[Remnant] = []
        self._visited: list[NodeIdentity] = []
        self.best: Remnant | None = None
        self.why_none = ""

    def __enter__(self) -> "Remains":
        try:
            for folder in self._folders:
                identity = visit(str(folder))
                self._visited.append(identity)
                if identity.has_log:
                    self._remnants.append(_open(identity, folder))
            try:
                chosen = choose(each.survivor for each in self._remnants)
            except RecoveryRefused as error:
                self.why_none = str(error)
            else:
                self.best = next(each for each in self._remnants if each.survivor is chosen)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        for remnant in self._remnants:
            remnant.storage.close()
        for identity in self._visited:
            identity.release()

    def survey(self) -> list[dict[str, Any]]:
        """What each holds, for people."""
        return [
            {
                "name": each.identity.name,
                "node": each.identity.node,
                "last_term": each.survivor.last_term,
                "last_index": each.survivor.last_index,
                "voters": each.survivor.configuration.voters,
                "chosen": each is self.best,
            }
            for each in self._remnants
        ]


def recover_from(remnant: Remnant) -> str:
    """Make this node the only member of a new cluster; returns the id of that.

    Raises:
        ConfigError: It cannot be written.
    """
    cluster_id = new_cluster_id(time.time(), recovered=True)
    try:
        remnant.identity.belong(cluster_id, has_log=True)
        remnant.storage.refound()
        assert remnant.identity.folder is not None
        (remnant.identity.folder / ACKNOWLEDGED_FILE).unlink(missing_ok=True)  # it describes the former group
    except (OSError, StorageError) as error:
        raise ConfigError(f"{remnant.identity.folder} cannot be written: {error}") from error
    return cluster_id


def _open(identity: NodeIdentity, folder: Path) -> Remnant:
    node = NodeId(identity.node)
    storage = SqliteStorage(folder / LOG_FOLDER, node, Snapshot(LogIndex(0), Term(0), Configuration()))
    try:
        return Remnant(identity, storage, survey(node, storage.open().durable))
    except StorageError as error:
        raise ConfigError(f"the log in {folder} cannot be used: {error}") from error
