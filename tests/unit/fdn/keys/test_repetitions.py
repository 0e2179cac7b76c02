import types

import pytest

from fdn.keys.log_suppression import ENTRIES_PER_PEER_MAX, PeerLogSuppressor


def test_the_same_is_new_once_a_minute(monkeypatch: pytest.MonkeyPatch):
    now = 1000.0
    monkeypatch.setattr("fdn.keys.log_suppression.time", types.SimpleNamespace(monotonic=lambda: now))
    said = PeerLogSuppressor()
    assert said.is_new("n1", "a")
    assert not said.is_new("n1", "a")
    assert said.is_new("n1", "b")
    assert said.is_new("n2", "a")
    now += 60
    assert said.is_new("n1", "a")


def test_ever_new_entries_cannot_flood_a_log():
    said = PeerLogSuppressor()
    assert sum(said.is_new("n1", str(number)) for number in range(1000)) == ENTRIES_PER_PEER_MAX
    assert said.is_new("n2", "a")


def test_remembered_entries_are_bounded():
    said = PeerLogSuppressor()
    for number in range(10_000):
        assert said.is_new(str(number))
    assert len(said._logged_at) == 256
    assert len(said._counts) <= 4096
