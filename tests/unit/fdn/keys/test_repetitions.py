import types

import pytest

from fdn.keys.repetitions import OF_ONE_MAX, Repetitions


def test_the_same_is_new_once_a_minute(monkeypatch: pytest.MonkeyPatch):
    now = 1000.0
    monkeypatch.setattr("fdn.keys.repetitions.time", types.SimpleNamespace(monotonic=lambda: now))
    said = Repetitions()
    assert said.is_new("n1", "a")
    assert not said.is_new("n1", "a")
    assert said.is_new("n1", "b")
    assert said.is_new("n2", "a")
    now += 60
    assert said.is_new("n1", "a")


def test_nobody_fills_a_log_with_ever_new_things():
    said = Repetitions()
    assert sum(said.is_new("n1", str(number)) for number in range(1000)) == OF_ONE_MAX
    assert said.is_new("n2", "a")


def test_what_is_remembered_is_bounded():
    said = Repetitions()
    for number in range(10_000):
        assert said.is_new(str(number))
    assert len(said._said) == 256
    assert len(said._counts) <= 4096
