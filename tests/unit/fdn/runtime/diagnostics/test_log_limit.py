import io
import logging
import types

import pytest

from fdn.runtime.diagnostics.log_limit import LogLimit


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """What the clock says; the last one counts."""
    times = [1000.0]
    monkeypatch.setattr("fdn.runtime.diagnostics.log_limit.LINES_MAX", 3)
    monkeypatch.setattr("fdn.runtime.diagnostics.log_limit.time", types.SimpleNamespace(monotonic=lambda: times[-1]))
    return times


def written(limit: LogLimit, *names: str) -> list[str]:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.addFilter(limit)
    for number, name in enumerate(names):
        record = logging.LogRecord(name, logging.WARNING, f"{name}.py", 7, "%s says %d", (name, number), None)
        handler.handle(record)
    return stream.getvalue().splitlines()


def test_a_place_that_writes_without_end_is_silenced_for_the_rest_of_the_minute(now: list[float]) -> None:
    limit = LogLimit()
    assert written(limit, *["fdn.a"] * 5, "fdn.b") == [
        "fdn.a says 0",
        "fdn.a says 1",
        "fdn.a says 2 (no more like this for up to a minute)",
        "fdn.b says 5",
    ]
    now.append(1030.0)
    assert written(limit, "fdn.a") == []
    now.append(1061.0)
    assert written(limit, "fdn.a", "fdn.a") == ["fdn.a says 0 (3 like this were not written)", "fdn.a says 1"]
    limit.flush()


def test_held_back_lines_are_reported_without_a_further_line(now: list[float], caplog) -> None:
    limit = LogLimit()
    written(limit, *["fdn.a"] * 5)
    limit.flush()
    assert caplog.messages == ["2 log lines of fdn.a.py:7 were not written"]


def test_other_loggers_are_not_limited(now: list[float]) -> None:
    assert len(written(LogLimit(), *["shop"] * 50, *["fdnx"] * 50)) == 100
