"""The backup file, and a seeded fuzz test of its parser."""

import contextlib
import io
import random
from pathlib import Path

import pytest

import fdn
from fdn.errors import Corrupt
from fdn.runtime.parts.backup_hooks import BackupRecord
from fdn.services.backup import file_format
from fdn.services.backup.commands.backup_io import verified
from fdn.services.backup.requests import BackupItem, BackupManifest

RECORDS = file_format.framed(BackupRecord("consensus", "kv", "", [("tea", b"green"), ("gone", None)], 1))
RECORDS += file_format.framed(file_format.manifest_record(BackupManifest("id")))


@pytest.fixture(autouse=True)
def cheap_keys(monkeypatch):
    monkeypatch.setattr(file_format, "_SCRYPT", {"n": 2, "r": 1, "p": 1})


def written(records, passphrase=b""):
    writer = file_format.BackupWriter(stream := io.BytesIO(), passphrase)
    writer.write(records[:20])
    writer.write(records[20:])
    writer.finish()
    return stream.getvalue()


def read(data, passphrase=b""):
    return verified(file_format.BackupReader(io.BytesIO(data), "a.fdn"), passphrase)


def test_the_first_format_opens():
    manifest = read((Path(__file__).parent / "testdata/format-1.fdn").read_bytes())
    assert [it.name for it in manifest.items] == ["kv", "queues/jobs", "streams/orders", "tasks/bill"]


@pytest.mark.parametrize("passphrase", [b"", b"secret"])
def test_every_flipped_bit_every_cut_and_any_further_byte_is_refused(passphrase):
    data = written(RECORDS, passphrase)
    assert read(data, passphrase).id == "id"
    flipped = (data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :] for at in range(len(data)) for bit in range(8))
    for damaged in (*flipped, *(data[:size] for size in range(len(data))), data + b"\0"):
        with pytest.raises(Corrupt):
            read(damaged, passphrase)


@pytest.mark.parametrize(("passphrase", "text"), [(b"", "is encrypted"), (b"wrong", "does not open")])
def test_a_missing_or_wrong_passphrase_is_distinguished_from_damage(passphrase, text):
    with pytest.raises(fdn.Denied, match=text):
        read(written(RECORDS, b"secret"), passphrase)


def test_mutated_records_behind_valid_checksums_raise_only_corrupt():
    rng, intact = random.Random(38), 0
    for _ in range(3000):
        records = bytearray(RECORDS)
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(records))
            records[at : at + rng.choice((0, 1, 1, 1, 9))] = rng.randbytes(rng.choice((0, 1, 1, 1, 9)))
        with contextlib.suppress(Corrupt):
            intact += isinstance(read(written(bytes(records))), BackupManifest)
    assert 0 < intact < 1500


@pytest.mark.parametrize(("only", "count"), [(["kv/tea"], 1), (["kv/tea", "kv"], 2), ([], 2)])
def test_a_restore_by_name_counts_only_the_selected_keys(only, count):
    records = file_format.framed(BackupRecord("consensus", "kv", "", [("tea", b"green"), ("milk", b"oat")], 2))
    records += file_format.framed(
        file_format.manifest_record(BackupManifest("id", items=[BackupItem("kv", "consensus", 2)]))
    )
    assert verified(file_format.BackupReader(io.BytesIO(written(records)), "a.fdn"), b"", only).items[0].count == count


SAVED = [b"s\xc3\xa9cret \n", "sécret\r\n".encode("utf-8-sig"), "sécret\r\n".encode("utf-16")]


@pytest.mark.parametrize("saved", [*SAVED, "\ufeffsécret\r\n".encode("utf-16-be"), "sécret\r\n".encode("cp1252")])
def test_a_passphrase_is_the_same_however_an_editor_has_saved_it(saved, tmp_path, monkeypatch):
    (tmp_path / "secret").write_bytes(saved)
    passphrase, typed = file_format.read_passphrase(str(tmp_path / "secret")), "sécret".encode()
    assert read(written(RECORDS, passphrase), typed).id == read(written(RECORDS, typed), passphrase).id
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(file_format, "_normalized", lambda it: it)
        former = written(RECORDS, passphrase)
    assert read(former, passphrase).id == "id"
