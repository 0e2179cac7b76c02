import pytest

from fdn.consensus.storage import Copy, CopyStorage, Forget, StorageFailed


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
    assert [copy.key for copy in CopyStorage(tmp_path / "copies").open()] == [b"a", b"a"], "a later one came meanwhile"


def test_says_what_is_wrong(tmp_path):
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
