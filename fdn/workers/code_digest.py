"""Digests of a function's loaded code, by which `node.map` finds the nodes that have the caller's version.

The source on disk may have changed since the import, so a digest reads the code objects. File names and line numbers
do not count. Two minor versions of Python give different digests.
"""

import contextlib
import hashlib
import inspect
import os
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

from fdn.workers.used_source import used_statements

__all__ = ("CodeDigest", "digest_of")

_PROCESS: Final = os.urandom(8).hex()
_SCALARS: Final = (str, bytes, float, complex, bool, type(None))
_ITEMS_MAX: Final = 256
_DEPTH_MAX: Final = 2


class CodeDigest(NamedTuple):
    """The version of one function.

    Attributes:
        code: Covers the code and defaults of the function, and of the functions of its module that it uses.
        source: Covers the statements of the constants, classes and helper modules that the function uses.
        namespace: Identifies the function's module in this process.
        variables: Covers the global variables that the code reads, if worker processes have copied them. They count
            only within one namespace, as in a notebook, because such values may differ between machines on purpose.
    """

    code: str = ""
    source: str = ""
    namespace: str = ""
    variables: str = ""

    def distance(self, other: "CodeDigest") -> int:
        """Return 0 if `other` is this version, 1 for outdated variables, 2 for other source, and 3 for other code."""
        if other.code != self.code:
            return 3
        if other.source != self.source:
            return 2
        return int(other.namespace == self.namespace and other.variables not in ("", self.variables))


def digest_of(function: Any, *, has_variables: bool = False) -> CodeDigest:
    """Return the digest of a function. Any other object gets the empty digest."""
    inner = inspect.unwrap(function) if callable(function) else None
    if not isinstance(inner, FunctionType):
        return CodeDigest()
    namespace = inner.__globals__
    code: list[object] = []
    variables: list[object] = []
    functions = [inner, *([function] if function is not inner and isinstance(function, FunctionType) else [])]
    for each in functions:  # the list grows meanwhile
        if each.__globals__ is not namespace:
            continue
        blocks = list(_blocks(each.__code__))
        code += [(it.co_code, it.co_names, it.co_varnames, [*map(_text, it.co_consts)]) for it in blocks]
        code += _text(each.__defaults__), _text(each.__kwdefaults__)
        used = [namespace[name] for block in blocks for name in block.co_names if name in namespace]
        if has_variables:
            variables += [_text(it, by_identity=True) for it in used]
        for cell in each.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is empty
                used.append(cell.cell_contents)
        helpers = (inspect.unwrap(it) for it in used if type(it) is FunctionType)
        functions += [it for it in dict.fromkeys(helpers) if type(it) is FunctionType and it not in functions]
    place = [_PROCESS, os.getpid(), id(namespace)]
    return CodeDigest(
        code=_hashed(code),
        source=_hashed(used_statements(inner)),
        namespace=_hashed(place),
        variables=_hashed(variables) if has_variables else "",
    )


def _blocks(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _blocks(constant)


def _text(value: Any, depth: int = _DEPTH_MAX, *, by_identity: bool = False) -> str:
    """Describe a plain value by its content, and any other by its class or identity. This runs no user code."""
    kind = type(value)
    if kind is int:
        return hex(value)
    if kind in _SCALARS:
        return repr(value)
    if kind in (tuple, list, set, frozenset, dict) and depth and len(value) <= _ITEMS_MAX:
        items = (*value, *value.values()) if kind is dict else tuple(value)
        texts = [_text(it, depth - 1, by_identity=by_identity) for it in items]
        return repr(sorted(texts) if kind in (set, frozenset) else texts)
    return str(id(value)) if by_identity else kind.__name__


def _hashed(parts: object) -> str:
    return hashlib.blake2b(ascii(parts).encode(), digest_size=8).hexdigest()
