"""Generates `fdn/face_types.pyi`: the types of the members that the four API variants get at run time.

The members come from the running classes, and their signatures from the source, so overloads and type variables stay.
"""

import ast
import builtins
import collections.abc
import copy
import dataclasses
import functools
import importlib
import inspect
import subprocess
import sys
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import fdn
import fdn.sync
import fdn.types
from fdn.client.client_methods import ClientMethods
from fdn.system_requests.handle import Handle

__all__ = ("PATH", "TYPES_PATH", "bound_variables", "stub", "types_stub")

PATH: Final = "fdn/face_types.pyi"
TYPES_PATH: Final = "fdn/types.pyi"
_HEAD: Final = '''# mypy: disable-error-code="overload-overlap"
"""The types of the members that `fdn.system_requests.api_variants` and `fdn.sync.blocking` add at run time.

`python3 -m tools docs --write` generates this file. Change the asyncio classes instead.
"""'''
_RENAMED: Final = {"__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__", "aclose": "close"}
_TWINS: Final = {  # classes whose blocking forms are written by hand
    "ClientStream": "ClientStream",
    "ClientSubscription": "ClientSubscription",
    "Stream": "NodeStream",
    "DurableSubscription": "BlockingDurableSubscription",
}
_ATTRIBUTES: Final = (property, functools.cached_property)
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def stub() -> str:
    """Return the text of the file.

    Raises:
        TypeError: A verb returns an object with coroutines that is no `Handle`, or an attribute has no annotation.
    """
    writer = _StubWriter()
    classes = [
        *writer.options(),
        writer.face("AppDecorators", fdn.App, blocks=False),
        writer.face("NodeHandles", fdn.Node, blocks=False),
        writer.face("ClientHandles", ClientMethods, blocks=False),
        writer.face("BlockingNodeVerbs", fdn.sync.Node, blocks=True),
        writer.face("BlockingClientVerbs", fdn.sync.Client, blocks=True),
    ]
    # Hand-written verbs return these.
    writer.handles += [it for it in (fdn.LiveConfig, fdn.NodeService) if it not in writer.handles]
    classes += map(writer.handle, writer.handles)  # the list grows
    return _formatted("\n".join([_HEAD, *writer.imports(), *classes]))


def types_stub() -> str:
    """Return the text of the stub of `fdn.types`."""
    classes = {name: getattr(fdn.types, name) for name in fdn.types.__all__}
    imports = [f"from {kind.__module__} import {name}" for name, kind in classes.items()]
    head = '"""`python3 -m tools docs --write` generates this file from `types.py`."""'
    return _formatted("\n".join([head, *imports, f"__all__ = {tuple(classes)!r}"]))


def bound_variables(kind: type) -> dict[str, str]:
    """Return the source of the types that a handle gives its generic base, by the names of the base's variables."""
    variables = [it.__name__ for it in getattr(kind.__base__, "__parameters__", ())]
    if not variables or not issubclass(kind, Handle):
        return {}
    base: Any = ast.parse(inspect.getsource(kind)).body[0].bases[0]  # type: ignore[attr-defined]
    return dict(zip(variables, map(ast.unparse, getattr(base.slice, "elts", [base.slice])), strict=True))


