"""Builds a module's *outline* with `ast`: its definitions, imports and call sites. Pure.

A name is resolved through the enclosing scopes and the imports. No type is inferred, so the receiver of
`thing.method()` stays unknown. Calls over the cluster are recognised by the names in `SENDING_METHODS`, such as
`node.call("billing.charge")`.
"""

import ast
import warnings
from typing import Final, TypeAlias

import msgspec

from fdn.services.code.shapes import ANY, NONE, ShapeField, WireShape, shape_of_value
from fdn.values.redaction import redacted_source

__all__ = ("SENDING_METHODS", "CallSite", "CodeDefinition", "ModuleOutline", "outline_of", "parsed", "stub_of")

# the methods of a node or client that send over the cluster
SENDING_METHODS: Final = ("call", "cast", "stream", "publish", "submit", "proxy", "actor")
_Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
# the syntax nodes whose direct children count as "passed" in `CallSite.use`
_PASSING: Final = ast.Call | ast.keyword | ast.List | ast.Tuple | ast.ListComp | ast.GeneratorExp | ast.Lambda
_SIGNATURE_MAX: Final = 300


class CodeDefinition(msgspec.Struct, frozen=True):
    """A module, class, function, method or variable in one version of a module.

    Attributes:
        name: The full dotted name.
        kind: `module`, `class`, `function`, `method` or `variable`.
        line: The first line.
        end_line: The last line.
        signature: The parameters and the return annotation, or the bases of a class.
        module: The name of the module.
        digest: The version of the module.
        nodes: The names of the members that have this version.
    """

    name: str
    kind: str
    line: int
    end_line: int
    signature: str = ""
    module: str = ""
    digest: str = ""
    nodes: tuple[str, ...] = ()

    _columns = ("name", "kind", "line", "signature", "digest")


class CallSite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One call in the source.

    Attributes:
        callee: A dotted Python name, or the target or subject of a call over the cluster.
        caller: The enclosing function, class or module.
        line: The line of the call.
        verb: One of `SENDING_METHODS` for a call over the cluster, or empty for a Python call.
        is_open: Whether the receiver is an object of unknown class.
        positional: The number of positional arguments, or -1 if the call unpacks arguments.
        keywords: The names of the keyword arguments.
        payload: The payload of a call over the cluster, as far as the source spells it out.
        use: How the result is used: `awaited`, `passed` to a call or into a collection, or `plain`.
    """

    callee: str
    caller: str
    line: int
    verb: str = ""
    is_open: bool = False
    positional: int = -1
    keywords: tuple[str, ...] = ()
    payload: WireShape = ANY
    use: str = ""


class ModuleOutline(msgspec.Struct, omit_defaults=True):
    """The index of one version of a module, or the part of it that a search selects.

    Attributes:
        imports: The module's imported names, each with the full name that it stands for.
        stars: The modules from which it imports `*`.
        error: Why the source cannot be parsed.
    """

    name: str
    digest: str
    definitions: list[CodeDefinition] = []
    calls: list[CallSite] = []
    imports: dict[str, str] = {}
    stars: list[str] = []
    error: str = ""


class _Scope:
    """A module, class or function. A name maps to its full dotted name, or to None for a value of unknown origin."""

    def __init__(self, name: str, kind: str, parent: "_Scope | None") -> None:
        self.name, self.kind, self.parent = name, kind, parent
        self.names: dict[str, str | None] = {}
        self.values: dict[str, ast.expr] = {}  # the last value that each name was assigned

    def owner(self, name: str) -> "_Scope | None":
        """Return the scope that binds a name. A function does not see the names of its class."""
        scope: _Scope | None = self
        while scope is not None and not (name in scope.names and (scope is self or scope.kind != "class")):
            scope = scope.parent
        return scope


def parsed(text: str) -> ast.Module:
    """Parse source without repeating the warnings of its import.

    Raises:
        SyntaxError: It is no Python of this interpreter's version.
    """
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(text)
    except (ValueError, RecursionError, MemoryError) as error:
        raise SyntaxError(str(error)) from None


def outline_of(name: str, digest: str, text: str, *, is_package: bool) -> ModuleOutline:
    """Index one module. Source that cannot be parsed gives an outline with `error`."""
    outline = ModuleOutline(name, digest, [CodeDefinition(name, "module", 1, text.rstrip("\n").count("\n") + 1)])
    try:
        _OutlineBuilder(outline, name if is_package else name.rpartition(".")[0]).read(parsed(text))
    except (SyntaxError, RecursionError) as error:
        outline.error = str(error)
    return outline


def stub_of(text: str) -> str:
    """Return a module's interface: its source without function bodies and assigned values."""
    tree = parsed(text)
    for node in ast.walk(tree):
        if isinstance(node, _Function):
            node.body = [ast.Pass()]
        elif isinstance(node, ast.arguments):
            node.defaults = [ast.Constant(...) for _ in node.defaults]
            node.kw_defaults = [each and ast.Constant(...) for each in node.kw_defaults]
        elif isinstance(node, ast.Assign | ast.AnnAssign | ast.Expr) and node.value is not None:
            node.value = ast.Constant(...)
        elif isinstance(node, ast.Name) and node.id == "__all__":
            node.id = "_all"  # callers may use a name that is not listed
    return ast.unparse(tree)


