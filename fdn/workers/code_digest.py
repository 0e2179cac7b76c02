"""Digests of a function's loaded code, by which `node.map` finds the nodes that have the caller's version.

The source on disk may have changed since the import, so a digest reads the code objects. File names and line numbers
do not count. Two minor versions of Python give different digests.
"""

import contextlib
import dis
import functools
import hashlib
import inspect
import os
import sys
import zlib
from collections.abc import Iterator, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from fdn.values.arrays import is_array
from fdn.workers.used_source import used_statements

__all__ = ("CodeDigest", "code_blocks", "digest_of", "enclosing_names", "global_names", "is_interactive", "start_of")

_PROCESS: Final = os.urandom(8).hex()
_SCALARS: Final = (str, bytes, float, complex, bool, type(None))
_ITEMS_MAX: Final = 256
_DEPTH_MAX: Final = 2
_SAMPLES_MAX: Final = 65_536  # items of an array that count
_CHANGING_METHODS: Final = frozenset(
    (
        "add",
        "append",
        "appendleft",
        "clear",
        "discard",
        "extend",
        "insert",
        "pop",
        "popleft",
        "remove",
        "setdefault",
        "update",
    )
)
_PYTHON: Final = f"py{sys.version_info.major}.{sys.version_info.minor}"


class CodeDigest(NamedTuple):
    """The version of one function.

    Attributes:
        code: Covers the code and defaults of the function, and of the functions of its module that it uses.
        source: Covers the statements of the constants, classes and helper modules that the function uses. A notebook
            has no source file, so the values of its variables count instead.
        namespace: Identifies the function's module in this process.
        variables: Covers the global variables that the code reads, if worker processes have imported their own. They
            count only within one namespace, because such values may differ between machines on purpose.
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

    def contradicts(self, other: "CodeDigest") -> bool:
        """Return whether `other` is known to be another version. Only parts with an equal prefix are comparable."""
        if _prefix(self.code) != _prefix(other.code):
            return False
        if self.code != other.code:
            return True
        # within one namespace, other values mean only that a variable has changed between the two digests
        is_comparable = self.namespace != other.namespace and _prefix(self.source) == _prefix(other.source)
        return is_comparable and self.source != other.source


def is_interactive(namespace: Mapping[str, Any]) -> bool:
    """Return whether these global variables are those of a notebook or an interactive session.

    A program under `python -c`, or a script whose main thread has ended, has no file either. It has a loader.
    """
    if namespace.get("__name__") != "__main__" or "__file__" in namespace:
        return False
    return namespace.get("__loader__") is None or hasattr(sys, "ps1")


def digest_of(function: Any, *, has_variables: bool = False) -> CodeDigest:
    """Return the digest of a function. Any other object gets the empty digest."""
    inner = inspect.unwrap(function) if callable(function) else None
    if not isinstance(inner, FunctionType):
        return CodeDigest()
    namespace = inner.__globals__
    code: list[object] = []
    variables: list[object] = []
    read: set[str] = set()
    own_state: set[str] = set()
    functions = [inner, *([function] if function is not inner and isinstance(function, FunctionType) else [])]
    for each in functions:  # the list grows meanwhile
        if each.__globals__ is not namespace:
            continue
        blocks = list(code_blocks(each.__code__))
        code += [(it.co_code, it.co_names, it.co_varnames, [*map(value_text, it.co_consts)]) for it in blocks]
        code += value_text(each.__defaults__), value_text(each.__kwdefaults__)
        used = [namespace[name] for block in blocks for name in block.co_names if name in namespace]
        if is_interactive(namespace):
            names, assigned, changed = global_names(each)
            read |= names
            own_state |= assigned | changed
        if has_variables:
            variables += [value_text(it, by_identity=True) for it in used]
        for cell in each.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is empty
                used.append(cell.cell_contents)
        helpers = (inspect.unwrap(it) for it in used if type(it) is FunctionType)
        functions += [it for it in dict.fromkeys(helpers) if type(it) is FunctionType and it not in functions]
    values = [_portable_text(namespace.get(name)) for name in sorted(read - own_state)]
    place = [_PROCESS, os.getpid(), id(namespace)]
    return CodeDigest(
        code=f"{_PYTHON}:{_hashed(code)}",
        source=f"values:{_hashed(values)}" if is_interactive(namespace) else f"file:{_hashed(used_statements(inner))}",
        namespace=_hashed(place),
        variables=_hashed(variables) if has_variables else "",
    )


def global_names(function: FunctionType) -> tuple[frozenset[str], frozenset[str], frozenset[str]]:
    """Return the global names that a function reads, assigns, and changes in place."""
    read, assigned, changed = _variable_names(function.__code__, "GLOBAL")
    # `numpy.add` changes nothing
    return read, assigned, frozenset(it for it in changed if type(function.__globals__.get(it)) is not ModuleType)


def enclosing_names(function: FunctionType) -> tuple[frozenset[str], ...]:
    """Return the variables of enclosing functions that a function reads, assigns, and changes in place."""
    return tuple(it.intersection(function.__code__.co_freevars) for it in _variable_names(function.__code__, "DEREF"))


@functools.lru_cache(maxsize=1024)
def _variable_names(code: CodeType, scope: str) -> tuple[frozenset[str], frozenset[str], frozenset[str]]:
    """Return the names that the code reads, assigns, and changes in place. `scope` is the end of their opcodes."""
    instructions = [it for block in code_blocks(code) for it in dis.get_instructions(block)]
    reads = [it for it in instructions if it.opname == f"LOAD_{scope}"]
    # `cache[key] = value` and `seen.add(key)` begin at the position of their variable
    changes = {start_of(it) for it in instructions if _is_change(it)}
    return (
        frozenset(it.argval for it in reads),
        frozenset(it.argval for it in instructions if it.opname == f"STORE_{scope}"),
        frozenset(it.argval for it in reads if start_of(it) in changes),
    )


def _is_change(instruction: dis.Instruction) -> bool:
    if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
        return instruction.argval in _CHANGING_METHODS
    return instruction.opname in ("STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR")


def start_of(instruction: dis.Instruction) -> object:
    """Return the line and the column at which the source of an instruction begins."""
    return instruction.positions and (instruction.positions.lineno, instruction.positions.col_offset)


def code_blocks(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of its inner functions and classes."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_blocks(constant)


def value_text(value: Any, depth: int = _DEPTH_MAX, *, by_identity: bool = False, is_sampled: bool = False) -> str:
    """Describe a plain value by its content, and any other by its class or identity. This runs no user code."""
    kind = type(value)
    if kind is int:
        return hex(value)
    if by_identity and kind in (str, bytes) and len(value) > _ITEMS_MAX:
        return f"hash {hash(value)}"  # the object caches it
    if is_sampled and kind in (str, bytes):
        return f"{len(value)} {value[:: len(value) // _SAMPLES_MAX + 1]!r}"
    if kind in _SCALARS:
        return repr(value)
    if kind in (tuple, list, set, frozenset, dict) and depth and len(value) <= _ITEMS_MAX:
        items = (*value, *value.values()) if kind is dict else tuple(value)
        texts = [value_text(it, depth - 1, by_identity=by_identity, is_sampled=is_sampled) for it in items]
        return repr(sorted(texts) if kind in (set, frozenset) else texts)
    return str(id(value)) if by_identity else kind.__name__


def _portable_text(value: Any) -> str:
    """Describe a value alike in each process. A large array or text counts by evenly spaced items."""
    if is_array(value) and not value.dtype.hasobject:
        samples = value.flat[:: value.size // _SAMPLES_MAX + 1]
        return f"{value.dtype} {value.shape} {zlib.crc32(samples.tobytes())}"
    return value_text(value, is_sampled=True)


def _prefix(part: str) -> str:
    return part.partition(":")[0]


def _hashed(parts: object) -> str:
    return hashlib.blake2b(ascii(parts).encode(), digest_size=8).hexdigest()
