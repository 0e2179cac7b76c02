"""The part that serves the `fdn.code.*` requests.

Any node coordinates a query for the whole cluster, through a `CodeScatterGather`. Each member also serves the
`fdn.code.member.*` requests from its own `LocalCodeIndex`.

An *outline* is a module's definitions, imports and call sites. A member's *share* is the modules that it parses for a
search. A *contract* describes one handler. `verbs` makes a search include all calls over the cluster.
"""

import collections
import difflib
from collections.abc import Collection, Iterable
from typing import Any, Final

from msgspec.structs import replace

from fdn.errors import BadRequest, NotFound
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.services.code import requests as asked
from fdn.services.code.contracts import Contract
from fdn.services.code.local_index import LocalCodeIndex
from fdn.services.code.name_resolution import CodeLookup, normalize_name, reaches, seen_callers
from fdn.services.code.outline import CodeDefinition, ModuleOutline
from fdn.services.code.own_apps import OwnApps
from fdn.services.code.requests import CodeAnswer, CodeCaller, IndexShare, ModuleVersion, NodeApps, SourceText
from fdn.services.code.scatter_gather import CodeScatterGather
from fdn.transports.offload import offload

__all__ = ("CodePart",)

# the values of `CodeCaller.evidence`, in the order in which callers are listed
_EVIDENCE: Final = ("read", "seen", "possible")
_SOURCES_MAX: Final = 20  # versions and definitions in one reply
_INCLUDE: Final = "the index holds the modules that the nodes have imported; the setting code.include adds others"


class CodePart(Part):
    """Serves queries about code. The first request loads it. It has no background task, and stores nothing on disk."""

    async def start(self) -> None:
        self._settings = self.kernel.settings.section("code")
        self._sources = LocalCodeIndex(self._settings, self.kernel.identity.name)
        self._apps = await offload(OwnApps, self.kernel)

    async def close(self) -> None:
        # `start` may not have run
        if hasattr(self, "_sources"):
            self._sources.is_closed = True

    # -- requests about this member

    @responds_to(asked.ReadModules)
    async def _modules(self, query: asked.ReadModules) -> asked.NodeModules:
        return await offload(self._sources.modules, query, self._apps.packages)

    @responds_to(asked.SearchShare)
    async def _search_share(self, query: asked.SearchShare) -> tuple[list[ModuleOutline], IndexShare, list[str]]:
        return await offload(self._sources.search, query)

    @responds_to(asked.ReadSource)
    async def _read_source(self, query: asked.ReadSource) -> SourceText:
        return await offload(self._sources.text, query)

    @responds_to(asked.ReadApps)
    async def _read_apps(self, query: asked.ReadApps) -> NodeApps:
        return self._apps.describe()

    # -- queries about the whole cluster

    @responds_to(asked.ListRunning)
    async def _running(self, query: asked.ListRunning) -> CodeAnswer[ModuleVersion]:
        gather, name = self._new_query(query), normalize_name(query.name)
        # `list_modules` fills `members_by_module`, which maps (module, digest) to member names
        await gather.list_modules(name, indexed=False)
        # no module has this full name, so try it as a suffix
        if name and not gather.members_by_module:
            await gather.list_modules(indexed=False)
            known = gather.members_by_module
            gather.members_by_module = {key: nodes for key, nodes in known.items() if key[0].endswith(f".{name}")}
            if not gather.members_by_module:
                hint = "`fdn code running` lists the application's modules"
                raise _not_found(f'no node has imported a module "{name}"', name, (it for it, _ in known), gather, hint)
        versions = collections.Counter(module for module, _ in gather.members_by_module)
        return gather.reply(
            # the last two arguments are `is_mixed` and `is_exact`
            ModuleVersion(*key, nodes, versions[key[0]] > 1, key not in gather.inexact)
            for key, nodes in gather.members_by_module.items()
        )

    @responds_to(asked.IndexCode)
    async def _index(self, query: asked.IndexCode) -> CodeAnswer[IndexShare]:
        gather = self._new_query(query)
        await gather.list_modules()
        await gather.search(lambda modules: asked.SearchShare(modules, parse_all=True))
        return gather.reply(sorted(gather.shares, key=lambda share: share.node))

    @responds_to(asked.SearchCode)
    async def _search(self, query: asked.SearchCode) -> CodeAnswer[tuple[ModuleOutline, tuple[str, ...]]]:
        gather = self._new_query(query)
        await gather.list_modules()
        return gather.reply(await gather.search(lambda modules: asked.SearchShare(modules, query.words, query.verbs)))

    @responds_to(asked.DescribeApps)
    async def _describe(self, query: asked.DescribeApps) -> CodeAnswer[NodeApps]:
        gather = self._new_query(query)
        return gather.reply((await gather.send_request(asked.ReadApps())).values())

    @responds_to(asked.FindDefinitions)
    async def _find(self, query: asked.FindDefinitions) -> CodeAnswer[CodeDefinition]:
        gather = self._new_query(query)
        members = (await gather.send_request(asked.ReadApps())).values()
        return gather.reply((await _resolve(gather, query.name, members))[0])

    @responds_to(asked.FindCallers)
    async def _callers(self, query: asked.FindCallers) -> CodeAnswer[CodeCaller]:
        gather, name = self._new_query(query), normalize_name(query.name)
        members = (await gather.send_request(asked.ReadApps())).values()
        definitions, lookup = await _resolve(gather, name, members, must_exist=False)
        # for a module, find the callers of all that it defines
        if [it.name for it in definitions if it.kind == "module"][:1] == [name]:
            definitions, lookup = await _resolve(gather, f"{name}.*", members, must_exist=False)
            definitions = [it for it in definitions if it.kind in ("class", "function", "method")]
        names = {it.name for it in definitions}
        contracts = [it for each in members for it in each.contracts if it.definition in names or _is_named(it, name)]
        if not definitions:  # a target or subject that no member serves may still have callers
            contracts += [Contract(kind, name, "") for kind in ("actor", "service", "subscription", "task")]
        words = lookup.search_words(names)
        lookup = await _lookup(gather, words, verbs=bool(contracts))
        # the search has revealed import aliases, so search for those too
        if not lookup.search_words(names) <= words:
            lookup = await _lookup(gather, lookup.search_words(names), verbs=bool(contracts))
        rows = await offload(_callers, lookup, definitions, contracts, members)
        if not rows and not definitions:
            raise _unknown(name, members, gather)
        return gather.reply(rows)

    @responds_to(asked.GetSource)
    async def _source(self, query: asked.GetSource) -> CodeAnswer[SourceText]:
        gather, name = self._new_query(query), normalize_name(query.name)
        await gather.list_modules()
        if not any(module == name for module, _ in gather.members_by_module):
            await gather.list_modules(name)  # an installed module
        found = [
            # the whole module: from line 1 to beyond any end
            CodeDefinition(name, "module", 1, 2**31, "", name, digest, nodes)
            for (module, digest), nodes in gather.members_by_module.items()
            if module == name
        ] or (await _resolve(gather, name, (await gather.send_request(asked.ReadApps())).values()))[0]
        chosen = [it for it in found if it.digest.startswith(query.digest.strip().lower())]
        if not chosen:
            hint = f"the nodes have {', '.join(sorted({it.digest for it in found}))}"
            raise NotFound(f"no node has version {query.digest} of {name}", hint=hint)
        if len(chosen) > _SOURCES_MAX:
            raise BadRequest(f'"{name}" has {len(chosen)} definitions', hint="name one that `fdn code find` lists")
        rows = []
        for each in chosen:
            request = asked.ReadSource(each.module, each.digest, each.line, each.end_line, query.as_stub)
            if text := await gather.request_from_any(each.nodes, request):
                rows.append(replace(text, name=each.name, nodes=each.nodes))
        return gather.reply(rows)

    def _new_query(self, query: asked.CodeQuery[Any]) -> CodeScatterGather:
        return CodeScatterGather(self, query.wait_s, self._settings.search_timeout_s)