class _OutlineBuilder:
    """Walks the syntax tree of one module, and fills its `ModuleOutline`."""

    def __init__(self, outline: ModuleOutline, package: str) -> None:
        self._outline, self._package = outline, package
        self._modules: set[str] = set()  # names that `import` has bound
        # by attribute name, the call whose result was assigned to it, as in `self.shop = node.proxy(...)`
        self._attributes: dict[str, tuple[ast.expr, _Scope]] = {}
        self._uses: dict[ast.AST, str] = {}  # `CallSite.use`, unless it is "plain"

    def read(self, tree: ast.Module) -> None:
        """Fill the outline. Calls are resolved last, because a function may use a name that is bound further down."""
        top = _Scope(self._outline.name, "module", None)
        waiting: list[tuple[ast.AST, _Scope]] = [(tree, top)]
        calls = []
        while waiting:
            node, scope = waiting.pop()
            if isinstance(node, ast.Name):
                if isinstance(node.ctx, ast.Store):
                    scope.names.setdefault(node.id, None)
                continue
            if isinstance(node, _Function | ast.ClassDef):
                inner = self._define(node, scope)
                # a decorator without parentheses is a call with one argument
                calls += [(ast.copy_location(ast.Call(it, [it], []), it), scope) for it in _bare_decorators(node)]
                body = set(node.body)
                # only the body is in the new scope; decorators, defaults and bases belong to the outer one
                waiting += [(it, inner if it in body else scope) for it in reversed([*ast.iter_child_nodes(node)])]
                continue
            if isinstance(node, _PASSING | ast.Await):
                use = "awaited" if isinstance(node, ast.Await) else "passed"
                self._uses.update(dict.fromkeys(ast.iter_child_nodes(node), use))
            if isinstance(node, ast.Call):
                calls.append((node, scope))
            elif isinstance(node, ast.Import | ast.ImportFrom):
                self._import(node, scope)
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                self._assign(node, scope)
            waiting += [(child, scope) for child in reversed([*ast.iter_child_nodes(node)])]
        self._outline.calls = [site for call, scope in calls for site in self._sites(call, scope)]

    def _define(self, node: _Function | ast.ClassDef, scope: _Scope) -> _Scope:
        """Record a function or class, and return its new scope."""
        name = scope.names[node.name] = f"{scope.name}.{node.name}"
        if isinstance(node, ast.ClassDef):
            kind, signature = "class", f"({', '.join(map(ast.unparse, node.bases))})" if node.bases else ""
        else:
            kind = "method" if scope.kind == "class" else "function"
            signature = f"({ast.unparse(node.args)})" + (f" -> {ast.unparse(node.returns)}" if node.returns else "")
        signature = redacted_source(signature)[:_SIGNATURE_MAX]
        self._outline.definitions.append(CodeDefinition(name, kind, node.lineno, node.end_lineno or 0, signature))
        inner = _Scope(name, kind, scope)
        if not isinstance(node, ast.ClassDef):
            given = node.args
            for each in filter(None, (*given.posonlyargs, *given.args, *given.kwonlyargs, given.vararg, given.kwarg)):
                # `self` and `cls` resolve to the class; other parameters are of unknown origin
                inner.names[each.arg] = scope.name if kind == "method" and each.arg in ("self", "cls") else None
        return inner

    def _import(self, node: ast.Import | ast.ImportFrom, scope: _Scope) -> None:
        for alias in node.names:
            if isinstance(node, ast.Import):
                name = alias.asname or alias.name.partition(".")[0]
                full = alias.name if alias.asname else name
                self._modules.add(name)
            else:
                # each leading dot after the first climbs one package
                base = self._package.rsplit(".", node.level - 1)[0] if node.level else ""
                module = ".".join(filter(None, (base, node.module)))
                if alias.name == "*":
                    self._outline.stars.append(module)
                    continue
                name, full = alias.asname or alias.name, f"{module}.{alias.name}"
            scope.names[name] = f"{scope.name}.{name}" if scope.kind == "module" else full
            if scope.kind == "module":
                self._outline.imports.setdefault(name, full)

    def _assign(self, node: ast.Assign | ast.AnnAssign, scope: _Scope) -> None:
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            if isinstance(target, ast.Attribute) and isinstance(node.value, ast.Call):
                self._attributes[target.attr] = node.value, scope
            elif isinstance(target, ast.Name):
                if node.value is not None:
                    scope.values[target.id] = node.value
                if scope.kind in ("module", "class") and target.id not in scope.names:
                    name = scope.names[target.id] = f"{scope.name}.{target.id}"
                    self._outline.definitions.append(
                        CodeDefinition(name, "variable", node.lineno, node.end_lineno or 0)
                    )

    def _dotted(self, node: ast.expr, scope: _Scope) -> str | None:
        """Return the full dotted name of a name or attribute chain, or None if its origin is unknown."""
        if isinstance(node, ast.Attribute):
            return (base := self._dotted(node.value, scope)) and f"{base}.{node.attr}"
        if not isinstance(node, ast.Name):
            return None
        if (owner := scope.owner(node.id)) is None:
            return f"{self._outline.name}.{node.id}"  # a builtin, or imported by `*`
        name = owner.names[node.id]
        return self._outline.imports.get(node.id, name) if owner.kind == "module" else name

    def _value(self, node: ast.expr, scope: _Scope) -> ast.expr:
        """Return the expression that a name or an attribute was assigned, or else the node."""
        if isinstance(node, ast.Name) and (owner := scope.owner(node.id)) is not None:
            return owner.values.get(node.id, node)
        return self._attributes.get(node.attr, (node,))[0] if isinstance(node, ast.Attribute) else node

    def _target(self, node: ast.expr, scope: _Scope) -> str:
        """Return the target or subject that a string spells. A token with a formatted value becomes `*`."""
        node = self._value(node, scope)
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        text = "".join(it.value if isinstance(it, ast.Constant) and isinstance(it.value, str) else "*" for it in parts)
        # Drop an `@node` suffix. The result is empty if the first token is unknown, or if the text is no name.
        tokens = ["*" if "*" in token else token for token in text.partition("@")[0].split(".")]
        return "" if tokens[0] == "*" or " " in text else ".".join(tokens)

    def _sites(self, call: ast.Call, scope: _Scope) -> list[CallSite]:
        """Return the call sites of one call: a Python call, a call over the cluster, or both if it could be either."""
        function, caller, line = call.func, scope.name, call.lineno
        callee = self._dotted(function, scope)
        keywords = tuple(each.arg or "" for each in call.keywords)
        # an empty keyword is `**kwargs`; -1 means that the count is unknown
        positional = -1 if "" in keywords or any(isinstance(it, ast.Starred) for it in call.args) else len(call.args)
        use = self._uses.get(call, "plain")
        if not isinstance(function, ast.Attribute):
            return [CallSite(callee, caller, line, "", False, positional, keywords, use=use)] if callee else []
        receiver, method = self._value(function.value, scope), function.attr
        match receiver:
            case ast.Call(ast.Attribute(attr="proxy" | "actor" as verb), [first, *rest]):
                named = [*rest, *(it.value for it in receiver.keywords if it.arg == "name")]
                if verb == "actor" and (name := self._target(first, scope) or self._dotted(first, scope)):
                    return [CallSite(f"{name}.{method}", caller, line, verb)]
                if verb == "proxy" and named and (name := self._target(named[0], scope)):
                    return [CallSite(f"{name}.{method}", caller, line, verb)]
        # any receiver but an imported module counts as an object of unknown class
        is_open = not (isinstance(function.value, ast.Name) and function.value.id in self._modules)
        if (
            positional > 0
            and getattr(call.args[0], "id", "") == "self"
            and callee
            and callee.split(".")[-2][:1].isupper()
        ):
            positional = -1  # possibly `Base.method(self)`
        # a callee that starts with a dot has an unknown receiver
        sites = [CallSite(callee or f".{method}", caller, line, "", is_open, positional, keywords, use=use)]
        # the first five name their target in the first argument; `proxy` and `actor` were handled above
        if method in SENDING_METHODS[:5] and call.args and is_open:
            first = call.args[0]
            if target := self._target(first, scope) or (self._dotted(first, scope) if method == "submit" else ""):
                given = [*call.args[1:], *(it.value for it in call.keywords if it.arg == "payload")]
                payload = ANY if positional < 0 or method == "submit" else _payload_shape(given[0]) if given else NONE
                sites.append(CallSite(target, caller, line, method, payload=payload))
        return sites


