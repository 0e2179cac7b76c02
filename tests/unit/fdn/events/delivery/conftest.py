"""The fixtures of acknowledged delivery."""

import pytest

from tests.unit.fdn.events.delivery.lossy import Line


@pytest.fixture
def line(monkeypatch: pytest.MonkeyPatch) -> Line:
    return Line(monkeypatch)
