"""Our own suite uses what users get: the fixture `cluster`, from `fdn.testing`."""

import os
from pathlib import Path

import hypothesis
import pytest

from tools import components

os.environ["PATH"] += (
    f":{components.own_path(Path(__file__).parents[1])}"  # etcd, say, if it was unpacked for the tests
)
# The same examples each time, and none is too slow: `--hypothesis-profile=default` looks for new ones.
hypothesis.settings.load_profile("ci")
pytest_plugins = ["fdn.testing.plugin", "tests.hosts.table", "tests.interop.table"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="write what scripts in testdata/ do now; read the diff")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests that start processes run one after another; beside them those of the house and its documents, and those of
    single modules, a file at a time.
    """
    here = Path(__file__).parent
    for item in items:
        room = item.path.relative_to(here).parts[0]
        group = {"unit": str(item.path), "docs": "house", "house": "house", "hosts": "hosts"}.get(room, "processes")
        item.add_marker(pytest.mark.xdist_group(group))
