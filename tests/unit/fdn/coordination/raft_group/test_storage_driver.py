from fdn.consensus.machine import MachineLimits
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import SnapshotFailed, TakeSnapshot
from fdn.consensus.storage.errors import StorageError
from fdn.coordination.raft_group.storage_driver import StorageDriver


class FullDisk:
    def run_snapshot_job(self, job, done):
        done(StorageError("no space left"))


def test_a_failed_snapshot_is_logged_and_does_not_stop_the_member(caplog):
    given, limits = [], MachineLimits()
    StorageDriver(FullDisk(), Machine(limits), given.append).execute(TakeSnapshot(7, 1, Configuration()))
    assert given == [SnapshotFailed(7)]
    assert "no space left" in caplog.text
