"""Programs and stored data of the released versions work with this one. A missing file fails."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
SECOND = HERE / "2b81f31b"
THIRD = HERE / "453d22a0"
FOURTH = HERE / "7d94a01a"
FIFTH = HERE / "ac953b2b"
SIXTH = HERE / "ae4fae5b"
SEVENTH = HERE / "44a80b53"


def assert_passes(*script):
    command = [sys.executable, *script]
    where = {"cwd": HERE.parents[1], "env": os.environ | {"PYTHONPATH": str(HERE.parents[1])}}
    with launch(command, stdout=subprocess.PIPE, text=True, **where) as process:
        output, _ = process.communicate(timeout=200)
    assert process.returncode == 0, output
    assert output.splitlines()[-1].startswith("ok: ")


def test_stored_data_opens_whole(tmp_path):
    copy = shutil.copytree(HERE, tmp_path / "released", ignore=shutil.ignore_patterns("[0-9a-f]" * 8, "__pycache__"))
    subprocess.run(["tar", "-xf", "stored.tar.xz"], cwd=copy, check=True, timeout=60)
    assert_passes(copy / "open_stored.py")


def test_stored_streams_configuration_and_alerts_open_whole():
    assert_passes(SECOND / "open_stored.py", "--only", "killed")


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("part", ["killed", "stopped", "restored", "plain", "encrypted", "settings"])
def test_stored_work_and_backups_open_whole_and_go_on(part):
    assert_passes(THIRD / "open_stored.py", part)


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("part", ["killed", "stopped", "backup", "histories", "outbox", "settings"])
def test_workflows_in_mid_run_histories_and_the_outbox_open_whole(part):
    assert_passes(FOURTH / "open_stored.py", part)


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("part", ["killed", "stopped", "backup", "settings", "histories"])
def test_ended_timers_spellings_of_keys_and_answers_to_orders_open_whole(part):
    assert_passes(FIFTH / "open_stored.py", part)


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("part", ["killed", "stopped", "backup", "late", "settings", "histories"])
def test_unset_fields_cancelled_steps_and_discarded_histories_open_whole(part):
    assert_passes(SIXTH / "open_stored.py", part)


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("part", ["killed", "stopped", "backup", "settings", "histories"])
def test_structured_arrays_replaced_arguments_and_receipts_open_whole(part):
    assert_passes(SEVENTH / "open_stored.py", part)


@pytest.mark.parametrize(
    "kit", [pytest.param(HERE, id="30fc6cd"), SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH], ids=lambda it: it.name
)
def test_released_program_runs(kit):
    assert_passes(kit / "api_program.py")


def test_no_name_parameter_flag_or_setting_changed():
    files = [HERE / "api.txt", SECOND / "api.txt"]
    assert [len(file.read_text().splitlines()) for file in files] == [4327, 3120]
    assert_passes(SECOND / "make_api.py", "--compare", *files)


def test_no_name_request_route_or_metric_of_453d22a0_changed(tmp_path):
    lines = (THIRD / "api.txt").read_text().splitlines()
    assert len(lines) == 3882
    if sys.version_info >= (3, 14):
        # `Result` is a union. Before 3.14, Python gives a union a signature, although each call raises TypeError.
        lines = [
            it for it in lines if not it.startswith(("fdn.foundation.Result needs", "fdn.foundation.Result takes"))
        ]
        assert len(lines) == 3880
    (tmp_path / "api.txt").write_text("\n".join(lines))
    assert_passes(THIRD / "make_api.py", "--compare", tmp_path / "api.txt")


def test_no_name_request_route_or_problem_of_0_3_0_changed():
    files = [FOURTH / "api.txt", FIFTH / "api.txt"]
    assert [len(file.read_text().splitlines()) for file in files] == [710, 121]
    assert_passes(FIFTH / "make_api.py", "--compare", files[0], "--compare", files[1])


def test_no_name_warning_bridge_option_or_c_declaration_of_0_4_0_changed():
    assert len((SIXTH / "api.txt").read_text().splitlines()) == 441
    assert_passes(SIXTH / "make_api.py", "--compare", SIXTH / "api.txt")


def test_no_name_setting_bridge_counter_or_public_module_of_0_5_0_changed():
    assert len((SEVENTH / "api.txt").read_text().splitlines()) == 561
    assert_passes(SEVENTH / "make_api.py", "--compare", SEVENTH / "api.txt")
