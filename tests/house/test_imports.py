"""`import fdn` is light, works beside a user's modules of any name, and keeps released module names."""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from fdn import _old_names

ROOT = Path(__file__).parents[2]


def python(code: str, *path: Path, cwd: Path | None = None, isolated: bool = False) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *(["-P"] if isolated else []), "-c", code],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, path))},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )


def test_users_modules_hide_the_aliases_and_fdn_works(tmp_path):
    (tmp_path / "transports.py").write_text("mine = True")
    (tmp_path / "consensus.py").write_text("mine = True")
    (tmp_path / "topologies").mkdir()  # no __init__.py, and one module is named like one of ours
    (tmp_path / "topologies/swim.py").write_text("mine = True")
    (tmp_path / "test_own.py").write_text(
        "import fdn.node, transports, consensus\nfrom topologies import swim\n"
        "def test_own(): assert transports.mine and consensus.mine and swim.mine"
    )
    done = python("import pytest; raise SystemExit(pytest.main(['-q']))", cwd=tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_folder_named_fdn_does_not_hide_the_package(tmp_path):
    (tmp_path / "fdn").mkdir()
    assert python("import fdn; fdn.App", cwd=tmp_path).stderr == ""


def test_top_level_alias_works_before_fdn_is_imported(tmp_path):
    code = "from transports.channel import Channel; import fdn.transports.channel as new; assert Channel is new.Channel"
    assert python(code, cwd=tmp_path).stderr == ""


def test_every_alias_gives_the_objects_of_its_target():
    for old in {*_old_names.MODULES, *_old_names.CLASSES}:
        alias = importlib.import_module(old)
        target = importlib.import_module(alias.__alias_of__)
        for name in alias.__all__:
            assert getattr(alias, name) is getattr(target, _old_names.CLASSES.get(old, {}).get(name, name))


def test_a_patch_of_an_alias_changes_its_target_until_it_is_undone():
    alias, target = map(importlib.import_module, ("fdn.config_file", "fdn.settings.config_file"))
    original = target.DEFAULT_FILES
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(alias, "DEFAULT_FILES", ())
        assert target.DEFAULT_FILES == ()
    with mock.patch("fdn.config_file.DEFAULT_FILES", ()):
        assert target.DEFAULT_FILES == ()
    assert alias.DEFAULT_FILES is target.DEFAULT_FILES is original


@pytest.mark.parametrize("name", ["fdn.nothing", "fdn.messaging.nothing", "transports.nothing"])
def test_unknown_module_is_not_found(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        importlib.import_module(name)


def test_import_brings_nothing_heavy():
    code = "import sys, json, fdn; print(json.dumps(sorted(sys.modules)))"
    loaded = set(json.loads(python(code, ROOT, isolated=True).stdout))
    heavy = {"asyncio", "blake3", "click", "msgpack", "msgspec", "numpy", "psutil", "structlog", "zmq"}
    assert not loaded & (heavy | {"fdn.transports", "fdn.topologies", "fdn.consensus", "fdn.node", "fdn.cli"})


def test_public_names_bring_neither_numpy_nor_the_terminal():
    code = "import sys, json, fdn; [getattr(fdn, name) for name in fdn.__all__]; print(json.dumps(sorted(sys.modules)))"
    done = python(code, ROOT, isolated=True)
    assert done.returncode == 0, done.stderr
    assert not set(json.loads(done.stdout)) & {"click", "numpy", "structlog", "fdn.cli"}


@pytest.mark.parametrize(
    ("code", "unwanted"),
    [
        ("fdn.Node, fdn.App", "fdn.runtime.control.control_plane fdn.topologies.swim statistics zmq"),
        ("import fdn.cli", "fdn.settings tempfile"),
        ("import fdn.cli.log_setup, fdn.services.metrics.process", "psutil rich"),
    ],
)
def test_a_start_loads_no_module_that_it_does_not_need(code, unwanted):
    loaded = python(f"import sys, fdn; {code}; print(*sys.modules)", ROOT, isolated=True).stdout.split()
    assert "fdn" in loaded
    assert not set(loaded) & set(unwanted.split())
