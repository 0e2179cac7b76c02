import os
import sys
import time

import pytest

from fdn.bench import pauses
from fdn.bench.pauses import PauseDetector, merged, paused_seconds


def test_overlapping_pauses_are_one() -> None:
    assert merged([(5.0, 6.0), (1.0, 2.0), (1.5, 3.0), (3.0, 3.5), (1.2, 1.3)]) == [(1.0, 3.5), (5.0, 6.0)]
    assert merged([]) == []


def test_within_sums_the_pauses_between_two_times() -> None:
    found = [(1.0, 2.0), (3.0, 5.0)]
    assert paused_seconds(found, 0.0, 10.0) == 3.0
    assert paused_seconds(found, 1.5, 3.5) == 1.0
    assert paused_seconds(found, 2.0, 3.0) == 0.0
    assert paused_seconds([], 0.0, 10.0) == 0.0


def test_pauses_are_watched_for_the_duration_of_the_block() -> None:
    before = time.monotonic()
    with PauseDetector() as watching:
        pass
    after = time.monotonic()
    assert all(before < began < ended < after for began, ended in watching.found)
    assert watching.watched or not watching.found
    assert all(witness.returncode is not None for witness in watching._probes)


@pytest.mark.skipif(sys.platform != "linux", reason="has no such priorities")
def test_without_the_right_to_it_nobody_watches(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*arguments: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "sched_setscheduler", refuse)
    monkeypatch.setattr(os, "sched_setaffinity", lambda process, processors: None)
    monkeypatch.setattr(sys, "argv", ["pauses", "0"])
    pauses.main()
    assert capsys.readouterr().out == ""
