"""The `fdn.code.*` requests and their replies. Digests need `admin code.running`; source needs `admin code.source`."""

import functools
from typing import Annotated, Generic, TypeVar

import msgspec

from fdn.parts import Permission
from fdn.services.code.contracts import Contract
from fdn.services.code.outline import CodeDefinition, ModuleOutline
from fdn.system_requests.typed import A, Request, request

__all__ = (
    "CodeAnswer",
    "CodeCaller",
    "CodeQuery",
    "DescribeApps",
    "FindCallers",
    "FindDefinitions",
    "GetSource",
    "IndexCode",
    "IndexShare",
    "ListRunning",
    "ModuleVersion",
    "NodeApps",
    "NodeModules",
    "ReadApps",
    "ReadModules",
    "ReadSource",
    "SearchCode",
    "SearchShare",
    "SeenCall",
    "SourceText",
)

_Row = TypeVar("_Row")
_Name = Annotated[str, msgspec.Meta(max_length=1000)]
_digest_request = functools.partial(request, permission=Permission("admin", "code.running"), retry_safety="read")
_source_request = functools.partial(request, permission=Permission("admin", "code.source"), retry_safety="read")


class CodeAnswer(msgspec.Struct, Generic[_Row], frozen=True):
    """The cluster's reply to a query about code.

    Attributes:
        rows: The results, sorted.
        missing: The members that did not reply, each with the reason. Code that only they have is left out.
        warnings: Other reasons why `rows` may be incomplete, such as a module that cannot be parsed.
    """

    rows: list[_Row]
    missing: dict[str, str] = {}
    warnings: list[str] = []


class ModuleVersion(msgspec.Struct, frozen=True):
    """One version of a module, and the members that run it.

    Attributes:
        module: The dotted name.
        digest: The first 12 digits of the file's SHA-256.
        nodes: The names of the members.
        is_mixed: Whether another member runs another version.
        is_exact: False if a member read the file only after it had changed on disk.
    """

    module: str
    digest: str
    nodes: tuple[str, ...]
    is_mixed: bool = False
    is_exact: bool = True

    _columns = ("module", "digest", "nodes", "is_mixed")


class CodeCaller(msgspec.Struct, frozen=True):
    """One caller of a function, method, service or subscription.

    Attributes:
        evidence: `read` in the source, `seen` in real calls, or `possible`: a method of this name is called on an
            object of unknown class.
        caller: The calling function. For `seen`: a service, `@NODE` for other code of a node, or `client`.
        callee: The dotted Python name, the target or the subject.
        via: The verb, such as `call` or `publish`. Empty for a Python call.
        module: The module of the call. Empty for `seen`.
        line: The line of the call. 0 for `seen`.
        digest: The version of the module.
        nodes: The members that have this source, or that saw the calls.
    """

    evidence: str
    caller: str
    callee: str
    via: str = ""
    module: str = ""
    line: int = 0
    digest: str = ""
    nodes: tuple[str, ...] = ()

    _columns = ("evidence", "caller", "line", "callee", "nodes")


class SourceText(msgspec.Struct, frozen=True):
    """The source of one version of a module or definition.

    Attributes:
        name: The dotted name.
        digest: The version of the module.
        nodes: The members that have this version.
        line: The number of the first line.
        text: The lines, with credentials redacted.
        is_exact: False if the member read the file only after it had changed on disk.
    """

    name: str
    digest: str
    nodes: tuple[str, ...]
    line: int
    text: str
    is_exact: bool = True


class IndexShare(msgspec.Struct, frozen=True):
    """The part of the index that one member holds.

    Attributes:
        node: The member's name.
        modules: The number of modules that it has parsed.
        lines: The number of lines in those modules.
        definitions: The number of definitions in those modules.
        calls: The number of calls in those modules.
    """

    node: str
    modules: int
    lines: int
    definitions: int
    calls: int


class SeenCall(msgspec.Struct, frozen=True, array_like=True):
    """A caller and its target or subject, as one member has seen them since its start.

    `verb` is "call" or "publish".
    """

    caller: str
    target: str
    verb: str


class NodeModules(msgspec.Struct, frozen=True):
    """The modules of one member: name, digest, and whether the digest is exact. `build` is a digest of this list."""

    build: str
    modules: list[tuple[str, str, bool]] = []
    warnings: list[str] = []


class NodeApps(msgspec.Struct, frozen=True):
    """The handlers of one member, and its callers. `apps` has each app's name and its `MODULE:ATTRIBUTE`s.

    `children` names the functions of `@app.child`. `has_meanings` says that the shapes have their enums' names and
    their defaults. A member of 0.6.0 omits those, also from the replies that it passes on.
    """

    node: str
    apps: list[tuple[str, list[str]]]
    contracts: list[Contract]
    seen: list[SeenCall]
    children: list[Contract] = []
    has_meanings: bool = False


class CodeQuery(Request[A], kw_only=True):
    """A request that one node serves for the whole cluster. `wait_s` is its timeout for each member's reply."""

    wait_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 4.0


@_digest_request("fdn.code.running")
class ListRunning(CodeQuery[CodeAnswer[ModuleVersion]]):
    """Requests the versions of a module and its submodules. An empty name selects the application's modules."""

    name: _Name = ""


@_source_request("fdn.code.find")
class FindDefinitions(CodeQuery[CodeAnswer[CodeDefinition]]):
    """Requests the definitions whose dotted name ends with `name`."""

    name: _Name


@_source_request("fdn.code.callers")
class FindCallers(CodeQuery[CodeAnswer[CodeCaller]]):
    """Requests the callers of a Python name, a service, a target or a subject."""

    name: _Name


@_source_request("fdn.code.source", audited=True)
class GetSource(CodeQuery[CodeAnswer[SourceText]]):
    """Requests the source of each version of a module or definition. `as_stub` selects a module's interface instead."""

    name: _Name
    digest: _Name = ""
    as_stub: bool = False


@_source_request("fdn.code.index")
class IndexCode(CodeQuery[CodeAnswer[IndexShare]]):
    """Makes every member parse its share of the modules."""


@_source_request("fdn.code.search")
class SearchCode(CodeQuery[CodeAnswer[tuple[ModuleOutline, tuple[str, ...]]]]):
    """Requests the index entries whose last name matches one of `words`. `verbs` adds all calls over the cluster."""

    words: list[_Name]
    verbs: bool = False


@_source_request("fdn.code.apps")
class DescribeApps(CodeQuery[CodeAnswer[NodeApps]]):
    """Requests the handlers and the seen callers of every member."""


@_digest_request("fdn.code.member.modules")
class ReadModules(Request[NodeModules]):
    """Requests the modules that a member runs, or with `indexed` the modules that it offers to the index.

    With `build_only`, the reply has the digest of the list instead of the list.
    """

    name: _Name = ""
    indexed: bool = False
    build_only: bool = False


@_source_request("fdn.code.member.search")
class SearchShare(Request[tuple[list[ModuleOutline], IndexShare, list[str]]]):
    """Makes a member search modules, given by name and digest. `parse_all` also parses modules that cannot match."""

    modules: list[tuple[str, str]]
    words: list[_Name] = []
    verbs: bool = False
    parse_all: bool = False


@_source_request("fdn.code.member.source", audited=True)
class ReadSource(Request[SourceText]):
    """Requests lines of a module from a member."""

    module: _Name
    digest: _Name
    line: int = 1
    end_line: int = 2**31
    as_stub: bool = False


@_source_request("fdn.code.member.apps")
class ReadApps(Request[NodeApps]):
    """Requests a member's handlers and seen callers."""
