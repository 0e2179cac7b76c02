"""Chooses the test files of `test --quick`: the short ones, and those of the folders that differ from `main`."""

import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

__all__ = ("changed_files", "quick_files")

_SOURCES: Final = ("fdn", "transports", "topologies", "consensus", "tools")
_OF_THE_MANUAL: Final = ("tests/docs/test_links.py", "tests/docs/test_manual.py")


def changed_files(root: Path) -> list[str]:
    """Return the files that differ from `main`, committed or not. On `main` itself, compare with its upstream."""

    def git(*arguments: str) -> list[str]:
        done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
        return done.stdout.splitlines() if done.returncode == 0 else []

    bases = ("@{upstream}",) if git("branch", "--show-current") == ["main"] else ("main", "origin/main")
    base = next((commit for name in bases for commit in git("merge-base", "HEAD", name)), "HEAD")
    return [*git("diff", "--name-only", base), *git("ls-files", "--others", "--exclude-standard")]


def quick_files(root: Path, changed: Iterable[str]) -> list[str]:
    """Return the test files to run. Those of the changes come first, because they are the longer ones.

    A unit test file is short unless `tests/durations.txt` lists it.
    """
    slow = {line.split()[-1] for line in (root / "tests/durations.txt").read_text(encoding="utf-8").splitlines()}
    own = {file for name in changed for pattern in _patterns(PurePosixPath(name)) for file in _tests(root, pattern)}
    return [*sorted(own), *sorted(_tests(root, "tests/unit/**/test_*.py") - slow - own)]


def _patterns(file: PurePosixPath) -> Iterator[str]:
    """Yield the patterns of the test files that concern a changed file."""
    top, *folders = file.parent.parts or ("",)
    if file.suffix == ".md":
        yield from _OF_THE_MANUAL
    elif top == "tests":
        yield str(file) if file.name.startswith("test_") else f"{file.parent}/test_*.py"
    elif top in _SOURCES and not folders:
        yield f"tests/unit/{top}/test_{file.stem}*.py"
    elif top in _SOURCES:
        if folders[0] == "services" and folders[1:]:
            yield f"tests/unit/fdn/services/{folders[1]}/**/test_*.py"
            yield f"tests/integration/{folders[1]}/test_*.py"
        else:
            yield f"tests/unit/{file.parent}/test_*.py"
            yield f"tests/integration/{folders[-1]}/test_*.py"


def _tests(root: Path, pattern: str) -> set[str]:
    return {path.relative_to(root).as_posix() for path in root.glob(pattern)}
