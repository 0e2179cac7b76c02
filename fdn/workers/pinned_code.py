"""An import hook for the forkserver and its workers, which pins the application's modules to the node's version.

The files may change after the node has imported them. Workers that start later must still run the same code as the
node. In a worker, the hook also gives an import's random generators their own streams.
"""

import importlib.machinery
import importlib.util
import linecache
import os
import sys
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from fdn.runtime.diagnostics.loaded_code import ModuleSource, is_library_name, is_own_file, read_source
from fdn.workers.random_streams import ImportedStreams

__all__ = ("PINNED", "pin")


class _PinnedLoader(importlib.machinery.SourceFileLoader):
    def __init__(self, source: ModuleSource) -> None:
        super().__init__(source.name, source.path)
        self._source = source

    def get_code(self, fullname: str) -> types.CodeType:
        lines = self._source.text.splitlines(keepends=True)
        linecache.cache[self.path] = len(lines), None, lines, self.path  # tracebacks show the lines that ran
        return compile(self._source.content, self.path, "exec", dont_inherit=True)


class PinnedCode:
    """A meta path finder that loads the node's source where a module's file has changed or is gone.

    Attributes:
        sources: The application's modules by name.
        started_at: The node's start as Unix time. A file that was modified later is not pinned.
        report: Called with each older application module that this process imports before the node does.
        streams: The random streams of a worker; None in the forkserver.
    """

    def __init__(self) -> None:
        self.sources: dict[str, ModuleSource] = {}
        self.started_at = 0.0
        self.report: Callable[[ModuleSource], None] = lambda source: None
        self.streams: ImportedStreams | None = None

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Return a module's spec, or None to leave it to the other finders."""
        if (streams := self.streams) is None or streams.is_nested or is_library_name(name):
            return self._pinned_spec(name, path, target)
        with streams.nested():  # this finder then gives only a pinned spec
            specs = (it.find_spec(name, path, target) for it in sys.meta_path if hasattr(it, "find_spec"))
            spec = next(filter(None, specs), None)
        if spec is not None and isinstance(loader := spec.loader, importlib.machinery.SourceFileLoader):
            vars(loader)["exec_module"] = streams.importing()(loader.exec_module)
        return spec

    def _pinned_spec(
        self, name: str, path: Sequence[str] | None, target: types.ModuleType | None
    ) -> importlib.machinery.ModuleSpec | None:
        """Return the spec of a pinned module, or None to let Python import from the disk.

        The cases, in order:

        - A library, or a reload, comes from the disk.
        - A module without a known source comes from the disk. If it is the application's and older than the node,
          `report` gets it, so that later workers run the same version.
        - A module whose file still has the node's checksum comes from the disk.
        - A module that now resolves to another file comes from there, if the pinned file still exists and its source is
          not exact. Such a source may differ from what the node has imported.
        - Any other module is compiled from the node's source.
        """
        source = self.sources.get(name)
        is_library = source is None and is_library_name(name)
        if is_library or target is not None:  # `importlib.reload` must read the file
            return None
        found = importlib.machinery.PathFinder.find_spec(name, path)
        file = (found and found.origin) or ""
        if source is None:
            if found is None and any(it.startswith(f"{name}.") for it in self.sources):
                return importlib.machinery.ModuleSpec(name, None, is_package=True)  # a deleted namespace package
            if is_own_file(file) and os.path.getmtime(file) < self.started_at and (first := read_source(name, file, 0)):
                self.report(first)
            return None
        if file == source.path and (on_disk := read_source(name, file)) and on_disk.checksum == source.checksum:
            return None
        if file not in ("", source.path) and not source.is_exact and os.path.exists(source.path):
            return None  # a function has changed `sys.path`
        return importlib.util.spec_from_file_location(name, source.path, loader=_PinnedLoader(source))


PINNED: Final = PinnedCode()


def pin(sources: Mapping[str, ModuleSource]) -> bool:
    """Adopt the node's sources. Return False if this process has imported another version of one of them."""
    former, PINNED.sources = PINNED.sources, dict(sources)
    return all(sources[name].checksum == it.checksum for name, it in former.items() if name in sys.modules)
