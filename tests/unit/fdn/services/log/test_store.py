import contextlib
import math
import random
import shutil
import sqlite3
import zlib

import msgspec
import pytest

from fdn.consensus.storage.database import is_damage
from fdn.errors import ConfigError, Corrupt
from fdn.services.log.records import FOLDED, LogBatch, LogMetadata, StreamPolicy
from fdn.services.log.replication import LogWrite
from fdn.services.log.store import StreamStore

ROW = LogMetadata("s", "u", 1, copies=("n/1",))
BATCHES = [
    LogBatch(
        it, 1 + it // 4, 10 * it, float(it), 100 * it, bytes(100), msgspec.msgpack.encode({str(it % 2): b"%d" % it})
    )
    for it in range(1, 7)
]


@contextlib.contextmanager
def opened(path):
    with contextlib.closing(StreamStore(path, "n")) as store:
        store.open("1")
        yield store


@pytest.fixture
def store(tmp_path):
    with opened(tmp_path / "streams.db") as store:
        store.write([ROW, LogWrite("u", BATCHES)])
        yield store


@pytest.mark.parametrize(
    ("policy", "commit", "removed", "due_at"),
    [
        ({}, 6, 0, math.inf),
        ({"keep": 7.5}, 6, 2, 10.5),
        ({"keep": 1.0}, 4, 4, math.inf),
        ({"events_max": 25}, 6, 3, math.inf),
        ({"bytes_max": 200}, 6, 4, math.inf),
    ],
)
def test_retention_removes_committed_batches_and_keeps_the_state(store, policy, commit, removed, due_at):
    ((base, due),) = store.sweep([(ROW.next_version(policy=StreamPolicy(**policy)), commit)], 10.0)
    assert (base.index, due) == (removed, due_at)
    # The folded changes take more than half of this `bytes_max`, so they are compacted too.
    kept = [msgspec.structs.replace(it, changes=FOLDED) if "bytes_max" in policy else it for it in BATCHES[removed:]]
    assert store.read("u", 1, 0.0, 100, 6) == (10 * removed + 1, 10 * removed + 1, kept)
    assert store.load("u")[2] == {"0": b"6", "1": b"5"}


def test_a_torn_write_costs_only_its_own_transaction(store, tmp_path):
    wal = tmp_path / "streams.db-wal"
    synced = wal.stat().st_size
    store.write([LogWrite("u", [LogBatch(6, 3, events=bytes(20_000))], truncates=True)])
    data = wal.read_bytes()
    for number, torn in enumerate((data[:-1], data[: synced + 5000], data[:-9000] + b"x" * 512 + data[-8488:], data)):
        (tmp_path / f"{number}.db-wal").write_bytes(torn)
        with opened(shutil.copy(store.path, tmp_path / f"{number}.db")) as copy:
            assert copy.log_ends()["u"][0] == {0: 0, 1: 3} | ({2: 5, 3: 6} if torn is data else {2: 6})


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        ("UPDATE batches SET events = x'00' WHERE last = 30", Corrupt),
        ("DELETE FROM batches WHERE last = 30", Corrupt),
        ("PRAGMA user_version=3", ConfigError),
    ],
)
def test_a_damaged_or_newer_file_is_not_served(store, damage, error):
    store.close()
    with contextlib.closing(sqlite3.connect(store.path)) as db:
        db.executescript(damage)
    with pytest.raises(error), opened(store.path) as again:
        again.fetch("u", 0)


def content(store):
    """Return everything that the store gives to its node."""
    opening = store.open("2"), store.me, store.log_ends()
    return opening, store.load("u"), store.fetch("u", 0), store.read("u", 1, 0.0, 100, 6)


