"""Who looks at what nobody has read, and when."""

import threading

import pytest

from fdn.transports.zmq.unread_limit import Traffic
from fdn.transports.zmq.unread_watchdog import UnreadWatchdog

MIB = 2**20


class Crowded:
    """A transport that tells when it was looked at."""

    def __init__(self) -> None:
        self.is_full = False
        self.has_run = threading.Event()
        self.fails = False

    def close_flooders(self, found: Traffic) -> None:
        self.has_run.set()
        if self.fails:
            raise RuntimeError("a bug")

    def was_looked_at(self) -> bool:
        looked = self.has_run.is_set()
        self.has_run.clear()
        return looked


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """What this process seems to have; the last one counts."""
    has = [100 * MIB]
    monkeypatch.setattr("fdn.transports.zmq.unread_watchdog.resident", lambda: has[-1])
    monkeypatch.setattr("fdn.transports.zmq.unread_watchdog._COOLDOWN_FACTOR", 0)
    return has


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> UnreadWatchdog:
    monkeypatch.setattr("fdn.transports.zmq.unread_watchdog._INTERVAL_S", 3600)
    return UnreadWatchdog()


def test_connections_are_looked_at_while_memory_grows(memory: list[int], watch: UnreadWatchdog) -> None:
    crowded = Crowded()
    watch.add(crowded)
    watch.check()
    assert not crowded.was_looked_at()
    memory.append(120 * MIB)
    watch.check()
    assert crowded.was_looked_at()
    watch.check()
    assert not crowded.was_looked_at()
    memory.append(50 * MIB)  # given back: growth is seen from there
    watch.check()
    memory.append(60 * MIB)
    watch.check()
    assert crowded.was_looked_at()


def test_a_full_socket_is_polled_until_it_has_capacity(memory: list[int], watch: UnreadWatchdog) -> None:
    crowded = Crowded()
    watch.add(crowded)
    crowded.is_full = True
    for _ in range(3):
        watch.check()
        assert crowded.was_looked_at()
    watch.discard(crowded)
    watch.check()
    assert not crowded.was_looked_at()


def test_the_thread_goes_on_after_a_bug_and_ends_when_there_is_nothing_to_watch(
    memory: list[int], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("fdn.transports.zmq.unread_watchdog._INTERVAL_S", 0.001)
    watch, crowded = UnreadWatchdog(), Crowded()
    crowded.is_full = crowded.fails = True
    watch.add(crowded)
    [thread] = [each for each in threading.enumerate() if each is watch.thread]
    for _ in range(2):
        assert crowded.has_run.wait(60)
        crowded.has_run.clear()
    assert "the check for unread data failed" in caplog.text
    watch.discard(crowded)
    thread.join(60)
    assert not thread.is_alive()
    again = Crowded()
    again.is_full = True
    watch.add(again)
    assert again.has_run.wait(60)
    watch.discard(again)
