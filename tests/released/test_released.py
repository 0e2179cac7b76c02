"""Programs and stored data of the released version work with this one. A missing file fails."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent


def assert_passes(*script):
    command = [sys.executable, *script]
    with subprocess.Popen(command, cwd=HERE.parents[1], stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            output, _ = process.communicate(timeout=200)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, output
    assert output.splitlines()[-1].startswith("ok: ")


def test_stored_data_opens_whole(tmp_path):
    copy = shutil.copytree(HERE, tmp_path / "released")
    subprocess.run(["tar", "-xf", "stored.tar.xz"], cwd=copy, check=True, timeout=60)
    assert_passes(copy / "open_stored.py")


def test_released_program_runs():
    assert_passes(HERE / "api_program.py")


def test_no_name_parameter_flag_or_setting_changed():
    assert len((HERE / "api.txt").read_text().splitlines()) == 4327
    assert_passes(HERE / "make_api.py", "--compare", HERE / "api.txt")
