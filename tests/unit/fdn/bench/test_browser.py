"""The driver's failures. tests/integration/dashboard/test_page.py uses it with the real browser."""

import pytest

import fdn
from fdn.bench import browser


@pytest.mark.parametrize(
    ("script", "timeout_s", "message"),
    [(None, 30, "not installed"), ("head -c 1 <&3", 30, "exited during"), ("cat <&3", 0.01, "did not answer")],
)
def test_a_missing_dead_or_silent_browser_is_an_error(script, timeout_s, message, tmp_path, monkeypatch):
    program = tmp_path / "chromium"
    if script:
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o700)
    monkeypatch.setattr(browser, "_PROGRAMS", (str(program),))
    with pytest.raises(fdn.Error, match=message), browser.Browser(timeout_s):
        pass
