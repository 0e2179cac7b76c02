"""`test --released`, on a small repository whose one commit stands for a release."""

import subprocess
import sys

import pytest

from tools.testing import released

TESTS = """
import fdn
from fdn import LIMIT, inner
from fdn.inner import (
    Node, deleted
)
from tests.shared import clean, prying

TABLE = [deleted]

def test_default(plain): assert LIMIT == clean() == plain
def test_documented_class(): assert Node
def test_inner_module(): assert not inner
def test_deleted_name(): assert not TABLE
def test_private_attribute(): assert fdn._state
def test_private_helper(): assert prying()
def test_private_fixture(inside): assert inside
def test_patch(monkeypatch): monkeypatch.setattr("fdn.inner.gone", 1)
"""
FILES = {
    "docs/reference/api.md": "## `fdn.Node`\n",
    "fdn/__init__.py": "LIMIT = 5\n",
    "fdn/inner.py": "Node = deleted = 1\n",
    "tests/conftest.py": "import pytest\n@pytest.fixture\ndef plain(): return 5\n@pytest.fixture\ndef inside(): a._b\n",
    "tests/shared.py": "def clean(): return 5\ndef prying(): return clean._state\n",
    "tests/test_a.py": TESTS,
    "tests/house/test_layout.py": "def test_layout(): assert False\n",
    **{f"{package}/__init__.py": "" for package in ("transports", "topologies", "consensus")},
}


@pytest.mark.parametrize(
    ("product", "listed", "status", "summary"),
    [
        ("LIMIT = 5", [], 0, "2 passed"),
        ("LIMIT = 6", [], 1, "1 failed, 1 passed"),
        ("", [], 2, "1 error"),
        ("LIMIT = 6", ["test_a.py::test_default"], 0, "1 passed, 1 xfailed"),
        ("LIMIT = 5", ["test_a.py::test_default"], 1, "1 failed, 1 passed"),
    ],
)
def test_only_public_tests_judge_todays_product(
    product, listed, status, summary, tmp_path, capfd, pytestconfig, monkeypatch
):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    plugin = "tests/released/differences.py"
    differences = (pytestconfig.rootpath / plugin).read_text()
    for name, text in (FILES | {plugin: differences}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for command in ("init", "add .", "-c user.name=test -c user.email=test@example.com commit -m release"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=tmp_path, text=True)[:8]
    by_release = {commit: {"wrong": listed}, "other": {"wrong": ["test_a.py::test_documented_class"]}}
    (tmp_path / plugin).write_text(f"{differences}DIFFERENCES = {by_release}\n")
    (tmp_path / "fdn/__init__.py").write_text(product)
    (tmp_path / "fdn/inner.py").write_text("Node = 1\n")
    assert released.run(tmp_path, "HEAD", [sys.executable, "-m", "pytest", "-q"]) == status
    assert capfd.readouterr().out.splitlines()[-1].startswith(summary)
