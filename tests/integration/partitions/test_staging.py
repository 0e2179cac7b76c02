import contextlib

import pytest

import fdn
from fdn.services.log.records import LogMetadata
from fdn.services.partitions.store import FILE, PartitionStore


def test_removing_a_copy_during_its_snapshot_ends_the_transfer_and_is_no_damage(tmp_path):
    with contextlib.closing(PartitionStore(tmp_path / FILE, "n1", 0)) as store:
        store.open("abc")
        row = LogMetadata("0", "uid", 1, copies=("other/1",), moving_to=(store.me,))
        with pytest.raises(fdn.Unreachable, match="removed"):
            store.stage("uid", [], True)
        store.write([row])
        store.stage("uid", [("a", 0, b"")], True)
        store.write([removed := row.next_version(moving_to=()), removed.next_version(moving_to=row.moving_to)])
        with pytest.raises(fdn.Unreachable, match="removed"):
            store.stage("uid", [("b", 0, b"")], False)
