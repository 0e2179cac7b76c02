"""The subcommands `check`, which runs the static checks, and `test`, which runs them and then pytest."""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NoReturn

from tools.progress import Step
from tools.testing import coverage_report, foundation_ledger
from tools.testing.selection import changed_files, quick_files

__all__ = ("CHECKS", "become_pytest", "check", "long_tests", "runs_core", "test")

_BIN: Final = Path(sys.executable).parent

CHECKS: Final = {
    "format (ruff)": (sys.executable, "-m", "ruff", "format", "--check", "--output-format", "concise", "."),
    "lint (ruff)": (sys.executable, "-m", "ruff", "check", "--output-format", "concise", "."),
    "types (mypy, strict)": (sys.executable, "-m", "mypy"),
    "import contracts (import-linter)": (str(_BIN / "lint-imports"), "--no-logo"),
    "parts (none imports another part's inside)": (sys.executable, "-m", "tools.testing.part_imports"),
    "retry loops (only the port has one)": (sys.executable, "-m", "tools.testing.retry_loops"),
    "names (no retired word)": (sys.executable, "-m", "tools.testing.retired_words"),
    "layout (every module: __all__, docstring)": (
        *(sys.executable, "-m", "pytest", "-q", "--no-header", "tests/house/test_layout.py"),
    ),
}

_WORKERS: Final = 4  # they fill two cores, because many tests wait for processes
_QUICK_WORKERS: Final = 2  # short tests never wait, and each worker imports every test file
_CORE_WORKERS: Final = 3
_OWN_FLAGS: Final = ("--all", "--coverage", "--no-check", "--quick", "--rest")
_CHOOSING: Final = ("--all", "--rest", "--quick", "--long", "--record-durations", "-k", "-m", "--lf", "--last-failed")


def check(root: Path, arguments: Sequence[str] = (), meanwhile: Callable[[], None] = lambda: None) -> int:
    """Run all checks at once, beside `meanwhile`, and print the wait for each. Returns 1 when any check failed."""
    if arguments:
        print(f"tools: check takes no arguments, got {' '.join(arguments)!r}", file=sys.stderr)
        return 2
    failed = 0
    with contextlib.ExitStack() as stack:
        running = []
        for title, command in CHECKS.items():
            output = stack.enter_context(tempfile.TemporaryFile("w+", errors="replace"))
            process = subprocess.Popen(command, cwd=root, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            stack.callback(stack.enter_context(process).terminate)
            running.append((title, process, output))
        meanwhile()
        for title, process, output in running:
            step = Step(title, sys.stdout)
            step.over("FAILED" if process.wait() else "ok")
            if process.returncode:
                failed += 1
                output.seek(0)
                print(output.read())
    ledger, missing = foundation_ledger.summary(root)
    print(f"behaviours of Foundation 1.x: {ledger}")
    if failed:
        print(f"{failed} of {len(CHECKS)} checks failed; what ruff can mend by itself:")
        print("    .venv/bin/ruff check --fix . && .venv/bin/ruff format .")
    return 1 if failed or missing else 0


def test(root: Path, arguments: Sequence[str], install: Callable[[], None], python: str = "") -> int:  # noqa: PT028
    """Check while `install` runs. Then become pytest, so that its exit status is ours.

    Arguments go to pytest, except those of `_OWN_FLAGS`. `-n0` runs the tests in one process.
    `python` is the interpreter of the tests, if it is not this one.
    """
    if "--no-check" in arguments:
        install()
    elif check(root, meanwhile=install):
        print("the tests were not run; `python3 -m tools test --no-check` runs them all the same")
        return 1
    workers, chosen = _WORKERS, []
    if "--quick" in arguments:
        workers, chosen = _QUICK_WORKERS, quick_files(root, changed_files(root))
    elif "--rest" in arguments:
        chosen = ["--part=rest"]
    elif runs_core(arguments):
        workers, chosen = _CORE_WORKERS, ["--part=core"]
    options = [*_in_parallel(workers), *_for_pytest(arguments), *chosen]
    if "--coverage" in arguments:
        return coverage_report.measure(root, [python or sys.executable, "-m", "pytest", *options])
    return become_pytest(root, options, python)


def runs_core(arguments: Sequence[str]) -> bool:
    """Return whether `test` runs the core of the suite, because no argument chooses tests from the whole suite."""
    return not any(word.startswith(_CHOOSING) or _names_tests(word) for word in arguments)


def long_tests(root: Path, arguments: Sequence[str]) -> int:
    """Run every case of the tests that are marked `long`."""
    return become_pytest(root, ["--long", "-m", "long", *_in_parallel(_WORKERS), *arguments])


def _names_tests(word: str) -> bool:
    return not word.startswith("-") and (word == "." or "tests" in Path(word).parts)


def _for_pytest(arguments: Sequence[str]) -> list[str]:
    return [word for word in arguments if word not in _OWN_FLAGS]


def _in_parallel(workers: int) -> tuple[str, ...]:
    """Files go out in the given order, so short unit tests come last and no worker ends alone."""
    return "--numprocesses", str(workers), "--dist", "loadgroup", "--no-loadscope-reorder"


def become_pytest(root: Path, arguments: Sequence[str], python: str = "") -> NoReturn:
    """Replace this process by pytest, started in `root`."""
    os.chdir(root)
    sys.stdout.flush()
    os.execv(python or sys.executable, [python or sys.executable, "-m", "pytest", *arguments])
