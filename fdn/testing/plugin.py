"""The pytest plugin: the fixtures `cluster` and `eager_tasks`, and the nodes' logs in the report of a failed test."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from pathlib import Path

    from fdn.testing.processes import ProcessCluster

__all__ = ("cluster", "eager_tasks", "pytest_runtest_makereport")

_clusters: "pytest.StashKey[list[ProcessCluster]]" = pytest.StashKey()


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: "Path") -> "Iterator[ProcessCluster]":
    """An `fdn.testing.ProcessCluster`: real nodes as processes, which are all killed when the test ends.

    Start nodes with `one, two, three = cluster(3, app="shop:app")`. `faults=True` enables `cut`, `heal`, `slow` and
    `lossy`.
    """
    # Imported late: every test run loads this module where fdn is installed.
    from fdn.testing.processes import ProcessCluster

    with ProcessCluster(tmp_path / "cluster") as running:
        request.node.stash.setdefault(_clusters, []).append(running)
        yield running


@pytest.fixture
def eager_tasks() -> Iterator[list[Any]]:
    """The list of the tasks that the test submits. Each runs at once, without a node: `fdn.testing.eager_tasks`."""
    from fdn.testing import eager

    with eager.eager_tasks() as tasks:
        yield tasks


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: "pytest.CallInfo[None]") -> Any:
    """Add the end of each node's log to the report of a failed test."""
    report: pytest.TestReport = yield
    if report.failed and report.when != "teardown":
        for running in item.stash.get(_clusters, []):
            report.sections += [(f"log of {what}", log) for what, log in running.logs()]
    return report