async def _lookup(gather: CodeScatterGather, words: Collection[str], *, verbs: bool = False) -> CodeLookup:
    return CodeLookup(await gather.search(lambda modules: asked.SearchShare(modules, sorted(words), verbs)))


async def _resolve(
    gather: CodeScatterGather, text: str, members: Collection[NodeApps], *, must_exist: bool = True
) -> tuple[list[CodeDefinition], CodeLookup]:
    """Return the definitions that a name denotes, and the lookup in which they were found.

    The name may be a Python name, or the name under which callers address a handler.
    """
    if not (name := normalize_name(text)):
        raise BadRequest("the name is empty", hint="pass a name such as charge or shop.billing.charge")
    handlers = {it.definition for member in members for it in member.contracts if _is_named(it, name)}
    words = {*name.split(".")[-1:], *(it.rpartition(".")[2] for it in handlers)}
    words.update(it for it in name.split(".")[-2:-1] if it.isidentifier())
    await gather.list_modules()
    lookup = await _lookup(gather, words)
    # the name is an import alias, so search for the original names too
    if renamed := {it.rpartition(".")[2] for it in lookup.origins(name)} - words:
        lookup = await _lookup(gather, words | renamed)
    if not (found := lookup.definitions(name, handlers)) and must_exist:
        raise _unknown(name, members, gather)
    return found, lookup


def _is_named(contract: Contract, name: str) -> bool:
    """Return whether `name` denotes a handler. A subscription that starts with a wildcard must be named exactly."""
    is_subject = contract.kind == "subscription"
    return name in (contract.name, contract.owner) or (
        is_subject and contract.name[0] not in "*>" and reaches(name, contract)
    )


def _callers(
    lookup: CodeLookup, definitions: list[CodeDefinition], contracts: list[Contract], members: Collection[NodeApps]
) -> list[CodeCaller]:
    rows = {caller for caller, _ in lookup.python_calls(definitions)}
    for contract in {(it.kind, it.name, it.definition): it for it in contracts}.values():
        rows.update(seen_callers(members, contract), (caller for caller, _ in lookup.cluster_calls(contract)))
    return sorted(
        rows, key=lambda it: (_EVIDENCE.index(it.evidence), it.module, it.line, it.caller, it.callee, it.digest)
    )


def _unknown(name: str, members: Iterable[NodeApps], gather: CodeScatterGather) -> NotFound:
    handlers = [it for member in members for it in member.contracts]
    known = {each for it in handlers for each in (it.name, it.definition, it.definition.rpartition(".")[2])}
    return _not_found(
        f'nothing in the index is named "{name}"', name, known | {it for it, _ in gather.members_by_module}, gather
    )


def _not_found(
    message: str, name: str, known: Iterable[str], gather: CodeScatterGather, hint: str = _INCLUDE
) -> NotFound:
    """Return a `NotFound` that names the silent members, and suggests a close match from `known`."""
    # the reply is built only for its missing members and warnings
    gaps, near = gather.reply([name]), difflib.get_close_matches(name, set(known) - {name}, n=1, cutoff=0.75)
    silent = f" (no answer from {', '.join(gaps.missing)})" if gaps.missing else ""
    return NotFound(
        message + silent, hint=f'did you mean "{near[0]}"?' if near else "; ".join(gaps.warnings[:3]) or hint
    )
