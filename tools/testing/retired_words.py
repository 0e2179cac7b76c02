"""Refuses new names that use a retired word, and names the field's word for it.

The check reads the name of each file, class, function, parameter, variable and attribute of the product.
`conceded_names.txt` lists the exceptions for each folder: public spellings, fields of data, and ordinary uses.
An exception that the code does not need fails the check too, so the list cannot go stale.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

__all__ = ("RETIRED", "complaints", "retired_names")

_ROOT: Final = Path(__file__).resolve().parents[2]
_PACKAGES: Final = ("fdn", "transports", "topologies", "consensus")
_CONCEDED: Final = Path("tools/testing/conceded_names.txt")

# The spellings of each retired word, and the field's word. A word with many ordinary uses, such as "line", is not here.
RETIRED: Final = {
    "ask asks asked asking asker question questions": "request",
    "answer answers answered answering answerer": "reply or result",
    "tell tells told telling teller say says said news": "notify or report",
    "look looks looked looking": "poll or check",
    "repetition repetitions": "retry",
    "patience patient patiently": "timeout or grace period",
    "piece pieces": "chunk",
    "under_way": "in flight",
    "standing": "status or long poll",
    "founding founder founders founded": "bootstrap",
    "misfit misfits": "validation error",
    "objection objections": "rejection",
    "face faces": "API variant",
    "verb verbs": "method",
    "crowd crowded": "join storm",
    "led": "leader",
    "bury buried": "dead letter or tombstone",
}
_FIELDS_WORD: Final = {spelling: word for spellings, word in RETIRED.items() for spelling in spellings.split()}
_RETIRED_WORD: Final = re.compile(rf"(?<![a-z])({'|'.join(_FIELDS_WORD)})(?![a-z]|_up)")  # to look up is ordinary


def complaints(root: Path) -> list[str]:
    """Return a line for each name with a retired word that is not conceded, and for each needless concession."""
    conceded: set[tuple[str, str]] = set()
    for line in (root / _CONCEDED).read_text(encoding="utf-8").splitlines():
        folder, _, names = line.partition("#")[0].partition(":")
        conceded |= {(folder, name) for name in names.split()}
    found, used = [], set()
    for path, name, retired in retired_names(root):
        used.add((path.parent.as_posix(), name))
        if (path.parent.as_posix(), name) not in conceded:
            found.append(f"{path}: `{name}` uses the retired word {retired!r}; write {_FIELDS_WORD[retired]}")
    return found + [f"{_CONCEDED}: {folder} has no `{name}`; delete it" for folder, name in sorted(conceded - used)]


def retired_names(root: Path) -> Iterator[tuple[Path, str, str]]:
    """Yield the file, the name and the retired word of each name that has one."""
    for package in _PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            for name in sorted({path.stem, *_defined_names(ast.parse(path.read_bytes()))}):
                if match := _RETIRED_WORD.search(re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower()):
                    yield path.relative_to(root), name, match[1]


def _defined_names(module: ast.Module) -> Iterator[str]:
    for node in ast.walk(module):
        if isinstance(node, ast.Name):
            if isinstance(node.ctx, ast.Store):
                yield node.id
        elif isinstance(node, ast.Attribute):
            if isinstance(node.ctx, ast.Store):
                yield node.attr
        elif isinstance(node, ast.arg):
            yield node.arg
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name


if __name__ == "__main__":
    lines = complaints(_ROOT)
    print(*lines, sep="\n")
    sys.exit(bool(lines))
