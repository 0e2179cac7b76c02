"""Lists the names that leave a process: tags and fields, request names and error names.

Released peers and stored files depend on these names, so renaming a class or moving a module must not change them.
No line of the list holds the name of a struct's class or module.
`tests/released/test_formats.py` compares the list with `tests/released/formats.txt`. After adding a format, record it:

    .venv/bin/python -m tools.testing.formats > tests/released/formats.txt
"""

import ast
import contextlib
import dataclasses
import enum
import importlib
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

import fdn
from fdn.parts import PARTS
from fdn.system_requests.typed import Request

__all__ = ("derived_tags", "listing")

_ROOT: Final = Path(__file__).resolve().parents[2]
_PACKAGES: Final = ("fdn", "transports", "topologies", "consensus")
_NEEDS_DJANGO_PROJECT: Final = "fdn.django.outbox.models"


def listing() -> list[str]:
    """Return one line for each pinned name, sorted."""
    lines = {f"protocol {name}" for part in PARTS for name in part.protocols}
    lines |= {f"request {name}" for part in PARTS for name in part.requests}
    seen: set[type] = set()
    for module, syntax in _modules():
        for _, kind in _classes(module, syntax):
            if issubclass(kind, fdn.Error):
                lines.add(f"error {vars(kind).get('_stored_name') or f'{kind.__module__}:{kind.__qualname__}'}")
            elif issubclass(kind, Request) and hasattr(kind, "NAME"):
                lines.add(f"request {kind.NAME}: {' '.join(_field_names(kind))}".rstrip())
            if issubclass(kind, msgspec.Struct):
                lines |= set(_formats(kind, seen))
    return sorted(lines)


def derived_error_names() -> list[str]:
    """Return the error classes that have neither a stored name nor, in `fdn.errors`, a wire code of their own."""
    return [
        f"{module}:{kind.__name__}"
        for module, syntax in _modules()
        for _, kind in _classes(module, syntax)
        if issubclass(kind, fdn.Error)
        and "_stored_name" not in vars(kind)
        and not (module == "fdn.errors" and "wire_code" in vars(kind))
    ]


def derived_tags() -> list[str]:
    """Return the tagged structs whose class statement does not spell out the tag."""
    return [
        f"{module}:{kind.__name__}"
        for module, syntax in _modules()
        for statement, kind in _classes(module, syntax)
        if issubclass(kind, msgspec.Struct)
        and (tag := kind.__struct_config__.tag) is not None
        and not any(it.arg == "tag" and getattr(it.value, "value", None) == tag for it in statement.keywords)
    ]


def _modules() -> Iterator[tuple[str, ast.Module]]:
    """Yield the name and the syntax tree of each module of the product."""
    for package in _PACKAGES:
        for path in sorted((_ROOT / package).rglob("*.py")):
            name = ".".join(path.relative_to(_ROOT).with_suffix("").parts).removesuffix(".__init__")
            yield name if package == "fdn" else f"fdn.{name}", ast.parse(path.read_bytes())


def _classes(module: str, syntax: ast.Module) -> Iterator[tuple[ast.ClassDef, type]]:
    for statement in syntax.body:
        if isinstance(statement, ast.ClassDef) and module != _NEEDS_DJANGO_PROJECT:
            kind = getattr(importlib.import_module(module), statement.name)
            if isinstance(kind, type):
                yield statement, kind


def _formats(annotation: Any, seen: set[type]) -> Iterator[str]:
    """Yield the encoded form of each record and enum that `annotation` contains, at any depth."""
    for argument in annotation if isinstance(annotation, list) else typing.get_args(annotation):
        yield from _formats(argument, seen)
    kind = typing.get_origin(annotation) or annotation
    if not isinstance(kind, type) or kind in seen or not kind.__module__.startswith("fdn."):
        return
    seen.add(kind)
    if issubclass(kind, enum.Enum):
        yield f"enum {' '.join(repr(it.value) for it in kind)}"
    elif names := _field_names(kind):
        yield f"{_layout(kind)}: {' '.join(names)}"
        with contextlib.suppress(NameError):  # msgspec cannot decode such a class either
            for field in typing.get_type_hints(kind).values():
                yield from _formats(field, seen)
    elif issubclass(kind, msgspec.Struct) and kind.__struct_config__.tag is not None:
        yield _layout(kind)


def _layout(kind: type) -> str:
    if not issubclass(kind, msgspec.Struct):
        return "array" if issubclass(kind, tuple) else "map"
    config = kind.__struct_config__
    layout = "array" if config.array_like else "map"
    return layout if config.tag is None else f"{layout} {config.tag_field}={config.tag!r}"


def _field_names(kind: type) -> tuple[str, ...]:
    if issubclass(kind, msgspec.Struct):
        return kind.__struct_encode_fields__
    if dataclasses.is_dataclass(kind):
        return tuple(it.name for it in dataclasses.fields(kind))
    return tuple(kind.__annotations__ if typing.is_typeddict(kind) else getattr(kind, "_fields", ()))


if __name__ == "__main__":
    print(*listing(), sep="\n")
