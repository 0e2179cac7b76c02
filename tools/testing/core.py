"""Divides the suite into the core, which `python3 -m tools test` runs, and the rest. `tests/core.txt` lists the core.

This module is a plugin of pytest. Each test belongs to exactly one of the two parts.
"""

import collections
import fnmatch
import functools
from pathlib import Path
from typing import Final

import pytest

__all__ = ("LIST", "is_core", "left_out", "patterns_of")

LIST: Final = "tests/core.txt"


@functools.cache
def patterns_of(root: Path) -> tuple[str, ...]:
    """Return the lines of the list, without its comments."""
    lines = (root / LIST).read_text(encoding="utf-8").splitlines()
    return tuple(line for line in lines if line and not line.startswith("#"))


@functools.cache
def is_core(root: Path, file: str, function: str = "") -> bool:
    """Return whether a test file or function belongs to the core. The last pattern that matches decides."""
    for pattern in reversed(patterns_of(root)):
        files, _, functions = pattern.removeprefix("!").partition("::")
        if fnmatch.fnmatchcase(file, files) and fnmatch.fnmatchcase(function, functions or "*"):
            return not pattern.startswith("!")
    return False


def left_out(root: Path) -> str:
    """Return the lines that end a run of the core."""
    files = [file.relative_to(root).as_posix() for file in sorted(root.glob("tests/**/test_*.py"))]
    rest = [file for file in files if _is_divided(root, file) or not is_core(root, file)]
    folders = collections.Counter(file.split("/")[1] for file in rest)
    return (
        f"Left out, in whole or in part: {len(rest)} of {len(files)} test files "
        f"({', '.join(f'{folder} {count}' for folder, count in folders.items())}).\n"
        "They hold the manual's snippets, released data, other languages, outside servers, and the slower cases.\n"
        "`python3 -m tools test --rest` runs them, and `--all` runs both parts. Some need root and system packages."
    )


def _is_divided(root: Path, file: str) -> bool:
    return any(pattern.removeprefix("!").startswith(f"{file}::") for pattern in patterns_of(root))


def _is_unwanted(config: pytest.Config, file: str, function: str = "") -> bool:
    part: str | None = config.getoption("--part")
    return part is not None and is_core(config.rootpath, file, function) != (part == "core")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("core", "rest"), help=f"run only the tests of {LIST}, or only the others")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare each worker the import of the other part's files. None leaves the decision to pytest."""
    if not (collection_path.match("test_*.py") and collection_path.is_relative_to(config.rootpath)):
        return None
    file = collection_path.relative_to(config.rootpath).as_posix()
    return (_is_unwanted(config, file) and not _is_divided(config.rootpath, file)) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = [it for it in items if not _is_unwanted(config, it.nodeid.partition("::")[0], it.name.partition("[")[0])]


def pytest_unconfigure(config: pytest.Config) -> None:
    if config.getoption("--part") == "core" and not hasattr(config, "workerinput"):
        print(left_out(config.rootpath))
