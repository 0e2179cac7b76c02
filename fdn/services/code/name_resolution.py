"""Name resolution across modules: follows imports to definitions, and matches call sites with them. Pure.

An *outline* is a module's definitions, imports and call sites; its `stars` are the modules from which it imports `*`. A
*contract* describes one handler. A call site's `verb`, such as `call` or `publish`, is empty for a Python call.
`is_open` marks a method call on an object of unknown class.
"""

import collections
import fnmatch
from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import replace

from fdn.services.code.contracts import Contract
from fdn.services.code.outline import CallSite, CodeDefinition, ModuleOutline
from fdn.services.code.requests import CodeCaller, NodeApps
from fdn.values.wildcards import overlap

__all__ = ("CodeLookup", "normalize_name", "reaches", "seen_callers")


def normalize_name(text: str) -> str:
    """Turn `shop/billing.py`, `shop.billing:charge` and `charge()` into dotted names. A line number is dropped."""
    module, _, member = text.strip().strip("`'\"").removesuffix("()").replace("::", ":").partition(":")
    if module.endswith(".py") or "/" in module:
        module = module.removesuffix(".py").replace("/", ".").removesuffix(".__init__")
    return f"{module.strip('.')}.{'' if member.isdigit() else member.strip()}".strip(".")


def reaches(name: str, contract: Contract) -> bool:
    """Return whether a message to a target or subject arrives at a handler. Either side may have wildcards."""
    return overlap(name, contract.name) if contract.kind == "subscription" else name == contract.name


def seen_callers(members: Iterable[NodeApps], contract: Contract) -> list[CodeCaller]:
    """Return the callers that the members have seen for a handler."""
    found: dict[tuple[str, str, str], set[str]] = collections.defaultdict(set)
    for member in members:
        for seen in member.seen:
            if _kind_matches(seen.verb, contract) and reaches(seen.target, contract):
                found[seen.caller, seen.target, seen.verb].add(member.node)
    return [CodeCaller("seen", *key, nodes=tuple(sorted(nodes))) for key, nodes in sorted(found.items())]


def _kind_matches(verb: str, contract: Contract) -> bool:
    """Return whether a way of sending, such as `publish` or `call`, can arrive at this kind of handler."""
    kinds = {"publish": ("subscription",), "submit": ("task",), "actor": ("actor",)}
    return contract.kind in kinds.get(verb, ("service", "actor"))


class CodeLookup:
    """Finds definitions and callers in the outlines that a search has returned.

    Each outline comes with the names of the members that have that version of the module.
    """

    def __init__(self, outlines: Iterable[tuple[ModuleOutline, tuple[str, ...]]]) -> None:
        self._outlines = sorted(outlines, key=lambda each: (each[0].name, each[0].digest))
        self._defined = {each.name for outline, _ in self._outlines for each in outline.definitions}
        # the full name that each `module.alias` stands for
        self._imports = {f"{it.name}.{name}": full for it, _ in self._outlines for name, full in it.imports.items()}
        self._stars = {outline.name: outline.stars for outline, _ in self._outlines if outline.stars}

    def origins(self, name: str) -> set[str]:
        """Return a dotted name, and each name that imports and re-exports lead to. The search stops at a definition."""
        found, waiting = {name}, [name]
        # the limit bounds the search on cyclic or very wide imports
        while waiting and len(found) < 1000:
            parts = (current := waiting.pop()).split(".")
            for end in range(1, len(parts) + 1) if current not in self._defined else ():
                prefix, rest = ".".join(parts[:end]), parts[end:]
                targets = [self._imports[prefix]] if prefix in self._imports else []
                # a `*` import can supply only the last one or two components: a name, and a member of it
                targets += self._stars.get(prefix, []) if rest and end >= len(parts) - 2 else []
                # An import may lead below its own name, as `from .x import x` does. The limit on `rest` ends that
                # cycle.
                new = {
                    ".".join((lead, *rest)) for lead in targets if not lead.startswith(f"{prefix}.") or len(rest) < 3
                }
                waiting += sorted(new - found)
                found |= new
        return found

    def definitions(self, name: str, also: Collection[str] = ()) -> list[CodeDefinition]:
        """Return the definitions with this full name, or else those whose name ends with it. `also` adds full names."""
        rows = [
            replace(each, module=outline.name, digest=outline.digest, nodes=nodes)
            for outline, nodes in self._outlines
            for each in outline.definitions
        ]
        names = self.origins(name) & self._defined if "." in name else set()
        names = names or {it.name for it in rows if fnmatch.fnmatchcase(f".{it.name}", f"*.{name}")}
        return sorted((it for it in rows if it.name in names or it.name in also), key=lambda it: (it.name, it.digest))

    def search_words(self, names: Iterable[str]) -> set[str]:
        """Return the search words that find all calls of `names`: their last two components, and import aliases."""
        words = {word for name in names for word in name.split(".")[-2:]}
        return words | {_last(alias) for alias, full in self._imports.items() if _last(full) in words}

    def python_calls(self, wanted: Sequence[CodeDefinition]) -> Iterator[tuple[CodeCaller, CallSite]]:
        """Yield the calls of some definitions. Calling a class calls its `__init__`."""
        names = {it.name.removesuffix(".__init__"): it.name for it in wanted} | {it.name: it.name for it in wanted}
        methods = {_last(it.name) for it in wanted if it.kind == "method"}
        for caller, site in self._sites(over_cluster=False):
            origins = self.origins(site.callee)
            if hits := origins & names.keys():
                yield replace(caller, callee=names[min(hits)]), site
            elif site.is_open and _last(site.callee) in methods and not origins & self._defined:
                # only the method's name matches; "?" stands for the unknown class
                yield replace(caller, evidence="possible", callee=f"?.{_last(site.callee)}"), site

    def cluster_calls(self, contract: Contract) -> Iterator[tuple[CodeCaller, CallSite]]:
        """Yield the calls, casts and events in the source that arrive at a handler."""
        for caller, site in self._sites(over_cluster=True):
            if not _kind_matches(site.verb, contract):
                continue
            if reaches(site.callee, contract):
                yield caller, site
            # the source may name a task or an actor by its Python object rather than by a string
            elif contract.kind in ("task", "actor") and contract.definition in self.origins(site.callee):
                yield replace(caller, callee=contract.name), site

    def _sites(self, *, over_cluster: bool) -> Iterator[tuple[CodeCaller, CallSite]]:
        for outline, nodes in self._outlines:
            for site in outline.calls:
                if bool(site.verb) == over_cluster:
                    place = outline.name, site.line, outline.digest, nodes
                    # "read" is the evidence: found in the source, as opposed to "seen" in real calls
                    yield CodeCaller("read", site.caller, site.callee, site.verb, *place), site


def _last(name: str) -> str:
    return name.rpartition(".")[2]