def test_no_flipped_bit_changes_what_the_store_returns(store, tmp_path):
    store.write([7])
    store.sweep([(ROW.next_version(policy=StreamPolicy(events_max=50)), 4)], 10.0)
    store.close()
    with contextlib.closing(StreamStore(store.path, "n")) as whole:
        wanted = content(whole)
    data, mark, noticed = store.path.read_bytes(), (tmp_path / "streams.mark").read_bytes(), 0
    rng = random.Random(1)
    for at in rng.sample([at for at in range(4096, len(data)) if data[at]], 150):
        store.path.write_bytes(data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :])
        (tmp_path / "streams.mark").write_bytes(mark)
        with contextlib.closing(StreamStore(store.path, "n")) as damaged:
            try:
                found = content(damaged)
            except Exception as error:
                found = wanted if isinstance(error, Corrupt) or is_damage(error) else error
                noticed += 1
            assert found == wanted or damaged.trust, at
    assert noticed > 50


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_values_without_checksums_are_no_damage(store, is_disk_full, monkeypatch):
    def refuse(db):
        raise sqlite3.OperationalError("database or disk is full")

    if is_disk_full:
        monkeypatch.setattr("fdn.migrations.streams.transaction", refuse)
    store.sweep([(ROW, 4)], 10.0)
    store.close()
    encode, crc = msgspec.msgpack.encode, zlib.crc32(b"7 2 60")
    with contextlib.closing(sqlite3.connect(store.path)) as db, db:
        db.execute("INSERT OR REPLACE INTO streams VALUES (?, ?)", ("s", encode(ROW.next_version(epoch=2))))
        db.execute("INSERT INTO batches VALUES (?, ?, ?, ?, ?, ?, ?, ?)", (2**40 + 7, 2, 60, 7.0, 600, crc, b"", b""))
        db.execute("REPLACE INTO state VALUES (1, 'group', x'01')")
        db.execute("UPDATE logs SET base = ?, applied = 5", (encode(LogBatch()),))
        db.execute("UPDATE facts SET value = 3 WHERE name = 'serial'")
    for _ in range(2):
        with opened(store.path) as again:
            assert (again.trust, again.scrub(True), again.load("u")[2]["group"]) == (0, False, b"\x01")
            assert again.fetch("u", 0)[1] == [*BATCHES, LogBatch(7, 2, 60, 7.0, 600)]
    with contextlib.closing(sqlite3.connect(store.path)) as db, db:
        assert ("crc" in msgspec.msgpack.decode(*db.execute("SELECT row FROM streams").fetchone())) != is_disk_full
    with opened(store.path) as again:
        again.write([ROW.next_version(epoch=3)])
        again._db.execute("UPDATE batches SET events = x'00' WHERE id = ?", (2**40 + 7,))
        with pytest.raises(Corrupt, match="batch 7"):
            again.log_ends()


def test_the_write_ahead_log_gives_back_the_space_of_a_burst(store):
    wal = store.path.with_name(f"{store.path.name}-wal")
    store.write([LogWrite("u", [LogBatch(7, 2, 70, 7.0, 8_000_000, bytes(8_000_000))])])
    assert wal.stat().st_size > 8_000_000
    store.write([LogWrite("u", [LogBatch(8, 2, 80, 8.0, 8_000_001, b"x")])])
    assert wal.stat().st_size == 4_096_000


def test_the_file_gives_back_the_space_of_removed_batches(store):
    large = [LogBatch(it, 2, 10 * it, float(it), 100_000 * it, bytes(100_000)) for it in range(7, 37)]
    store.write([LogWrite("u", large)])
    store.checkpoint()
    assert store.path.stat().st_size > 3_000_000
    store.sweep([(ROW.next_version(policy=StreamPolicy(events_max=10)), 36)], 40.0)
    assert not store.shrink()
    assert store.path.stat().st_size < 700_000


def test_a_file_on_a_nearly_full_disk_shrinks_without_more_space(store, monkeypatch):
    for it in range(7, 307):
        store.write([LogWrite("u", [LogBatch(it, 2, 10 * it, float(it), 100_000 * it, bytes(100_000))])])
    store.sweep([(ROW.next_version(policy=StreamPolicy(events_max=1000)), 306)], 400.0)
    store.checkpoint()
    monkeypatch.setattr(store, "_disk_free_bytes", lambda: 8_000_000)
    wal = store.path.with_name(f"{store.path.name}-wal")
    sizes = [wal.stat().st_size for _ in iter(store.shrink, False)]
    assert max(sizes) <= 4_096_000
    assert store.path.stat().st_size < 13_000_000
