"""Figures that the page on failure detection names are those of the code."""

import re

import pytest

from fdn.topologies.swim import SwimSettings
from tests.docs.snippets import ROOT

DESIGN = (ROOT / "docs" / "explanation" / "failures.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("preset", ["local", "lan", "wan"])
def test_presets(preset: str):
    made: SwimSettings = getattr(SwimSettings, preset)()
    (row,) = re.findall(rf"^\| `{preset}`.*?\| (\S+ \w+) \| (\S+ \w+) \| (\d+) intervals \|$", DESIGN, re.MULTILINE)
    assert row == (shown(made.probe_interval_s), shown(made.ack_timeout_s), str(made.suspicion_multiplier))


def shown(seconds: float) -> str:
    return f"{seconds:g} s" if seconds >= 1 else f"{seconds * 1000:g} ms"
