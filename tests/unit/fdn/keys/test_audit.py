import errno
import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from fdn.errors import ConfigError
from fdn.keys.audit import AuditLog, check, entries
from fdn.keys.authorized import Authorized, AuthorizedKey


def written(path: Path, *whys: str) -> Path:
    log = AuditLog(str(path), "n1", lambda: 0.0)
    for why in whys:
        log.write("connection refused", "10.0.0.9", why)
    log.close()
    return path


def test_entries_are_appended_over_restarts(tmp_path: Path):
    path = written(tmp_path / "audit.log", "one", "two")
    written(path, "three", "three")  # the same again is left out
    assert [entry["why"] for entry in entries(path)] == ["one", "two", "three"]
    first = next(entries(path))
    assert first.pop("chain")
    assert first == {
        "at": "1970-01-01T00:00:00Z",
        "node": "n1",
        "what": "connection refused",
        "who": "10.0.0.9",
        "why": "one",
    }
    assert check(path)[:2] == (3, 0)
    assert check(path)[2] == json.loads(path.read_text().splitlines()[-1])["chain"]
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (lambda lines: [lines[0], lines[1].replace("two", "2"), lines[2]], 2),
        (lambda lines: [lines[0], lines[2]], 2),
        (lambda lines: lines[1:], 1),
        (lambda lines: [lines[1], lines[0], lines[2]], 1),
        (lambda lines: [lines[0], lines[0], *lines[1:]], 2),
        (lambda lines: [*lines[:2], lines[2][:-9]], 3),
        (lambda lines: [*lines, "x\n"], 4),
    ],
    ids=["changed", "removed", "beginning gone", "swapped", "inserted", "cut short", "no entry"],
)
def test_tampering_is_detected(tmp_path: Path, change: object, line: int):
    path = written(tmp_path / "audit.log", "one", "two", "three")
    assert callable(change)
    path.write_text("".join(change(path.read_text().splitlines(keepends=True))))
    good, damaged, _ = check(path)
    assert (good, damaged) == (line - 1, line)


def test_a_stranger_cannot_fill_the_disk(tmp_path: Path):
    log = AuditLog(str(tmp_path / "audit.log"), "n1", lambda: 0.0)
    for _ in range(1000):
        log.write("connection refused", "x" * 10_000, "no key")
    log.close()
    assert (tmp_path / "audit.log").stat().st_size < 2000


def test_a_file_that_is_not_an_audit_log_is_not_written_to(tmp_path: Path):
    for text in ("hello\n", "hello", written(tmp_path / "good", "one").read_text() + "hello"):
        (tmp_path / "bad").write_text(text)
        with pytest.raises(ConfigError, match="does not end with a whole entry"):
            AuditLog(str(tmp_path / "bad"), "n1", lambda: 0.0)
        assert (tmp_path / "bad").read_text() == text
    with pytest.raises(ConfigError, match="No such file"):
        AuditLog(str(tmp_path / "no" / "folder"), "n1", lambda: 0.0)
    with pytest.raises(ConfigError, match="cannot be read"):
        check(tmp_path / "nothing")
    (tmp_path / "empty").touch()
    assert check(tmp_path / "empty") == (0, 0, "")


@pytest.mark.parametrize("entries_before", [0, 1])
@pytest.mark.parametrize("cut", [1, 60, 170])
def test_a_crash_in_the_middle_of_an_entry_keeps_no_node_from_starting(tmp_path: Path, entries_before: int, cut: int):
    path = written(tmp_path / "audit.log", *("one", "two")[: entries_before + 1])
    text = path.read_bytes()
    path.write_bytes(text[:-cut] + bytes(cut))  # as some file systems leave it
    written(path, "three")
    found = list(entries(path))
    assert [entry["what"] for entry in found[entries_before:]] == ["log mended", "connection refused"]
    assert "an entry was never finished" in found[entries_before]["why"]
    assert check(path)[:2] == (entries_before + 2, 0)


def test_a_log_that_was_moved_is_followed_by_a_new_one(tmp_path: Path):
    path, former = tmp_path / "audit.log", tmp_path / "audit.log.1"
    log = AuditLog(str(path), "n1", lambda: 0.0)
    log.write("connection refused", "10.0.0.9", "one")
    log._writer.submit(int).result()  # it is written
    path.rename(former)
    log.write("connection refused", "10.0.0.9", "two")
    log.close()
    assert check(former)[:2] == (1, 0)
    begun, two = entries(path)
    assert (begun["what"], two["why"]) == ("log begun", "two")
    assert check(former)[2] in begun["why"]
    assert check(path)[:2] == (2, 0)


def test_two_nodes_do_not_share_a_log(tmp_path: Path):
    log = AuditLog(str(tmp_path / "audit.log"), "n1", lambda: 0.0)
    with pytest.raises(ConfigError, match="another node writes it"):
        AuditLog(str(tmp_path / "audit.log"), "n2", lambda: 0.0)
    log.close()


def test_changes_are_written_however_often_they_come(tmp_path: Path):
    log = AuditLog(str(tmp_path / "audit.log"), "n1", lambda: 0.0)
    for _ in range(3):
        log.write("authorised set changed", "n1-1", "fdn.keys.put", always=True)
        log.write("request denied", "shop-1", "fdn.keys.put")
    log.write("request denied", "shop-2", "fdn.keys.put")  # an id is anybody's choice, but for its name
    log.close()
    assert len(list(entries(tmp_path / "audit.log"))) == 4


def test_a_write_lost_to_a_full_disk_is_not_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    log = AuditLog(str(tmp_path / "audit.log"), "n1", lambda: 0.0)
    room = iter([1000, 10, 0, 1000])

    def write(descriptor: int, text: bytes, write: Callable[[int, bytes], int] = os.write) -> int:
        if not (taken := text[: next(room)]):
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, taken)

    monkeypatch.setattr(os, "write", write)
    for why in ("one", "two", "three", "four"):
        log.write("connection refused", "10.0.0.9", why)
    log.close()
    assert [entry["why"] for entry in entries(tmp_path / "audit.log")] == ["one", "four"]
    assert check(tmp_path / "audit.log")[:2] == (2, 0)
    assert caplog.text.count("an entry of the audit log is lost") == 2


def test_a_log_that_was_copied_and_emptied_begins_a_new_chain(tmp_path: Path):
    path = written(tmp_path / "audit.log", "one")
    log, newest = AuditLog(str(path), "n1", lambda: 0.0), check(path)[2]
    path.write_text("")
    log.write("connection refused", "10.0.0.9", "two")
    log.close()
    assert newest in next(entries(path))["why"]
    assert check(path)[:2] == (2, 0)


def test_lost_entries_leave_a_mark_and_every_lost_revocation_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def fail(descriptor: int, text: bytes) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / "audit.log"
    log = AuditLog(str(path), "n1", lambda: 0.0)
    log.record_set(Authorized(AuthorizedKey("client", f"c{it}", bytes([it]) * 32) for it in range(100)))
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", fail)
        log.record_set(Authorized())
        log.write("connection refused", "10.0.0.9", "one")
        log._writer.submit(int).result()
    assert log.lost == 2
    log.write("connection refused", "10.0.0.9", "two")
    log.close()
    first, *others = entries(path)
    assert (first["why"], first["lost"], log.lost) == ("two", 2, 0)
    assert sum(it["why"].count("revoked client") for it in others) == 100
    assert not any("lost" in it for it in others)
    assert check(path)[1] == 0