def _bare_decorators(node: _Function | ast.ClassDef) -> list[ast.expr]:
    return [each for each in node.decorator_list if not isinstance(each, ast.Call)]


def _payload_shape(node: ast.expr) -> WireShape:
    """Return the shape of a payload as far as it is written out. A payload with a credential stays unknown."""
    text = ast.unparse(node)
    return _literal_shape(node) if redacted_source(text) == text else ANY


def _literal_shape(node: ast.expr) -> WireShape:
    if isinstance(node, ast.Constant):
        # MessagePack can carry neither a huge integer nor a lone surrogate
        is_plain = not isinstance(node.value, int) or abs(node.value) < 2**63
        return shape_of_value(node.value) if is_plain and ascii(node.value).find("\\ud") < 0 else ANY
    if isinstance(node, ast.List | ast.Tuple) and not any(isinstance(it, ast.Starred) for it in node.elts):
        return WireShape(
            "tuple", "list", fields=tuple(ShapeField(str(at), _literal_shape(it)) for at, it in enumerate(node.elts))
        )
    if isinstance(node, ast.Dict):
        keys = [key.value for key in node.keys if isinstance(key, ast.Constant) and isinstance(key.value, str)]
        if len(keys) == len(node.keys):
            return WireShape("record", "dict", fields=tuple(map(ShapeField, keys, map(_literal_shape, node.values))))
    return ANY