def _formatted(text: str) -> str:
    for command in (("check", "--select", "F401,I,UP,RUF022", "--ignore", "UP040,UP046,UP047", "--fix"), ("format",)):
        ruff = [sys.executable, "-m", "ruff", *command, "--quiet", "--stdin-filename", PATH, "-"]
        text = subprocess.run(ruff, input=text, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout
    return text


class _StubWriter:
    def __init__(self) -> None:
        self.handles: list[type] = []
        self._origins: dict[str, tuple[str, str]] = {}  # module and name, by the name in the stub
        self._shadowed: set[str] = set()  # the members of the current class
        self._bound: dict[str, str] = {}  # the types of its base's variables

    def imports(self) -> Iterator[str]:
        for alias, (module, name) in self._origins.items():
            yield f"from {module} " * bool(module) + f"import {name}" + f" as {alias}" * (alias != name)

    def options(self) -> Iterator[str]:
        """The names of the settings. Their values are checked at run time, where text may stand for any of them."""
        any_, typed_dict = self._imported("typing", "Any"), self._imported("typing", "TypedDict")
        fields = "".join(f"    {field.name}: {any_}\n" for field in dataclasses.fields(fdn.Settings))
        yield f"class SettingOverrides({typed_dict}, total=False):\n{fields}"
        parameters = _definitions(fdn.Node.__init__)[0].args.kwonlyargs
        fields = "".join(f"    {it.arg}: {self._type(it.annotation, fdn.Node.__module__)}\n" for it in parameters)
        yield f"class NodeOptions(SettingOverrides, total=False):\n{fields}"

    def face(self, name: str, face: type, *, blocks: bool) -> str:
        members = {key: getattr(face, key) for key in sorted(vars(face)) if not key.startswith("_")}
        self._shadowed, lines = set(members), list[str]()
        for key, member in members.items():
            source = inspect.unwrap(_function(member))
            if inspect.isclass(source):
                kind = self._imported(source.__module__, source.__name__)
                result = self._blocking_class(source) if blocks else kind
                lines += ["@property", f"def {key}(self) -> {result}:{_summary(source.__doc__)}"]
            elif source.__module__ != face.__module__ or not source.__qualname__.startswith(f"{face.__name__}."):
                lines += self._member(key, member, blocks=blocks)
        return _class(name, lines)

    def handle(self, kind: type) -> str:
        bases = [base for base in reversed(kind.__mro__) if issubclass(base, Handle)]
        members = {key: member for base in bases for key, member in vars(base).items()}
        members = {
            key: member
            for key, member in members.items()
            if (inspect.isfunction(member) or isinstance(member, _ATTRIBUTES)) and (key[0] != "_" or key in _RENAMED)
        }
        fields = {key: found for base in bases for key, found in _fields(base).items()}
        self._shadowed = {*members, *fields}
        self._bound = {}
        self._bound = {key: self._type(ast.Constant(it), kind.__module__) for key, it in bound_variables(kind).items()}
        lines = [f"{key}: {self._type(node, module, blocks=True)}" for key, (node, module) in fields.items()]
        for key, member in members.items():
            if _RENAMED.get(key) not in members:
                lines += self._member(_RENAMED.get(key, key), member, blocks=True)
        variables = [self._name(kind.__module__, each.__name__) for each in getattr(kind, "__parameters__", ())]
        generic = f"({self._imported('typing', 'Generic')}[{', '.join(variables)}])" if variables else ""
        if issubclass(kind, list):
            (item,) = typing.get_args(vars(kind)["__orig_bases__"][0])
            generic = f"(list[{self._blocking_class(item)}])"
        return _class(f"Blocking{kind.__name__}{generic}", lines)

    def _member(self, name: str, member: Any, *, blocks: bool) -> Iterator[str]:
        function = inspect.unwrap(_function(member))
        module, forms = function.__module__, _definitions(function)
        for form in forms[:-1] or forms:
            arguments = copy.deepcopy(form.args)
            for each in ast.walk(arguments):
                if isinstance(each, ast.arg) and each.annotation is not None:
                    each.annotation = ast.Name(self._type(each.annotation, module, takes_handles=blocks))
            match form.args.kwarg:
                case ast.arg(annotation=ast.Subscript(value=ast.Name(id="Annotated"), slice=ast.Tuple(elts=elements))):
                    arguments.kwonlyargs = self._options_of(module, *map(ast.unparse, elements[1:]))
                    arguments.kw_defaults = [ast.Constant(...) for _ in arguments.kwonlyargs]
                    arguments.kwarg = None
            own = (arguments.posonlyargs or arguments.args)[0]
            own.arg, own.annotation = "self", None  # the port of a part's function
            arguments.defaults = [ast.Constant(...) for _ in arguments.defaults]
            arguments.kw_defaults = [each and ast.Constant(...) for each in arguments.kw_defaults]
            is_async = not blocks and inspect.iscoroutinefunction(function)
            if isinstance(member, _ATTRIBUTES):
                yield "@property"
            if len(forms) > 1:
                yield f"@{self._imported('typing', 'overload')}"
            result = self._type(form.returns, module, blocks=blocks)
            yield f"{'async ' * is_async}def {name}({ast.unparse(arguments)}) -> {result}:{_summary(function.__doc__)}"

    def _options_of(self, module: str, function: str, chosen: str = "") -> list[ast.arg]:
        """Spell out `**options: Annotated[Any, FUNCTION, CHOSEN]`: that function's keyword parameters, or some."""
        source = _value(module, function)
        return [
            ast.arg(it.arg, ast.Name(self._type(it.annotation, source.__module__)))
            for it in _definitions(source)[-1].args.kwonlyargs
            if not chosen or it.arg in _value(module, chosen)
        ]

    def _type(self, node: ast.expr | None, module: str, *, blocks: bool = False, takes_handles: bool = False) -> str:
        """Spell an annotation for the stub. With `blocks`, it is a result that the adapter converts."""
        spell = functools.partial(self._type, module=module, takes_handles=takes_handles)
        match node:
            case ast.Constant(value=str(quoted)):
                return spell(ast.parse(quoted, mode="eval").body, blocks=blocks)
            case ast.BinOp():
                return f"{spell(node.left, blocks=blocks)} | {spell(node.right, blocks=blocks)}"
            case ast.Tuple():
                return ", ".join(map(spell, node.elts)) or "()"
            case ast.List():
                return f"[{', '.join(map(spell, node.elts))}]"
            case ast.Starred():
                return f"*{spell(node.value)}"
            case ast.Attribute():
                return f"{spell(node.value)}.{node.attr}"
            case ast.Subscript(value=ast.Name(id="Literal")):
                return f"{spell(node.value)}[{ast.unparse(node.slice).strip('()')}]"
            case ast.Subscript():
                items = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
                origin = ast.unparse(node.value)
                if blocks and origin in ("Awaitable", "Coroutine"):
                    return spell(items[-1], blocks=True)
                if blocks and origin == "Callable":
                    return f"{spell(node.value)}[{spell(items[0])}, {spell(items[1], blocks=True)}]"
                if blocks and origin in ("AsyncIterator", "AsyncGenerator"):
                    return self._generator(spell(items[0], blocks=True))
                return f"{spell(node.value, blocks=blocks)}[{spell(node.slice)}]"
            case ast.Name():
                return self._bound.get(node.id) or self._class_or_name(module, node.id, blocks, takes_handles)
        return ast.unparse(node) if node else self._imported("typing", "Any")

    def _class_or_name(self, module: str, name: str, blocks: bool, takes_handles: bool) -> str:
        value = _value(module, name) if blocks or takes_handles else None
        if blocks and name in _TWINS:
            return self._imported("fdn.sync", _TWINS[name])
        if inspect.isclass(value) and issubclass(value, Handle):
            return self._blocking_class(value)
        if blocks and inspect.isclass(value) and issubclass(value, collections.abc.AsyncIterator):
            item = _definitions(value.__anext__)[0].returns
            return self._generator(self._type(item, value.__module__, blocks=True))
        is_data = hasattr(value, "__struct_fields__") or value is fdn.Blob  # a blob travels in messages
        waits = any(key[0] != "_" for key, _ in inspect.getmembers(value, inspect.iscoroutinefunction))
        if blocks and inspect.isclass(value) and waits and not is_data:
            raise TypeError(
                f"{module} returns {name}, which has coroutines; derive it from fdn.system_requests.handle.Handle"
            )
        return self._name(module, name)

    def _generator(self, item: str) -> str:
        return f"{self._imported('collections.abc', 'Generator')}[{item}, None, None]"

    def _blocking_class(self, kind: type) -> str:
        if kind not in self.handles:
            self.handles.append(kind)
        return f"Blocking{kind.__name__}"

    def _name(self, module: str, name: str) -> str:
        origin = _origin(module, name)
        if origin[0] == "builtins":
            return self._imported("builtins", name, taken=True) if name in self._shadowed else name
        return self._imported(*origin)

    def _imported(self, module: str, name: str, *, taken: bool = False) -> str:
        alias = name + "_" * (taken or name in self._shadowed)
        while self._origins.setdefault(alias, (module, name)) != (module, name):
            alias += "_"
        return alias


def _class(name: str, lines: list[str]) -> str:
    return f"class {name}:\n" + "".join(f"    {line}\n" for line in lines or ["..."])


def _summary(doc: str | None) -> str:
    line = (doc or "").strip().partition("\n")[0]
    return f'\n        """{line}"""' if line.endswith((".", "`")) and len(line) <= 106 else " ..."


def _function(member: Any) -> Any:
    return getattr(member, "fget", None) or getattr(member, "func", member)


def _fields(kind: type) -> dict[str, tuple[ast.expr, str]]:
    """Return the annotation and its module for each public attribute that a class declares or its `__init__` sets."""
    found: dict[str, ast.expr | None] = {}
    for node in _body(kind.__module__, [kind.__name__]):
        if isinstance(node, ast.AnnAssign):
            found[ast.unparse(node.target)] = node.annotation
        elif isinstance(node, ast.FunctionDef) and node.name == "__init__":
            parameters = {it.arg: it.annotation for it in ast.walk(node.args) if isinstance(it, ast.arg)}
            for each in ast.walk(node):
                match each:
                    case ast.AnnAssign(target=ast.Attribute(value=ast.Name(id="self"), attr=name)):
                        found[name] = each.annotation
                    case ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"), attr=name)]):
                        found[name] = found.get(name) or parameters.get(ast.unparse(each.value))
                    case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                        found.setdefault(each.attr, None)
    public = {name: node for name, node in found.items() if name[0] != "_"}
    if missing := [name for name, node in public.items() if node is None]:
        raise TypeError(f"annotate the attributes {', '.join(missing)} of {kind.__module__}.{kind.__name__}")
    return {name: (node, kind.__module__) for name, node in public.items() if node is not None}


def _definitions(function: Any) -> list[_Function]:
    """Return the overloads of a function, and then its implementation."""
    *owners, name = function.__qualname__.split(".")
    found = [it for it in _body(function.__module__, owners) if isinstance(it, _Function) and it.name == name]
    return [it for it in found if not any(ast.unparse(each).endswith(".setter") for each in it.decorator_list)]


def _body(module: str, owners: list[str]) -> list[ast.stmt]:
    body = _tree(module).body
    for owner in owners:
        body = next(it.body for it in body if isinstance(it, ast.ClassDef) and it.name == owner)
    return body


def _origin(module: str, name: str) -> tuple[str, str]:
    """Return the module and the name from which a module has a name, also among its imports for type checkers."""
    if name in (imported := _imports(module)):
        return imported[name]
    is_builtin = hasattr(builtins, name) and name not in vars(sys.modules[module])
    return "builtins" if is_builtin else module, name


@functools.cache
def _imports(module: str) -> dict[str, tuple[str, str]]:
    found: dict[str, tuple[str, str]] = {}
    for node in ast.walk(_tree(module)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            home = (node.module or "") if isinstance(node, ast.ImportFrom) else ""
            for each in node.names:
                found.setdefault(each.asname or each.name, (home, each.name))
    return found


def _value(module: str, name: str) -> Any:
    home, name = _origin(module, name)
    return getattr(importlib.import_module(home), name, None) if home.partition(".")[0] == "fdn" else None


@functools.cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(importlib.import_module(module)))


if __name__ == "__main__":
    Path(__file__).parents[2].joinpath(PATH).write_text(stub(), encoding="utf-8")
