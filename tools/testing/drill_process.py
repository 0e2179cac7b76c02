"""Runs tests in a new process that imports patched modules in place of the checkout's. `sim mutants` uses it.

This module imports nothing of the product, so that the product's first import in the process sees the patch.
"""

import concurrent.futures
import importlib.abc
import importlib.util
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

__all__ = ("CaseResult", "run_tests")

# A fork server imports these once, which halves the cost of a short test.
_PRELOADED: Final = [__name__, "pytest_timeout", "hypothesis", "asyncio", "sqlite3", "unittest.mock", "msgspec", "zmq"]
_OPTIONS: Final = ("--long", "--assert=plain", "--tb=native", "-p", "no:cacheprovider", "-p", "pytest_timeout")
_XDIST_MARKER: Final = ("-o", "markers=xdist_group\nslow\nlong")  # tests/conftest.py sets it, and xdist is not loaded


class CaseResult(NamedTuple):
    """The result of one test case, or of a file that could not be collected.

    Attributes:
        id: The node id of pytest.
        outcome: `passed`, `failed`, or `error` if the case was skipped or has failed outside its function.
        reason: One line that describes the failure.
        details: The traceback and the captured logs.
    """

    id: str
    outcome: str
    reason: str
    details: str


def run_tests(root: Path, tests: Sequence[str], patched_files: Path | None = None) -> list[CaseResult]:
    """Run tests by their node ids. With `patched_files`, a folder shaped like `root`, stop at the first failure."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED)
    # In a shared folder, parallel runs of pytest race to delete old runs, and the loser's warning is an error.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temp,
        concurrent.futures.ProcessPoolExecutor(1, context) as process,
    ):
        return process.submit(_run_here, root, tests, patched_files, temp).result()


def _run_here(root: Path, tests: Sequence[str], patched_files: Path | None, temp: str) -> list[CaseResult]:
    os.chdir(root)
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.dont_write_bytecode = False  # or each process would compile the product
    options = [*_OPTIONS, *_XDIST_MARKER, f"--basetemp={temp}/run"]
    if patched_files is not None:
        sys.meta_path.insert(0, _PatchedFinder(root, patched_files))
        options.append("--exitfirst")
    recorder = _CaseRecorder()
    pytest.main([*options, *tests], plugins=[recorder])
    return recorder.results


class _PatchedFinder(importlib.abc.MetaPathFinder):
    """Matches modules by their files, because `consensus/` is imported as `fdn.consensus`."""

    def __init__(self, root: Path, folder: Path) -> None:
        self._patched = {(root / it.relative_to(folder)).resolve(): it for it in folder.rglob("*.py")}
        self._stems = {it.stem for it in self._patched}

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if name.rpartition(".")[2] not in self._stems:
            return None
        original = PathFinder.find_spec(name, path)
        file = original and original.origin and self._patched.get(Path(original.origin).resolve())
        return importlib.util.spec_from_file_location(name, file) if file else None


class _CaseRecorder:
    """A plugin of pytest."""

    def __init__(self) -> None:
        self.results: list[CaseResult] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._record(report, "error", report.longreprtext.rpartition("\n")[2])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
        report = yield
        if call.excinfo is not None:
            outcome = "failed" if report.failed and call.when == "call" else "error"
            self._record(report, outcome, _describe(call.excinfo, item.path))
        elif call.when == "call":
            self._record(report, "passed", "")
        return report

    def _record(self, report: pytest.CollectReport | pytest.TestReport, outcome: str, reason: str) -> None:
        self.results.append(CaseResult(report.nodeid, outcome, reason, f"{report.longreprtext}\n{report.caplog}"))


def _describe(failure: pytest.ExceptionInfo[BaseException], test_file: Path) -> str:
    """Return the error, or the line of the test if an assertion has no message."""
    own = [entry for entry in failure.traceback if entry.path == test_file]
    text = failure.exconly() if str(failure.value) or not own else str(own[-1].statement)
    return " ".join(text.split())
