"""The stored data of every release opens, and the last release's manual holds. A missing file fails."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
LAST = HERE / "97aa6bf83"
# The parts of each release's archive. An empty name stands for all parts.
PARTS = {
    "30fc6cd": [""],
    "2b81f31b": [""],
    "453d22a0": ["killed", "stopped", "restored", "plain", "encrypted", "settings"],
    "7d94a01a": ["killed", "stopped", "backup", "histories", "outbox", "settings"],
    "ac953b2b": ["killed", "stopped", "backup", "settings", "histories"],
    "ae4fae5b": ["killed", "stopped", "backup", "late", "settings", "histories"],
    "44a80b53": ["killed", "stopped", "backup", "settings", "histories"],
    "97aa6bf83": ["killed", "stopped", "backup", "histories", "lossy"],
}


def assert_passes(*script):
    where = {"cwd": ROOT, "env": os.environ | {"PYTHONPATH": str(ROOT)}}
    with launch([sys.executable, *script], stdout=subprocess.PIPE, text=True, **where) as process:
        output, _ = process.communicate(timeout=400)
    assert process.returncode == 0, output
    assert output.splitlines()[-1].startswith("ok: ")


def stored_parts():
    for release, parts in PARTS.items():
        for part in parts:
            is_routine = part in ("", "killed", "settings", "histories") or release == LAST.name
            yield pytest.param(
                release, part, id=f"{release}-{part or 'all'}", marks=() if is_routine else pytest.mark.long
            )


def test_each_recorded_release_is_opened():
    assert {it.parent.name for it in HERE.glob("*/stored.tar.xz")} == {*PARTS}


@pytest.mark.parametrize(("release", "part"), [*stored_parts()])
def test_stored_data_opens_whole_and_its_work_goes_on(release, part):
    assert_passes(HERE / release / "open_stored.py", *part.split())


def test_each_name_of_the_last_manual_exists_or_is_in_the_changelog():
    assert len((LAST / "names.txt").read_text("utf-8").splitlines()) == 2704
    assert_passes(LAST / "documented_names.py", "--compare", LAST / "names.txt")
