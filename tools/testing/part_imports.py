"""Checks that no part imports another part's internals. `fdn.parts` lists what each part owns and exports.

Imports inside functions and imports for type checking count, too.
"""

import ast
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from fdn.parts import PARTS, PartOf

__all__ = ("owner_of", "violations")


def owner_of(module: str, parts: Sequence[PartOf]) -> PartOf | None:
    """Return the part that owns a module, or None for a module of the kernel. The longest match wins."""
    owners = {name: part for part in parts for name in _home(part)}
    return owners.get(max((name for name in owners if _is_within(module, name)), key=len, default=""))


def violations(root: Path, parts: Sequence[PartOf]) -> Iterator[str]:
    """Yield one line for each forbidden import in the checkout at `root`."""
    for file in sorted((root / "fdn").rglob("*.py")):
        path = file.relative_to(root)
        importer = owner_of(".".join(path.with_suffix("").parts), parts)
        if importer is None:
            continue
        for line, name in _imports(file, ".".join(path.parent.parts)):
            owner = owner_of(name, parts)
            if owner and _home(owner) != _home(importer) and not any(_is_within(name, each) for each in owner.exports):
                yield f"{path}:{line}: part {importer.name} imports {name}, which is inside part {owner.name}"


def _home(part: PartOf) -> tuple[str, ...]:
    """Return the packages of a part. Parts with the same packages are one feature."""
    return part.owns or (part.module.rpartition(".")[0],)


def _imports(file: Path, package: str) -> Iterator[tuple[int, str]]:
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            yield from ((node.lineno, f"{module}.{alias.name}") for alias in node.names)


def _is_within(name: str, package: str) -> bool:
    return f"{name}.".startswith(f"{package}.")


if __name__ == "__main__":
    if found := list(violations(Path.cwd(), PARTS)):
        sys.exit("\n".join([*found, "Move the shared code to the kernel, or add its module to the part's `exports`."]))
