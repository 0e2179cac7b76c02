import os
import random
import subprocess
import sys
import types
from unittest import mock

import msgspec
import pytest

from fdn.transports.detours import STAGED, STAGING_OFFER, StagingBudget
from fdn.transports.shm.file_locks import FOLDER, create
from fdn.transports.shm.staging import StagingWriter, accept_offer

MIB = 1 << 20
pytestmark = pytest.mark.skipif(not os.path.isdir(FOLDER), reason=f"this system has no {FOLDER}")


@pytest.fixture
def area():
    budget, loop = StagingBudget(4 * MIB), mock.Mock()
    writer = StagingWriter(budget, loop, 7402)
    assert writer.stage([b"too early"]) is None
    assert accept_offer(writer.offer, 7403) is None  # a proxy is in between
    reader = accept_offer(writer.offer, 7402)
    yield types.SimpleNamespace(writer=writer, reader=reader, budget=budget, loop=loop)
    reader.close()
    writer.close()
    assert budget.bytes == 0


def test_a_kept_view_is_never_overwritten(area):
    rng, kept = random.Random(1), []
    for number in range(600):
        frames = [b"batch", bytes([number % 256]) * rng.randrange(2, 400_000), b""]
        if (position := area.writer.stage(frames)) is not None:
            views = area.reader.read(position)
            assert list(map(bytes, views)) == frames
            kept.append((views[1][1:], frames[1][1:]))
        if kept and rng.random() < 0.8:
            view, content = kept.pop(rng.randrange(len(kept)))
            assert view.readonly
            assert bytes(view) == content
            assert hash(view[:9]) == hash(content[:9])
        assert area.budget.bytes <= 4 * MIB
    assert 400 < area.budget.staged < 590


def test_an_idle_area_keeps_only_the_pages_in_use(area):
    kept, dropped = (area.reader.read(area.writer.stage([b"x" * size])) for size in (1000, 2 * MIB))
    del dropped
    for _ in range(2):
        area.loop.call_later.call_args.args[1]()
    assert area.budget.bytes == 64 * 1024
    assert kept == [b"x" * 1000]
    assert area.writer.try_reserve(2 * MIB)


def test_a_trickle_of_messages_does_not_keep_the_pages_of_a_burst(area):
    for size in (3 * MIB, 1000):
        area.reader.read(area.writer.stage([bytes(size)]))
        area.loop.call_later.call_args.args[1]()
    assert area.budget.bytes == 64 * 1024


def test_reserved_space_is_available_although_the_budget_is_spent(area):
    low, _kept, high = (area.reader.read(area.writer.stage([bytes(size)])) for size in (1000, 1000, MIB))
    del low
    for _ in range(2):
        area.loop.call_later.call_args.args[1]()
    del high
    area.budget.bytes_max = area.budget.bytes
    assert area.writer.try_reserve(70_000)
    assert area.writer.stage([b"batch", bytes(60_000)])  # it also fits the lowest gap, which has no pages


def test_an_equal_message_reuses_the_blocks_of_a_released_one(area):
    def stage():
        assert area.writer.try_reserve(MIB + 100_000)
        return area.writer.stage([bytes(MIB)])

    first, _ = stage(), stage()
    area.reader.read(first)
    assert stage() == first


def test_half_of_the_file_system_is_left_alone(area, monkeypatch):
    monkeypatch.setattr(os, "fstatvfs", lambda fd: types.SimpleNamespace(f_frsize=MIB, f_blocks=64, f_bavail=33))
    assert not area.writer.try_reserve(2 * MIB)
    assert area.writer.try_reserve(MIB)
    monkeypatch.setattr(os, "fstatvfs", lambda fd: types.SimpleNamespace(f_frsize=MIB, f_blocks=0, f_bavail=0))
    assert area.writer.try_reserve(3 * MIB), "a file system without a size limit"


@pytest.mark.parametrize("position", [(0, [1]), (1, []), (1, [-1]), (1023, [MIB]), (1 << 63, [1]), "text"])
def test_a_position_outside_the_area_is_refused(area, position):
    with pytest.raises(ValueError):  # noqa: PT011
        area.reader.read(bytes([STAGED]) + msgspec.msgpack.encode(position))


def test_another_file_is_no_area(tmp_path):
    fd, name = create(str(tmp_path))
    os.ftruncate(fd, 64 * MIB)
    os.close(fd)
    for each in (name, f"./{name}"):
        assert accept_offer(bytes([STAGING_OFFER]) + msgspec.msgpack.encode((each, 1)), 1, str(tmp_path)) is None
    assert (tmp_path / name).exists()


KILLED = """
import os, sys, types
from fdn.transports.detours import StagingBudget
from fdn.transports.shm.staging import StagingWriter, accept_offer

loop = types.SimpleNamespace(call_later=lambda *_: None)
own, writer = (StagingWriter(StagingBudget(1 << 20), loop, 1) for _ in range(2))
before = own.stage([b"a"]) if (reader := accept_offer(own.offer, 1)) else None
views = reader.read(before)
wait, resume = os.pipe()
if not os.fork():
    os.close(resume), os.read(wait, 1), own.close(), reader.close(), os._exit(0)
del views
assert (after := own.stage([b"b"])) != before, "a forked child may still read the first message"
os.close(resume), os.wait()
assert reader.read(after) == [b"b"], "a forked child that closes its node erases nothing"

print(writer.offer.hex(), flush=True)
sys.stdin.readline()
print(*(writer.stage([data]).hex() for data in (bytes(500_000), b"last", b"words")), flush=True)
os.kill(os.getpid(), 9)
"""


def test_a_message_outlives_its_killed_sender_and_no_file_does():
    with subprocess.Popen([sys.executable, "-c", KILLED], stdin=-1, stdout=-1, text=True) as sender:
        offer = bytes.fromhex(sender.stdout.readline())
        fd = os.open(os.path.join(FOLDER, msgspec.msgpack.decode(offer[1:])[0]), os.O_RDONLY)
        reader = accept_offer(offer, 1)
        positions, _ = sender.communicate("\n", timeout=30)
    assert sender.returncode == -9
    kept = [reader.read(bytes.fromhex(position)) for position in positions.split()[1:]]
    reader.close()
    for content in (b"words", b"last"):
        assert os.fstat(fd).st_blocks * 512 == (1 + len(kept)) * 64 * 1024, "only the header and kept messages"
        assert kept.pop() == [content]
    assert not os.fstat(fd).st_nlink
    os.close(fd)
