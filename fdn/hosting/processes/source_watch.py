"""Detects changed source files for `fdn run --reload`, by polling.

Polling a few hundred files costs a millisecond, and needs no dependency.
"""

import asyncio
import contextlib
import importlib.util
import os
import traceback
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from fdn.hosting.data_folders import DEFAULT_ROOT
from fdn.transports.offload import offload

__all__ = ("FILES_MAX", "POLL_S", "SourceWatch", "remove_bytecode", "syntax_errors")

POLL_S: Final = 0.3
# A folder past these limits is probably a home folder, not an app. Files beyond them are not watched.
FILES_MAX: Final = 10_000
_FOLDERS_MAX: Final = 2_000
_SUFFIXES: Final = (".py", ".toml")
_NOT_SOURCE: Final = frozenset({"__pycache__", "node_modules", "build", "dist", DEFAULT_ROOT})

_Snapshot = Mapping[str, tuple[int, int]]  # by path: the modification time and the size


class SourceWatch:
    """Polls the source files in some folders, recursively.

    Hidden folders, virtual environments, build output and `fdn-data` are skipped. A link to a package is followed.

    Args:
        folders: The folders to watch.
        poll_s: The interval between two scans.
    """

    def __init__(self, folders: Sequence[Path], poll_s: float = POLL_S) -> None:
        self._folders = folders
        self._poll_s = poll_s
        self._seen = _snapshot(folders)

    @property
    def count(self) -> int:
        """The number of watched files."""
        return len(self._seen)

    def scan(self) -> list[Path]:
        """Return the files that were written, created or deleted since the previous scan, or since construction."""
        before, self._seen = self._seen, _snapshot(self._folders)
        names = before.keys() | self._seen.keys()
        return sorted(Path(name) for name in names if before.get(name) != self._seen.get(name))

    async def changed(self) -> list[Path]:
        """Wait for changes, and return them once a scan finds no more. An editor or a checkout writes many files."""
        changed: set[Path] = set()
        while True:
            now = await offload(self.scan)
            if changed and not now:
                return sorted(changed)
            changed.update(now)
            await asyncio.sleep(self._poll_s)


def syntax_errors(files: Iterable[Path]) -> list[str]:
    """Return the syntax error of each Python file that does not compile. Nothing is run."""
    errors = []
    for file in files:
        if file.suffix != ".py":
            continue
        try:
            compile(file.read_bytes(), str(file), "exec", dont_inherit=True)
        except (SyntaxError, ValueError) as error:
            errors.append("".join(traceback.format_exception_only(error)).rstrip())
        except OSError:
            pass  # the file was deleted, which is an ordinary change
    return errors


def remove_bytecode(files: Iterable[Path]) -> None:
    """Delete the cached bytecode of Python files. Python misses an edit of the same size within the same second."""
    for file in files:
        if file.suffix == ".py":
            with contextlib.suppress(OSError):
                os.unlink(importlib.util.cache_from_source(str(file)))


def _snapshot(folders: Sequence[Path]) -> _Snapshot:
    found: dict[str, tuple[int, int]] = {}
    walked = 0
    for folder in folders:
        for directory, names, files in os.walk(folder, followlinks=True):
            walked += 1
            # Change the list in place, so that `walk` skips the other folders.
            names[:] = sorted(name for name in names if _is_source(directory, name))
            for name in files:
                if name.endswith(_SUFFIXES) and len(found) < FILES_MAX:
                    path = os.path.join(directory, name)
                    try:
                        status = os.stat(path)
                    except OSError:
                        continue  # deleted meanwhile, or a dangling link
                    found[path] = (status.st_mtime_ns, status.st_size)
            if len(found) >= FILES_MAX or walked >= _FOLDERS_MAX:
                return found
    return found


def _is_source(directory: str, name: str) -> bool:
    path = os.path.join(directory, name)
    if name.startswith("."):
        return False
    if os.path.islink(path) and Path(directory).resolve().is_relative_to(os.path.realpath(path)):
        return False  # a link to a parent folder would be walked without end
    if name in _NOT_SOURCE or os.path.islink(path):
        return os.path.exists(os.path.join(path, "__init__.py"))
    return not os.path.exists(os.path.join(path, "pyvenv.cfg"))
