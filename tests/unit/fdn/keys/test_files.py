import errno
import os
import threading
from pathlib import Path

import pytest

from fdn.errors import ConfigError, Conflict, NotFound
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import AUTHORIZED, KeyFolder, read_authorized, read_key


@pytest.fixture
def folder(tmp_path: Path) -> KeyFolder:
    made = KeyFolder(tmp_path / "keys")
    made.init()
    return made


def entry(name: str, number: int, role: str = "node") -> AuthorizedKey:
    return AuthorizedKey(role, name, bytes([number]) * 32)


def test_an_issued_key_is_authorised_and_secret(folder: KeyFolder):
    path = folder.issue(entry("n1", 1), b"s" * 32)
    assert path.stat().st_mode & 0o777 == 0o600
    key = read_key(path)
    assert (key.entry, key.secret, key.folder) == (entry("n1", 1), b"s" * 32, folder.path)
    assert folder.authorized().entries == (entry("n1", 1),)
    assert "73" * 32 not in (folder.path / AUTHORIZED).read_text()


def test_a_rotated_key_stands_beside_the_former_one(folder: KeyFolder):
    path = folder.issue(entry("shop", 1, "client"), b"s" * 32)
    with pytest.raises(Conflict, match="has a key already"):
        folder.issue(entry("shop", 2), b"t" * 32)
    with pytest.raises(NotFound):
        folder.issue(entry("n9", 2), b"t" * 32, is_rotation=True)
    folder.issue(entry("shop", 2), b"t" * 32, is_rotation=True)
    assert folder.authorized().entries == (entry("shop", 1, "client"), entry("shop", 2, "client"))
    assert read_key(path).secret == b"t" * 32
    assert folder.revoke("01010101") == [entry("shop", 1, "client")]
    assert folder.revoke("shop") == [entry("shop", 2, "client")]
    assert folder.authorized().entries == ()


def test_an_ambiguous_or_unknown_key_cannot_be_revoked(folder: KeyFolder):
    folder.authorize(AuthorizedKey("node", "n1", b"\1" * 32))
    folder.authorize(AuthorizedKey("node", "n2", b"\1" * 31 + b"\2"))
    with pytest.raises(Conflict, match="2 keys begin with"):
        folder.revoke("01010101")
    for nothing in ("n3", "0101010", "02020202"):
        with pytest.raises(NotFound):
            folder.revoke(nothing)
    assert len(folder.authorized().entries) == 2


def test_a_set_that_would_not_be_one_is_not_written(folder: KeyFolder):
    folder.authorize(entry("n1", 1))
    for wrong in (entry("n2", 1), entry("n1", 2, "client")):
        with pytest.raises(ConfigError, match="cannot be changed so"):
            folder.authorize(wrong)
    assert folder.authorized().entries == (entry("n1", 1),)


def test_nothing_is_lost_when_many_write(folder: KeyFolder):
    threads = [threading.Thread(target=folder.authorize, args=[entry(f"n{number}", number)]) for number in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert {each.name for each in folder.authorized().entries} == {f"n{number}" for number in range(16)}
    assert sorted(path.name for path in folder.path.iterdir()) == [AUTHORIZED, "storage-keys"]


def test_files_that_others_could_use_are_refused(folder: KeyFolder):
    path = folder.issue(entry("n1", 1), b"s" * 32)
    path.chmod(0o640)
    with pytest.raises(ConfigError, match="others can read it") as caught:
        read_key(path)
    assert "chmod 600" in caught.value.hint
    (folder.path / AUTHORIZED).chmod(0o664)
    with pytest.raises(ConfigError, match="others can write it"):
        read_authorized(folder.path)


def test_an_invalid_key_is_named(folder: KeyFolder, tmp_path: Path):
    with pytest.raises(Conflict, match="holds keys already"):
        folder.init()
    with pytest.raises(ConfigError, match="cannot be used: No such file"):
        read_key(tmp_path / "n1.key")
    with pytest.raises(ConfigError, match="No such file"):
        KeyFolder(tmp_path / "none").authorize(entry("n1", 1))
    for text in ("", f"{entry('n1', 1)}\n", f"{entry('n1', 1)} {'00' * 31}\n", f"{entry('n1', 1)} {'xy' * 32}\n"):
        (tmp_path / "bad.key").write_text(text)
        (tmp_path / "bad.key").chmod(0o600)
        with pytest.raises(ConfigError, match="is not a key file"):
            read_key(tmp_path / "bad.key")
    (folder.path / AUTHORIZED).write_text("node\n")
    with pytest.raises(ConfigError, match="line 1: expected"):
        folder.authorized()


def test_a_full_disk_is_named_and_leaves_no_secret_lying_about(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    folder = KeyFolder(tmp_path)
    folder.init()

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(ConfigError, match="No space left on device"):
            folder.issue(AuthorizedKey("node", "n1", bytes(32)), bytes(32))
    folder.issue(AuthorizedKey("node", "n1", bytes(32)), bytes(32))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["authorized", "n1.key", "storage-keys"]
