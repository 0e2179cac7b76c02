"""A running node never imports the files of another release."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

APP = """
import asyncio, fdn
app = fdn.App("shop")

def is_later():
    return hasattr(fdn, "LATER")

@app.service("releases")
async def releases(node: fdn.Node) -> list[bool]:
    in_worker = await asyncio.wrap_future(node.executor(local=True).submit(is_later))
    return [is_later(), in_worker]
"""

EMBEDDED = """
import os, shutil, fdn.sync

with fdn.sync.Node(data_dir=":temp:") as node:
    shutil.rmtree("site/fdn")
    try:
        node.kv.put("color", "red", timeout=200)
        from fdn.services.dashboard.feed_registry import browser_files
        print(*browser_files())
    except fdn.Error as error:
        print(error)
"""


@pytest.fixture
def package(tmp_path):
    return shutil.copytree(Path(fdn.__file__).parent, tmp_path / "site/fdn")


def install_later_release(package):
    """Make each module need the new `fdn/__init__.py`, as after a renaming of inner names."""
    for path in package.rglob("*.py"):
        with path.open("a") as file:
            file.write("LATER = True\n" if path == package / "__init__.py" else "from fdn import LATER\n")


@pytest.mark.long
def test_a_young_node_and_its_new_workers_keep_their_release_until_the_upgrade_restarts_them(package):
    package.with_name("shop.py").write_text(APP)
    with ProcessCluster(name="fdn", environment={"PYTHONPATH": str(package.parent)}) as cluster:
        (node,) = cluster(1, f"--bind=tcp://127.0.0.1:{free_port(4)}", app="shop:app")
        install_later_release(package)
        with node.client(200) as client:
            assert client.call("releases") == [False, False]
            client.kv.put("color", "red")
        done = cluster.command("upgrade", "run", "--yes", "--watch=1s", "--join", node.endpoint, timeout_s=400)
        assert done.returncode == 0, done.stdout + done.stderr
        with node.client(200) as client:
            assert client.call("releases") == [True, True]
        assert "LATER" not in node.log


@pytest.mark.long
@pytest.mark.parametrize(("temporary", "expected"), [(".", "tasks.js"), ("missing", "restart this node")])
def test_a_node_loads_deleted_files_from_its_copy_or_asks_for_a_restart(package, tmp_path, temporary, expected):
    variables = os.environ | {"PYTHONPATH": str(package.parent), "TMPDIR": str(tmp_path / temporary)}
    command = [sys.executable, "-c", EMBEDDED]
    assert expected in subprocess.check_output(command, cwd=tmp_path, env=variables, text=True, timeout=400)
