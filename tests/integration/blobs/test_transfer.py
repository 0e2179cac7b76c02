"""A large object from process to process, over a network that is cut on the way."""

import os
import sys
import threading
from pathlib import Path
from typing import Any

import blake3
import pytest

from fdn.testing import NodeProcess, ProcessCluster, eventually

APP = "tests.integration.blobs.apps:app"
MIB = 1 << 20
SIZE = 64 * MIB
RATE = "16MiB/s"  # so that whoever looks how far it is has the time
# For a GiB the promise is 64 MiB at each end; what counts is that it does not grow with the size.
EXTRA_MAX = 40 * MIB

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")


@pytest.fixture
def original(tmp_path: Path) -> Path:
    path = tmp_path / "original"
    with path.open("wb") as file:
        for _ in range(SIZE // MIB):
            file.write(os.urandom(MIB))
    return path


def ask(node: NodeProcess, target: str, payload: Any = None, timeout_s: float = 60.0) -> Any:
    with node.client(timeout_s) as client:
        return client.call(f"{target}@{node.name}", payload)


class Fetching(threading.Thread):
    """Has a node fetch a blob, and waits for it."""

    def __init__(self, node: NodeProcess, blob: Any, path: Path) -> None:
        super().__init__()
        self._node, self._blob, self._path = node, blob, path
        self.result: Any = None
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            self.result = ask(self._node, "blobs.fetch", {"blob": self._blob, "path": str(self._path)}, 150.0)
        except Exception as error:  # told by the test
            self.error = error

    def outcome(self) -> Any:
        self.join(160.0)
        assert self.error is None, self.error
        assert self.result is not None
        return self.result


def same(one: Path, other: Path) -> bool:
    def digest(path: Path) -> bytes:
        hasher = blake3.blake3()
        hasher.update_mmap(path)
        return hasher.digest()

    return digest(one) == digest(other)


@pytest.mark.long
def test_a_transfer_that_is_cut_twice_arrives_whole_within_its_memory(cluster: ProcessCluster, tmp_path, original):
    one, two = cluster(2, app=APP, faults=True)
    target = tmp_path / "copy"
    blob = ask(one, "blobs.make", str(original))
    cluster.slow(one, two, rate=RATE, channel="data")
    holder_before = ask(one, "blobs.begin_peak")
    fetching = Fetching(two, blob, target)
    fetching.start()
    for share, reset in ((0.2, True), (0.6, False)):
        eventually("it is under way", lambda share=share: ask(two, "blobs.done") > SIZE * share)  # type: ignore[misc]
        cluster.cut([one], [two], reset=reset)
        reached = ask(two, "blobs.done")
        assert reached < SIZE
        eventually("it has stopped", lambda: ask(two, "blobs.done") == ask(two, "blobs.done"))
        cluster.heal()
        cluster.slow(one, two, rate=RATE, channel="data")
    fetched = fetching.outcome()
    assert same(original, target)
    assert fetched["retried"] > 0
    assert fetched["peak"] < EXTRA_MAX
    assert ask(one, "blobs.peak") - holder_before < EXTRA_MAX
    assert sorted(os.listdir(tmp_path)) == ["cluster", "copy", "original"]


def test_a_receiver_that_is_killed_goes_on_where_it_stopped(cluster: ProcessCluster, tmp_path, original):
    one, two = cluster(2, app=APP, faults=True)
    target = tmp_path / "copy"
    blob = ask(one, "blobs.make", str(original))
    cluster.slow(one, two, rate=RATE, channel="data")
    Fetching(two, blob, target).start()
    eventually("it is under way", lambda: ask(two, "blobs.done") > SIZE // 4)
    two.kill()
    assert not target.exists()
    cluster.heal()
    two.start()
    cluster.settle()
    fetched = ask(two, "blobs.fetch", {"blob": blob, "path": str(target)})
    assert fetched["resumed_at"] >= SIZE // 4
    assert same(original, target)


@pytest.mark.long
def test_another_holder_goes_on_when_the_first_is_killed(cluster: ProcessCluster, tmp_path, original):
    one, two, three = cluster(3, app=APP, faults=True)
    target = tmp_path / "copy"
    blob = ask(one, "blobs.make", str(original))
    assert ask(three, "blobs.make", str(original)).data != b""  # nobody tells `two`; it asks
    cluster.slow(one, two, rate=RATE, channel="data")
    fetching = Fetching(two, blob, target)
    fetching.start()
    eventually("it is under way", lambda: ask(two, "blobs.done") > SIZE // 4)
    one.kill()
    assert fetching.outcome()["retried"] > 0
    assert same(original, target)
