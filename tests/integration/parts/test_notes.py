"""The `notes` example as a part of a copy of this checkout: one folder, and one entry in `fdn/parts.py`."""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fdn import sync
from fdn.keys.rules import Rule
from fdn.testing import eventually
from tests.integration.node.keyed import Keys
from tests.integration.parts.test_real_nodes import endpoint_of, launch

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
ENTRY = """\
    PartOf(
        "notes",
        "fdn.services.notes.part:NotesPart",
        requests=Requests("fdn.notes.", "fdn.services.notes.requests"),
        handle={"notes": "fdn.services.notes.api:Notes"},
        settings=("fdn.services.notes.settings:NotesSettings",),
        commands={"note": ("fdn.services.notes.commands", "Set the note of a node.")},
        page="fdn.services.notes.page",
        routes={"/notes": "reader"},
        record_bytes_max=64,
        drains_before="calls",
    ),
"""
FOUR_FACES = """
import asyncio, sys
import fdn, fdn.sync

async def on_asyncio():
    async with fdn.Node(name="a") as node, fdn.Client(node.endpoint, timeout=60) as client:
        for face in (node, client):
            await face.notes.set(repr(type(face)))
            assert await face.notes.all() == {"a": repr(type(face))}

with fdn.sync.Node(name="b") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
    assert "fdn.services.notes" not in sys.modules
    for face in (node, client):
        face.notes.set(repr(type(face)))
        assert face.notes.all() == {"b": repr(type(face))}
        try:
            face.notes.set(5)
        except fdn.BadRequest as error:
            print(error.message)
    from fdn.services.dashboard.feed_registry import FEEDS, browser_files

    async def ask(request, payload):
        return node.ask("b", request, payload)

    print(asyncio.run(FEEDS["notes"](ask, {})), b"./notes.js" in browser_files()["parts.js"])
asyncio.run(on_asyncio())

from tools.docs import face_types
print(face_types.stub())
"""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    copy = tmp_path_factory.mktemp("checkout")
    # With their times and caches, so that Python, ruff and mypy look only at the change.
    for name in ("fdn", "transports", "topologies", "consensus", "tools", "tests/compat", ".mypy_cache"):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy / name, symlinks=True)
    (copy / "tests/house").mkdir(parents=True)
    for name in ("setup.cfg", "pyproject.toml", "tests/house/test_layout.py"):
        shutil.copy2(ROOT / name, copy / name)
    shutil.copytree(Path(__file__).with_name("notes"), copy / "fdn/services/notes")
    parts = copy / "fdn/parts.py"
    parts.write_text(parts.read_text().removesuffix("]\n") + ENTRY + "]\n")
    return copy


def python(checkout, code):
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, timeout=230)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_the_checks_pass_and_the_manual_shows_the_entry(checkout):
    output = python(
        checkout, "import pathlib, tools.testing.checks as it; raise SystemExit(it.check(pathlib.Path.cwd()))"
    )
    assert "types (mypy, strict)" in output
    assert ENTRY in (ROOT / "CONTRIBUTING.md").read_text()


@pytest.mark.long
def test_the_handle_is_typed_in_four_api_variants_and_the_dashboard_has_the_page(checkout):
    output = python(checkout, FOUR_FACES)
    assert output.count("Expected `str`, got `int` - at `$.text`") == 2
    assert """{'notes': {'b': {'text': "<class 'fdn.sync.client.Client'>"}}} True""" in output
    assert output.count("def notes(self) -> Notes:") == output.count("def notes(self) -> BlockingNotes:") == 2
    assert "    def all(self) -> dict[str, str]:" in output


@pytest.mark.long
def test_the_command_the_setting_and_the_permission_work_on_real_nodes(checkout, cluster, tmp_path):
    (saved := tmp_path / "saved").mkdir()
    keys = Keys(tmp_path / "keys")
    keys.make("editor", "client")
    keys.set_rule(Rule("allow", "editor", "write", "notes"))
    keys.set_rule(Rule("allow", "editor", "admin", "node.work"))
    cluster.environment |= {"PYTHONPATH": str(checkout), "FDN_NOTES__FOLDER": str(saved), "FDN_HTTP": "127.0.0.1:0"}
    seed = endpoint_of(launch(cluster, keys.of("n1")))
    target = endpoint_of(two := launch(cluster, keys.of("n2"), seed))

    def note(user):
        cluster.environment["FDN_KEY_FILE"] = keys.of(user)
        return cluster.command("--join", target, "--timeout", "30s", "note", f"by {user}")

    def notes_at_n1():
        address = re.search(r"HTTP at http://([\d.:]+)", (cluster.folder / "n1.log").read_text())[1]
        with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", "/notes")
            return json.load(connection.getresponse())

    with sync.Client(target, key_file=keys.of("editor"), timeout=30) as client:

        def stats():
            return eventually("n2 counts", lambda: client.call("fdn.node.work", channel="coordination"))["parts"]

        assert "'shop' may not write 'notes'" in note("shop").stderr
        assert "notes" not in stats()
        assert note("editor").returncode == 0
        assert stats()["notes"] == {"writes": 1}
    assert eventually("n1 has the record of n2", notes_at_n1) == {"n2": "by editor"}
    two.terminate()
    two.wait(60)
    assert (saved / "n2").read_text() == "by editor"
    assert "notes, 0 of 1 left" in (cluster.folder / "n2.log").read_text()
