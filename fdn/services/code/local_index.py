"""One node's share of the code index: the source that it offers, and a cache of parsed outlines.

An *outline* is a module's definitions, imports and call sites. Modules are keyed by name and digest. A call site has a
`verb`, such as `call` or `publish`, if it goes over the cluster.

Every function here may block, so call it on a thread.
"""

import fnmatch
import functools
import hashlib
import importlib.machinery
import os
import re
import sysconfig
import threading
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from fdn.errors import NotFound
from fdn.runtime.diagnostics.loaded_code import LOADED, ModuleSource, read_source
from fdn.services.code.outline import SENDING_METHODS, ModuleOutline, outline_of, stub_of
from fdn.services.code.requests import IndexShare, NodeModules, ReadModules, ReadSource, SearchShare, SourceText
from fdn.services.code.settings import CodeSettings
from fdn.values.redaction import redacted_source

__all__ = ("LocalCodeIndex", "filter_outline", "source_files")

_SKIPPED: Final = ("site-packages", "dist-packages", "node_modules", "__pycache__")
_STANDARD_TESTS: Final = ("test", "tests", "idle_test")
_PRIVATE_KEY: Final = re.compile(r"(?<=PRIVATE KEY-----)[^-]+(?=-----END)")


def source_files(root: Path, skipped: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield the module name and the path of a file, or of each Python file below a folder."""
    base = root if root.is_dir() else root.parent
    # climb to the folder above the top package, from which module names start
    while (base / "__init__.py").exists() and base != base.parent:
        base = base.parent
    for folder, folders, files in os.walk(root) if root.is_dir() else [(str(root.parent), [], [root.name])]:
        folders[:] = sorted(it for it in folders if it.isidentifier() and it not in (*_SKIPPED, *skipped))
        folders[:] = [it for it in folders if not os.path.exists(os.path.join(folder, it, "pyvenv.cfg"))]
        for path in sorted(Path(folder, file) for file in files if file.endswith(".py")):
            yield ".".join(path.relative_to(base).with_suffix("").parts).removesuffix(".__init__"), str(path)


def filter_outline(outline: ModuleOutline, words: Collection[str], verbs: bool) -> ModuleOutline:
    """Return an outline with the entries whose last name matches one of `words`.

    With `verbs`, it also keeps all calls over the cluster.
    """
    matches = _matcher(tuple(words))
    return replace(
        outline,
        definitions=[it for it in outline.definitions if matches(_last(it.name))],
        calls=[it for it in outline.calls if (verbs if it.verb else matches(_last(it.callee)))],
        imports={name: full for name, full in outline.imports.items() if matches(name) or matches(_last(full))},
    )


def _last(name: str) -> str:
    return name.rpartition(".")[2]


@functools.lru_cache(4)
def _matcher(words: tuple[str, ...]) -> Callable[[str], object]:
    # without words, `(?!)` matches nothing
    return re.compile("|".join(map(fnmatch.translate, words)) or "(?!)").match


class LocalCodeIndex:
    """Lists, searches and reads this node's source. It parses a module when a search first needs it."""

    def __init__(self, settings: CodeSettings, node: str) -> None:
        self._settings, self._node = settings, node
        self._digest = functools.cache(lambda source: str(source.digest))
        self._outlines: dict[tuple[str, str], ModuleOutline] = {}
        # the sources that `modules` has listed, by name and digest; only these can be searched or read
        self._offered: dict[tuple[str, str], ModuleSource] = {}
        self._warnings: list[str] = []
        self._parsing = threading.Lock()
        # set by the part when it closes, so that a search in progress stops parsing
        self.is_closed = False

    def modules(self, query: ReadModules, packages: Collection[str]) -> NodeModules:
        """Return the name and digest of each module, and remember its source for later requests.

        `packages` are the packages of the node's handlers.
        """
        sources, warnings = LOADED.named(query.name) if query.name else LOADED.application(packages), []
        if query.indexed:
            known = {it.name for it in sources}
            sources += [it for it in self._included if it.name not in known and not query.name]
            warnings = [*self._warnings]
        if len(sources) > (limit := self._settings.modules_max):
            warnings.append(f"{self._node} has more than code.modules_max={limit} modules; the rest is left out")
        found = {(it.name, self._digest(it)): it for it in sources[:limit]}
        self._offered = self._offered | found
        rows = sorted((*key, it.is_exact) for key, it in found.items())
        return NodeModules(
            hashlib.sha256(ascii(rows).encode()).hexdigest()[:16], [] if query.build_only else rows, warnings
        )

    def search(self, query: SearchShare) -> tuple[list[ModuleOutline], IndexShare, list[str]]:
        """Return the matching entries of some modules, the size of the parsed modules, and warnings.

        A module is parsed only if a cheap substring test shows that it could match.
        """
        # the longest literal part of each glob
        substrings = [max(re.split(r"[*?]|\[.*\]", word), key=len) for word in query.words]
        # a module with `import *` may re-export any name, so it is always parsed
        substrings += [f".{verb}(" for verb in SENDING_METHODS if query.verbs] + ["import *"]
        found, parsed, remaining = [], [], self._settings.matches_max
        for key in query.modules:
            source = self._source(*key)
            with self._parsing:
                if key not in self._outlines and not self.is_closed:
                    text = source.text
                    if query.parse_all or any(cue in text or cue in source.name for cue in substrings):
                        self._outlines[key] = outline_of(*key, text, is_package=source.path.endswith("__init__.py"))
            if (outline := self._outlines.get(key)) is not None:
                parsed.append(outline)
                part = filter_outline(outline, query.words, query.verbs)
                remaining -= len(part.definitions) + len(part.calls)
                if remaining >= 0 and (part.definitions or part.calls or part.imports or part.stars):
                    found.append(part)
        warnings = [f"{it.name} cannot be parsed: {it.error}" for it in parsed if it.error]
        if remaining < 0:
            warnings.append(f"{self._node} has more than code.matches_max={self._settings.matches_max} matches")
        # Sum the lines, definitions and calls. The first definition of an outline is the module itself.
        counts = ((it.definitions[0].end_line, len(it.definitions), len(it.calls)) for it in parsed)
        return found, IndexShare(self._node, len(parsed), *map(sum, zip((0, 0, 0), *counts, strict=True))), warnings

    def text(self, query: ReadSource) -> SourceText:
        """Return lines of a module, or its stub, with credentials redacted."""
        source = self._source(query.module, query.digest)
        # blank out private keys, but keep their line breaks, so that line numbers stay right
        text = _PRIVATE_KEY.sub(lambda found: "\n" * found[0].count("\n"), source.text)
        try:
            lines = (stub_of(text) if query.as_stub else text).removesuffix("\n").split("\n")
        except SyntaxError, RecursionError:
            lines = []
        shown = "\n".join(map(redacted_source, lines[max(query.line, 1) - 1 : query.end_line]))
        return SourceText(query.module, query.digest, (self._node,), query.line, shown, source.is_exact)

    def _source(self, name: str, digest: str) -> ModuleSource:
        if (name, digest) not in self._offered:
            raise NotFound(f"{self._node} does not offer version {digest} of {name}", hint="ask again")
        return self._offered[name, digest]

    @functools.cached_property
    def _included(self) -> list[ModuleSource]:
        """The source files that the setting `code.include` adds."""
        found: dict[str, ModuleSource] = {}
        for entry in self._settings.include:
            files = [*source_files(root, _STANDARD_TESTS * (entry == "stdlib"))] if (root := _root(entry)) else []
            if not files:
                self._warnings.append(
                    f"code.include of {self._node}: {entry!r} is no package or path with Python files"
                )
            # one more than the limit, so that `modules` notices the excess and warns
            for name, path in files[: self._settings.modules_max + 1]:
                if source := read_source(name, path):
                    found.setdefault(name, source)
        return list(found.values())


def _root(entry: str) -> Path | None:
    """Return the folder or file that an entry of `code.include` names. It imports nothing."""
    path = Path(sysconfig.get_path("stdlib") if entry == "stdlib" else os.path.expanduser(entry))
    if not path.exists():
        top, *below = entry.split(".")
        spec = importlib.machinery.PathFinder.find_spec(top) if top.isidentifier() else None
        if spec is None:
            return None
        path = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""), *below)
        path = path if path.exists() else path.with_suffix(".py")
    return path.resolve() if path.exists() else None
