from pathlib import Path

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage.interface import Storage
from fdn.consensus.storage.memory import MemoryStorage
from fdn.consensus.storage.sqlite import SqliteStorage


def test_both_are_storages(tmp_path: Path):
    founding = Snapshot(index=0, term=0)  # type: ignore[arg-type]
    storages: list[Storage] = [MemoryStorage(founding), SqliteStorage(tmp_path / "raft", NodeId("a"), founding)]
    for storage in storages:
        opened = storage.open()
        assert opened.is_new
        assert opened.loss == ""
        assert opened.durable.snapshot == founding
        storage.close()
