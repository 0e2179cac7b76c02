import contextlib
import sqlite3

import pytest

from fdn.consensus.storage.errors import StorageFailed
from fdn.consensus.storage.rollback_mark import Trust
from fdn.consensus.storage.versioned_values import Copy, CopyStorage, Forget
from fdn.migrations.copies import add_checksums


def test_keeps_the_later_ones_over_a_restart(tmp_path):
    storage = CopyStorage(tmp_path / "copies")
    assert storage.open() == []
    storage.write([Copy("own", b"a", (2, 1), b"new"), Copy("own", b"a", (1, 9), b"old")])
    storage.write([Copy("own", b"b", (2**63 - 1, 0), None), Copy("other", b"a", (1, 0), b"")])
    storage.keep_up()
    storage.tidy()
    storage.close()
    storage.close()
    again = CopyStorage(tmp_path / "copies")
    assert sorted(again.open()) == [
        Copy("other", b"a", (1, 0), b""),
        Copy("own", b"a", (2, 1), b"new"),
        Copy("own", b"b", (2**63 - 1, 0), None),
    ]
    again.write([Forget("own", b"a", (1, 0)), Forget("own", b"b", (2**63 - 1, 0))])
    again.close()
    with contextlib.closing(CopyStorage(tmp_path / "copies")) as last:
        assert [copy.key for copy in last.open()] == [b"a", b"a"], "a later one came meanwhile"


def test_storage_failures_name_their_cause(tmp_path):
    (tmp_path / "copies").write_bytes(b"no database" * 1000)
    with pytest.raises(StorageFailed, match="move it away"):
        CopyStorage(tmp_path / "copies").open()
    storage = CopyStorage(tmp_path / "good")
    storage.open()
    assert storage._database is not None
    storage._database.execute("DROP TABLE copies")
    with pytest.raises(StorageFailed, match="no such table"):
        storage.write([Copy("own", b"a", (1, 0), b"")])
    storage.close()


def test_a_damaged_value_is_dropped_and_a_value_of_an_earlier_version_is_kept(tmp_path):
    path, values = tmp_path / "copies", [Copy("own", key, (1, 0), b"value " + key) for key in (b"a", b"b")]
    with contextlib.closing(CopyStorage(path)) as storage:
        storage.open()
        storage.write(values)
    with contextlib.closing(sqlite3.connect(path)) as earlier, earlier:
        earlier.execute("UPDATE copies SET high = 2 WHERE key = x'61'")
    with contextlib.closing(CopyStorage(path, add_checksums)) as storage:
        assert (len(storage.open()), storage.trust) == (2, Trust.CURRENT)
    path.write_bytes(path.read_bytes().replace(b"value a", b"valve a"))
    with contextlib.closing(CopyStorage(path, add_checksums)) as storage:
        assert (storage.open(), storage.damaged, storage.trust) == (values[1:], 1, Trust.ROLLED_BACK)


def test_a_value_with_a_damaged_key_gets_no_checksum(tmp_path):
    path = tmp_path / "copies"
    with contextlib.closing(CopyStorage(path)) as storage:
        storage.open()
        storage.write([Copy("own", b"key a", (1, 0), b"value")])
    path.write_bytes(path.read_bytes().replace(b"key a", b"key b", 1))
    with contextlib.closing(CopyStorage(path, add_checksums)) as storage:
        assert (storage.open(), storage.damaged, storage.trust) == ([], 1, Trust.ROLLED_BACK)
