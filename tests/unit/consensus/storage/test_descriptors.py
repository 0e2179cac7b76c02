"""A lack of descriptors makes a store wait, and never breaks it."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Persist, StoreChunk
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot
from fdn.consensus.storage import descriptors
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.runtime.links import descriptor_reserve


def test_the_log_of_consensus_outlasts_a_shortage_at_each_open(tmp_path, monkeypatch):
    lacking, plain_open, waits = [False], os.open, []

    def refuse(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    def pass_time(seconds):
        waits.append(seconds)
        lacking[0] = False

    monkeypatch.setattr(os, "open", lambda *arguments: (refuse if lacking[0] else plain_open)(*arguments))
    monkeypatch.setattr(descriptors, "time", SimpleNamespace(sleep=pass_time))  # other threads sleep too
    storage = SqliteStorage(tmp_path, "n1", Snapshot(0, 0, Configuration(("n1",))))
    for step in (storage.open, lambda: storage.write([StoreChunk(1, Snapshot(1, 1, Configuration(())), 0, b"piece")])):
        lacking[0] = True
        step()
    assert len(waits) == 2
    with monkeypatch.context() as short:
        short.setattr(Path, "open", refuse)
        for index in (1, 2):
            storage.write([Persist(index, 1, None, (Entry(index, 1, EntryKind.COMMAND, bytes(100_000)),))])
            storage.keep_up()
    storage.close()
    assert descriptor_reserve.descriptor_shortage() == ""
    lacking[0] = True
    assert "ulimit -n" in descriptor_reserve.descriptor_shortage()
    lacking[0] = True
    assert [it.id for it in descriptor_reserve.problems_of_shortage("n1")] == ["node_full:n1"]
