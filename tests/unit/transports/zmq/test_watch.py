"""Who looks at what nobody has read, and when."""

import threading

import pytest

from fdn.transports.zmq.unread import Traffic
from fdn.transports.zmq.watch import TransportWatch

MIB = 2**20


class Crowded:
    """A transport that tells when it was looked at."""

    def __init__(self) -> None:
        self.is_full = False
        self.looked = threading.Event()
        self.fails = False

    def relieve(self, found: Traffic) -> None:
        self.looked.set()
        if self.fails:
            raise RuntimeError("a bug")

    def was_looked_at(self) -> bool:
        looked = self.looked.is_set()
        self.looked.clear()
        return looked


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """What this process seems to have; the last one counts."""
    has = [100 * MIB]
    monkeypatch.setattr("fdn.transports.zmq.watch.resident", lambda: has[-1])
    monkeypatch.setattr("fdn.transports.zmq.watch._SHARE", 0)
    return has


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> TransportWatch:
    monkeypatch.setattr("fdn.transports.zmq.watch._PAUSE_S", 3600)
    return TransportWatch()


def test_connections_are_looked_at_while_memory_grows(memory: list[int], watch: TransportWatch) -> None:
    crowded = Crowded()
    watch.add(crowded)
    watch.look()
    assert not crowded.was_looked_at()
    memory.append(120 * MIB)
    watch.look()
    assert crowded.was_looked_at()
    watch.look()
    assert not crowded.was_looked_at()
    memory.append(50 * MIB)  # given back: growth is seen from there
    watch.look()
    memory.append(60 * MIB)
    watch.look()
    assert crowded.was_looked_at()


def test_who_is_full_is_looked_at_until_there_is_room(memory: list[int], watch: TransportWatch) -> None:
    crowded = Crowded()
    watch.add(crowded)
    crowded.is_full = True
    for _ in range(3):
        watch.look()
        assert crowded.was_looked_at()
    watch.discard(crowded)
    watch.look()
    assert not crowded.was_looked_at()


def test_the_thread_goes_on_after_a_bug_and_ends_when_there_is_nothing_to_watch(
    memory: list[int], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("fdn.transports.zmq.watch._PAUSE_S", 0.001)
    watch, crowded = TransportWatch(), Crowded()
    crowded.is_full = crowded.fails = True
    watch.add(crowded)
    [thread] = [each for each in threading.enumerate() if each is watch.thread]
    for _ in range(2):
        assert crowded.looked.wait(60)
        crowded.looked.clear()
    assert "the check for unread data failed" in caplog.text
    watch.discard(crowded)
    thread.join(60)
    assert not thread.is_alive()
    again = Crowded()
    again.is_full = True
    watch.add(again)
    assert again.looked.wait(60)
    watch.discard(again)
