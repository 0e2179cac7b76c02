"""A snapshot of the source of this process's modules, as it was loaded.

A later deployment may replace the files on disk, so they need not show the code that runs. So each file is read as
early as possible, and is then kept until its module is reloaded:

- While a node or a pool runs, an import hook reads each module of the application at its import.
- At a node's start, `remember` reads the application's modules that were imported earlier.
- Any other module, such as a library's, is read at its first use. It is inexact if its file has changed since the first
  node's start.
"""

import contextlib
import importlib.machinery
import os
import sys
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final

import msgspec

import fdn
from fdn.values.imported_modules import after_autoreload
from fdn.values.process_hooks import ProcessHooks

__all__ = ("LOADED", "LoadedCode", "ModuleSource", "is_library_name", "is_own_file", "module_name", "read_source")

_FDN: Final = os.path.dirname(fdn.__file__) + os.sep
_STANDARD_LIBRARY: Final = os.path.dirname(os.__file__) + os.sep
_MODULES_MAX: Final = 2000  # modules that are read at a node's start; further modules are read at their first use


class ModuleSource(msgspec.Struct, frozen=True, eq=False):
    """One file of Python. `is_exact` is false if the file may have changed since the process imported it."""

    name: str
    path: str
    compressed: bytes
    checksum: int
    is_exact: bool = True

    @property
    def content(self) -> bytes:
        """The bytes of the file."""
        return zlib.decompress(self.compressed)

    @property
    def digest(self) -> str:
        """The first 12 digits of the file's SHA-256."""
        import hashlib

        return hashlib.sha256(self.content).hexdigest()[:12]

    @property
    def text(self) -> str:
        """The source, decoded as Python decodes it."""
        import importlib.util

        try:
            return importlib.util.decode_source(self.content)
        except SyntaxError, ValueError, LookupError:
            return self.content.decode(errors="replace")


def read_source(name: str, path: str, unchanged_since: float = float("inf")) -> ModuleSource | None:
    """Read a file, or return None if it cannot be read."""
    try:
        with open(path, "rb") as file:
            content, is_exact = file.read(), os.fstat(file.fileno()).st_ctime <= unchanged_since
            # Level 1 is zlib's fastest compression.
            return ModuleSource(name, path, zlib.compress(content, 1), zlib.crc32(content), is_exact)
    except OSError:
        return None


