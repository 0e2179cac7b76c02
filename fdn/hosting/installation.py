"""Finds the folders that hold the code of an installed `fdn` command and of an app.

A sandboxed system service needs read access to these folders.
"""

import contextlib
import json
import os
import shutil
import sys
import urllib.parse
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from fdn.values.text_files import user_path

__all__ = ("app_folder", "code_folders", "program_path")

_LINKS_MAX: Final = 16


def program_path(given: str) -> str:
    """Return the absolute path of the command `given`, or of this interpreter's `fdn` if `given` is empty."""
    if given:
        return os.path.abspath(shutil.which(given) or user_path(given))
    running = Path(sys.argv[0]).name == "fdn" and shutil.which(sys.argv[0])
    found = running or shutil.which("fdn", path=os.path.dirname(sys.executable)) or shutil.which("fdn")
    return os.path.abspath(found or "/usr/local/bin/fdn")


def app_folder(app: str) -> str:
    """Return the current folder or PYTHONPATH entry that holds MODULE:APP; empty if none does. Nothing is imported."""
    package = app.partition(":")[0].partition(".")[0]
    folders = map(os.path.abspath, (".", *os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    return next((folder for folder in folders if package and PathFinder.find_spec(package, [folder])), "")


def code_folders(program: str) -> Iterator[Path]:
    """Yield the folders of `program`'s environment, its base interpreter and its editable installs, with repeats."""
    prefix = _prefix(Path(os.path.realpath(program)))
    for start in (Path(program), prefix / "bin" / "python"):
        path = start
        for _ in range(_LINKS_MAX):
            if not os.path.islink(path):
                break
            yield path.parent
            path = Path(os.path.normpath(path.parent / path.readlink()))
        yield _prefix(path)
    for line in _read(prefix / "pyvenv.cfg").splitlines():
        key, value = line.partition("=")[::2]
        if key.strip() == "home":
            yield _prefix(Path(value.strip(), "python"))
    for path in prefix.glob("lib/python*/site-packages/*.pth"):
        yield from (Path(line) for line in _read(path).splitlines() if line.startswith("/"))
    for path in prefix.glob("lib/python*/site-packages/*.dist-info/direct_url.json"):
        with contextlib.suppress(ValueError):
            match json.loads(_read(path)):
                case {"url": str(url), "dir_info": {"editable": True}}:
                    yield Path(urllib.parse.unquote(urllib.parse.urlsplit(url).path))


def _prefix(program: Path) -> Path:
    return program.parent.parent if program.parent.name == "bin" else program.parent


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
