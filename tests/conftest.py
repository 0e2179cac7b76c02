"""Our own suite uses what users get: the fixture `cluster`, from `fdn.testing`."""

import collections
import fcntl
import gc
import itertools
import os
import shutil
import sys
import threading
from pathlib import Path

import hypothesis
import pytest

from tools.testing import components

os.environ["PATH"] += (
    f":{components.own_path(Path(__file__).parents[1])}"  # etcd, say, if it was unpacked for the tests
)
# Processes that tests start get no threads that spin while idle.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("ERL_AFLAGS", "+sbwt none +sbwtdcpu none +sbwtdio none")
# The same examples each time, and none is too slow: `--hypothesis-profile=default` looks for new ones.
hypothesis.settings.load_profile("ci")
pytest_plugins = ["fdn.testing.plugin", "tests.hosts.table", "tests.interop.table", "tools.testing.core"]
# These files hold `own_interfaces`. On one worker, none of them waits for another.
SHARE_A_LOCK = ("integration/dashboard/", "integration/test_pods.py")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="write what scripts in testdata/ do now; read the diff")
    parser.addoption("--long", action="store_true", help="also run every case of the tests that are marked long")
    parser.addoption("--record-durations", action="store_true", help="write tests/durations.txt")


def long_cases(items):
    for _, cases in itertools.groupby(items, lambda item: item.nodeid.partition("[")[0]):
        for index, case in enumerate(cases):
            mark = case.get_closest_marker("long")
            if mark and (not mark.kwargs or index % mark.kwargs["keep_one_in"]):
                yield case


@pytest.hookimpl(tryfirst=True)  # xdist reads the marks in its own hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The tests of one file run on one worker, and files run beside each other. `hosts/` counts as one file."""
    if not config.getoption("--long"):
        left_out = set(long_cases(items))
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
    for file, tests in itertools.groupby(items, lambda item: item.path):
        path = file.relative_to(Path(__file__).parent)
        shared = "hosts" if path.parts[0] == "hosts" else "interfaces" if str(path).startswith(SHARE_A_LOCK) else ""
        group = pytest.mark.xdist_group(shared or str(path))
        for item in tests:
            item.add_marker(group)


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    if config.getoption("--record-durations"):
        seconds = collections.Counter()
        for report in itertools.chain.from_iterable(terminalreporter.stats.values()):
            if isinstance(report, pytest.TestReport):
                seconds[report.location[0]] += report.duration
        rows = [("all files", seconds.total()), *(row for row in seconds.most_common() if row[1] >= 2)]
        Path(__file__).with_name("durations.txt").write_text("".join(f"{total:6.0f} {name}\n" for name, total in rows))


def pytest_collectstart() -> None:
    gc.disable()  # nearly all that is collected lives until the run ends


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """One worker at a time imports a file: the first rewrites its assertions, and the others read the cached result."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    gc.enable()
    gc.set_threshold(10_000)  # simulations allocate millions of short-lived objects
    gc.collect()
    gc.freeze()  # or each full garbage collection walks all collected tests, and stalls the nodes under test


@pytest.fixture(scope="module", autouse=True)
def hidden_opentelemetry():
    """Hide the SDK that another file has imported. Nodes would get an observer, and skip their default path."""
    sys.modules.pop("opentelemetry.sdk.trace", None)


@pytest.fixture(scope="module", autouse=True)
def own_garbage():
    """Report an unclosed resource in the file that left it. Keep later collections short, or they stall real nodes."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def own_clients():
    """Report an open blocking client in the file that left it, and not in a later test that counts threads."""
    before = set(threading.enumerate())
    yield
    started = [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("fdn-client")]
    for thread in started:
        thread.join(10)
    assert not [thread.name for thread in started if thread.is_alive()]


@pytest.fixture(scope="session", autouse=True)
def nested_temp_root(tmp_path_factory):
    """Give each pytest that a test starts a private root. In the shared root, it deletes earlier suites for minutes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTEST_DEBUG_TEMPROOT", str(tmp_path_factory.mktemp("in", numbered=False)))
        yield


@pytest.fixture(scope="session")
def postgres():
    from tools.testing.postgres import Postgres, missing_postgres

    if reason := missing_postgres():
        pytest.skip(reason)
    with Postgres() as server:
        yield server


@pytest.fixture(scope="session")
def mypy_options(tmp_path_factory, pytestconfig):
    """The project's strict settings, and a copy of the cache that `tools check` has filled."""
    root, cache = pytestconfig.rootpath, tmp_path_factory.mktemp("mypy")
    if (root / ".mypy_cache").is_dir():
        shutil.copytree(root / ".mypy_cache", cache, dirs_exist_ok=True)
    return [f"--config-file={root / 'pyproject.toml'}", f"--cache-dir={cache}"]