class LoadedCode:
    """Caches each module's source when it is first read. Any thread may use it.

    Attributes:
        watched_since: When `watch` was first called, in seconds since 1970, or 0.
        imports: The number of imports and reloads of the application's modules since then.
    """

    def __init__(self) -> None:
        self.watched_since = 0.0
        self.imports = 0
        # read by the import hook, by path; moved to `_kept` at the first use
        self._at_import: dict[str, ModuleSource] = {}
        self._packages: set[str] = set()
        # The target of each absolute `sys.path` entry at the time of `watch`, with symbolic links resolved.
        self._real_paths: dict[str, str] = {}
        self._kept: dict[str, tuple[object, ModuleSource]] = {}  # by path; a reload gives a module a new spec
        # the first call of `remember`; a file that was changed later may differ from the loaded code
        self._started_at = float("inf")
        # A cache, so that further nodes of this process skip the scan unless a module was imported or reloaded. It maps
        # (packages, size of `sys.modules`) to (each module's name and spec, checksum).
        self._checksums: dict[tuple[frozenset[str], int], tuple[list[tuple[str, object]], int]] = {}

    def watch(self, hooks: ProcessHooks) -> None:
        """Read each module of the application at its import, until `hooks` is released."""
        hooks.add_finder(self, lifespan=self._watching)

    @contextlib.contextmanager
    def _watching(self) -> Iterator[None]:
        if not self.watched_since:
            self.watched_since = time.time()
            self._real_paths = {it: os.path.realpath(it) for it in map(str, sys.path) if os.path.isabs(it)}
        yield
        if self._at_import:
            self.importable()  # ties each source to its module, which the program may reload unwatched
            self._at_import.clear()

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        """As a finder in `sys.meta_path`, read the file that Python is about to import. Python's finders load it."""
        if not is_library_name(name):
            file = getattr(importlib.machinery.PathFinder.find_spec(name, path), "origin", None) or ""
            is_own = is_own_file(file) or (file.endswith(".py") and name.partition(".")[0] in self._packages)
            if is_own and (source := read_source(name, file)) is not None:
                self._at_import[file] = source
                self.imports += 1

    def search_path(self) -> list[str]:
        """Return `sys.path`. An entry whose symbolic link has moved to another release becomes its old target."""
        entries = [(it, self._real_paths.get(it)) for it in map(str, sys.path)]
        return [old if old and old != os.path.realpath(it) and os.path.exists(old) else it for it, old in entries]

    def importable(self) -> dict[str, ModuleSource]:
        """Return the application's modules by name, without the main program."""
        # Each item is (importable name, module globals). The two names differ only for the main program.
        chosen = (each for each in self._application(self._packages) if each[0] == each[1]["__name__"])
        return {it.name: it for each in chosen if (it := self._source(*each, float("inf")))}

    def changed_libraries(self) -> set[str]:
        """Return the loaded top-level modules whose files were written since `watch`."""
        changed = set()
        for name, module in sys.modules.copy().items():
            if "." not in name and type(module) is type(sys) and name not in sys.stdlib_module_names:
                with contextlib.suppress(OSError, KeyError, TypeError):
                    if name != "__main__" and os.path.getmtime(vars(module)["__file__"]) > self.watched_since:
                        changed.add(name)
        return changed

    def remember(self, packages: Collection[str]) -> int:
        """Read the application's modules at a node's start, and return their checksum."""
        self._started_at = min(self._started_at, time.time())
        self._packages.update(it for it in packages if not is_library_name(it))
        key = frozenset(packages), len(sys.modules)
        specs, checksum = self._checksums.get(key, (None, 0))
        if specs is None or any(getattr(sys.modules.get(name), "__spec__", None) is not it for name, it in specs):
            modules, checksum = self._application(packages)[:_MODULES_MAX], 0
            for source in filter(None, (self._source(*each, float("inf")) for each in modules)):
                checksum = zlib.crc32(source.checksum.to_bytes(4), checksum)
            self._checksums = {known: it for known, it in self._checksums.copy().items() if known[1] == key[1]}
            self._checksums[key] = [(names["__name__"], names.get("__spec__")) for _, names in modules], checksum
        return checksum

    def application(self, packages: Collection[str]) -> list[ModuleSource]:
        """Return the loaded modules of `packages`, and those that are neither installed nor part of Python or fdn."""
        return [it for each in self._application(packages) if (it := self._source(*each, self._started_at))]

    def named(self, name: str) -> list[ModuleSource]:
        """Return the loaded module of this name and its submodules, wherever they are installed."""
        chosen = (each for each in _modules() if f"{each[0]}.".startswith(f"{name}."))
        return [it for each in chosen if (it := self._source(*each, self._started_at))]

    def at(self, path: str) -> ModuleSource | None:
        """Return the module that was loaded from a file."""
        chosen = (each for each in _modules() if each[1]["__file__"] == path)
        return next((self._source(*each, self._started_at) for each in chosen), None)

    def _application(self, packages: Collection[str]) -> list[tuple[str, dict[str, Any]]]:
        modules = _modules(lambda name: str(name).partition(".")[0] != "fdn" or "fdn" in packages)
        return [(name, it) for name, it in modules if name.partition(".")[0] in packages or is_own_file(it["__file__"])]

    def _source(self, name: str, module: dict[str, Any], unchanged_since: float) -> ModuleSource | None:
        """Return a module's cached source, or read it. A file changed after `unchanged_since` is marked as inexact."""
        path, spec = module["__file__"], module.get("__spec__")
        if (kept := self._kept.get(path)) is not None and kept[0] is spec:
            return kept[1]
        if (source := self._at_import.pop(path, None) or read_source(name, path, unchanged_since)) is not None:
            self._kept[path] = spec, source
            after_autoreload(self, LoadedCode._read_again)
        return source

    def _read_again(self, names: Collection[str]) -> None:
        """Adopt the files of modules that were changed in place, which gives them no new spec."""
        for name, module in _modules(names.__contains__):
            self._at_import.pop(module["__file__"], None)
            if self._kept.pop(module["__file__"], None) is not None:
                self._source(name, module, float("inf"))
        self._checksums = {}
        self.imports += 1


def module_name(name: str) -> str:
    """Return the name under which a module can be imported. It differs from `name` only for the main program."""
    if name not in ("__main__", "__mp_main__"):
        return name
    main = sys.modules.get(name)
    stem = os.path.splitext(os.path.basename(getattr(main, "__file__", None) or name))[0]
    return str(getattr(getattr(main, "__spec__", None), "name", stem))


def _modules(is_wanted: Callable[[str], bool] = bool) -> list[tuple[str, dict[str, Any]]]:
    """Return the name and the globals of each module with a source file, without loading a lazy module.

    Touching a module makes a forked process copy its memory pages, so `is_wanted` filters by name first.
    """
    found = {}
    for name in filter(is_wanted, [*sys.modules]):
        # `type(sys)` is the module type. `isinstance` or a plain attribute access could load a lazy module.
        if issubclass(type(module := sys.modules.get(name)), type(sys)):
            names = object.__getattribute__(module, "__dict__")
            if type(path := names.get("__file__")) is str and path.endswith(".py") and names.get("__name__") == name:
                found[module_name(name)] = names
    return sorted(found.items())


def is_library_name(name: str) -> bool:
    """Return whether a module belongs to Python or to fdn."""
    package = name.partition(".")[0]
    return package in sys.stdlib_module_names or package == "fdn"


def is_own_file(path: str) -> bool:
    """Return whether a path is a source file that is neither installed nor part of Python or fdn."""
    is_installed = "site-packages" in path or "dist-packages" in path or path.startswith((_FDN, _STANDARD_LIBRARY))
    return path.endswith(".py") and not is_installed


LOADED: Final = LoadedCode()
