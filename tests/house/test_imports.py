"""`import fdn` is light, and works beside a user's modules of any name."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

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


def test_fdn_works_beside_modules_named_like_its_lower_packages(tmp_path):
    (tmp_path / "transports.py").write_text("mine = True")
    (tmp_path / "consensus.py").write_text("mine = True")
    (tmp_path / "topologies").mkdir()
    (tmp_path / "topologies/__init__.py").touch()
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
        ("fdn.sync.Node", "fdn.client.core"),
        ("fdn.sync.Client", "traceback"),
        ("import fdn.cli", "fdn.settings tempfile"),
        ("import fdn.cli.log_setup, fdn.services.metrics.process", "psutil rich"),
    ],
)
def test_a_start_loads_no_module_that_it_does_not_need(code, unwanted):
    loaded = python(f"import sys, fdn; {code}; print(*sys.modules)", ROOT, isolated=True).stdout.split()
    assert "fdn" in loaded
    assert not set(loaded) & set(unwanted.split())
