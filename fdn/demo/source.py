"""The demonstration's input and its parser: the files of Python's standard library, and the index entry of one file.

These are plain functions, so that the cluster's nodes and the single reference process run the same code.
"""

import ast
import itertools
import sysconfig
import warnings
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

__all__ = ("FILES_MAX", "FILE_BYTES_MAX", "IndexEntry", "choose_files", "index_source", "library_root")

FILES_MAX: Final = 1200
# Parsing holds the GIL for about 0.5 us a byte. A larger file would block its node's control plane for longer than the
# probe timeout, and the demonstration would show the GIL's limits instead of the cluster.
FILE_BYTES_MAX: Final = 256 * 1024
_TEST_FOLDERS: Final = frozenset({"idle_test", "lib2to3", "test", "tests"})
_PACKAGE_FOLDERS: Final = frozenset({"dist-packages", "site-packages"})
_DEFINITIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


class IndexEntry(msgspec.Struct, frozen=True):
    """The index entry of one file.

    Attributes:
        path: The path relative to the library's root, with forward slashes.
        digest: The BLAKE3 digest of the source, in hex.
        size: The size of the source in bytes.
        functions: The number of functions and methods that it defines.
        classes: The number of classes that it defines.
        imports: The number of import statements.
        names: The distinct names of its functions and classes, at any depth, sorted.
        error: Why the file cannot be parsed, or empty. The library's tests contain such files on purpose.
    """

    path: str
    digest: str
    size: int
    functions: int = 0
    classes: int = 0
    imports: int = 0
    names: tuple[str, ...] = ()
    error: str = ""


def library_root() -> Path:
    """Return the folder of this Python's standard library."""
    return Path(sysconfig.get_path("stdlib"))


def choose_files(root: Path, files_max: int = FILES_MAX) -> tuple[str, ...]:
    """Select the files to index, deterministically: the library first, then its tests, then installed packages.

    Some systems ship the library without its tests. It then has only a few hundred files, and packages fill the rest.

    Returns:
        At most `files_max` sorted paths, relative to `root`.
    """
    tiers: tuple[list[str], list[str], list[str]] = ([], [], [])
    for path in sorted(root.rglob("*.py")):
        if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
            relative = path.relative_to(root)
            tiers[_tier(relative.parts[:-1])].append(relative.as_posix())
    return tuple(sorted(itertools.islice(itertools.chain(*tiers), files_max)))


def index_source(path: str, source: bytes) -> IndexEntry:
    """Parse one file and count its definitions. A parse error goes into the entry, and is never raised."""
    digest = blake3(source).hexdigest()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # old escape sequences in other people's code
            tree = ast.parse(source, path)
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        return IndexEntry(path, digest, len(source), error=f"{type(error).__name__}: {error}")
    nodes = list(ast.walk(tree))
    definitions = [node for node in nodes if isinstance(node, _DEFINITIONS)]
    classes = sum(isinstance(node, ast.ClassDef) for node in definitions)
    return IndexEntry(
        path,
        digest,
        len(source),
        functions=len(definitions) - classes,
        classes=classes,
        imports=sum(isinstance(node, ast.Import | ast.ImportFrom) for node in nodes),
        names=tuple(sorted({node.name for node in definitions})),
    )


def _tier(folders: tuple[str, ...]) -> int:
    if not _PACKAGE_FOLDERS.isdisjoint(folders):
        return 2
    return 0 if _TEST_FOLDERS.isdisjoint(folders) else 1
