"""Digests and tags that identify a workflow's operation across replays: its arguments, function and build.

The key of a history entry is `KIND:NAME:DIGEST:OCCURRENCE`. Inside a race it has the prefix `RACE_KEY/BRANCH/`. The
digest of equal arguments must stay equal across processes and releases, or a replay would not find the stored entry.

A *pass* is one execution of the workflow's function from its start. A *rehearsal* is a pass that runs no step and
stores nothing.
"""

import dataclasses
import functools
import hashlib
import inspect
import itertools
import sys
import tokenize
import types
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from fdn.messages.encoding import encode_fields, encode_inline
from fdn.messages.unset_fields import is_model_instance
from fdn.migrations.workflows import legacy_arguments
from fdn.runtime.diagnostics.loaded_code import LOADED
from fdn.services.tasks.records import StepRow
from fdn.services.tasks.value_encoding import pack_value
from fdn.values.unset_marks import without_marks

__all__ = (
    "Call",
    "build_of",
    "closure_of",
    "digests_of",
    "former_digests",
    "function_of",
    "is_other_function",
    "is_same",
    "source_of",
    "tag_of",
)

_SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
# The most variants of each kind that `former_digests` tries, because their number grows exponentially.
_FORMER_DIGESTS_MAX: Final = 256
_NO_DEFAULT: Final = object()
# A class and the name of one of its attributes.
_Field = tuple[type, str]


@dataclasses.dataclass(eq=False)
class Call:
    """One operation that the workflow's code has called in the current pass.

    Attributes:
        row: The entry that the operation would add to the history.
        stem: The entry's key without the digest and the occurrence.
        digest: The digest of `arguments` in the key.
        position: The sequence number of the last stored outcome that the code had received before the call.
        number: The call's ordinal in the pass. Calls that wait to start together start in this order.
        returns_nothing: Whether a rehearsal knows the outcome without running the operation.
        is_attempting: Whether the call is inside a step's loop of attempts.
        site: In a rehearsal, the call site: the calling task, and the line in each frame of its stack.
        handled: The error whose `except` or `finally` block has made the call.
        failed_after: The number of the pass's calls when the code received this call's error; 0 until then.
    """

    row: StepRow
    stem: str
    digest: str
    arguments: Any = None
    function: Callable[..., Any] | None = None
    position: int = 0
    number: int = 0
    returns_nothing: bool = False
    is_attempting: bool = False
    site: object = None
    handled: BaseException | None = None
    failed_after: int = 0


def digests_of(name: str, arguments: Any) -> tuple[str, str]:
    """Return the full digest of the arguments, and the bare digest, which omits fields that have their default.

    Only the bare digest is equal in all processes for every value.
    """
    full = _digest(name, arguments)
    bare = _normalized(name, arguments, lambda field: True)
    # `_normalized` returns the same object if it has changed nothing.
    return full, full if bare is arguments else _digest(name, bare)


def former_digests(name: str, arguments: Any) -> Iterator[str]:
    """Yield the digests under which earlier code may have stored the same arguments.

    First come the full digests from before the arguments' classes gained some of their fields with defaults. Then come
    both digests of each earlier form that `msgspec.to_builtins` may have given a received dataclass.
    """
    found: dict[_Field, bool] = {}
    # Called only to collect the fields that have their default. `setdefault` returns False, so none is omitted.
    _normalized(name, arguments, lambda field: found.setdefault(field, False))
    newest_first = [*reversed(found)]
    choices = (it for count in range(len(found)) for it in itertools.combinations(newest_first, count + 1))
    for added in itertools.islice(choices, _FORMER_DIGESTS_MAX):
        yield _digest(name, _normalized(name, arguments, added.__contains__))
    for former in legacy_arguments(arguments, _FORMER_DIGESTS_MAX):
        yield from digests_of(name, former)


def tag_of(function: Callable[..., Any]) -> str:
    """Return a function's tag, `module:qualname`. A lambda is tagged by a digest of its body instead."""
    name = getattr(function, "__qualname__", "")
    if name.endswith("<lambda>"):
        return f"<lambda>:{_body_digest(function)}"
    return f"{getattr(function, '__module__', '')}:{name}"


def function_of(tag: str) -> Callable[..., Any] | None:
    """Return the function that a tag names, or None if it is not loaded or is an instance method."""
    owner, found = _lookup(tag)
    if isinstance(owner, type) and inspect.isfunction(inspect.getattr_static(owner, tag.rpartition(".")[2], None)):
        return None
    return found if callable(found) else None


def is_other_function(tag: str, function: Callable[..., Any] | None) -> bool:
    """Return whether `tag` still names a function with another body than `function`.

    If so, `function` is a different function, and not the tagged one after a move or a rename.
    """
    found = _lookup(tag)[1]
    return found is not None and _body_digest(found) != _body_digest(function)


def is_same(one: Any, other: Any) -> bool:
    """Return whether two functions have the same code, the same instance and the same captured objects."""
    if inspect.isfunction(one) and inspect.isfunction(other) and one.__code__ is other.__code__:
        return all(mine is theirs for mine, theirs in zip(closure_of(one), closure_of(other), strict=True))
    return bool(one == other)


def build_of(workflow: Callable[..., Any]) -> str:
    """Return the build id: a digest of the application's source and of the workflow's function, a dot, and `source_of`.

    The function's closure counts too, because a factory may make several workflows from the same source.
    """
    # The checksum of the application's source, as this process has loaded it.
    checksum = LOADED.remember({(workflow.__module__ or "").partition(".")[0]})
    function = inspect.unwrap(workflow)
    captured = [it if type(it) in _SCALARS else getattr(it, "__qualname__", "") for it in closure_of(function)]
    parts = checksum, tag_of(function), _body_digest(function), function.__code__.co_code, captured
    return f"{_hash(repr(parts).encode())}.{source_of(function)}"


def source_of(workflow: Callable[..., Any]) -> str:
    """Return a short digest of the workflow's function alone. Its text, unlike its bytecode, outlasts a new Python."""
    try:
        return _hash(inspect.getsource(workflow).encode())[:8]
    except OSError, SyntaxError, tokenize.TokenError:  # the file is missing, or has changed since its import
        return _body_digest(inspect.unwrap(workflow))[:8]


def _lookup(tag: str) -> tuple[Any, Any]:
    """Return the module or class that contains a tag's object, and the object itself, or None if it is missing."""
    module, _, name = tag.partition(":")
    owner, found = None, sys.modules.get(module)
    for part in name.split("."):
        owner, found = found, getattr(found, part, None)
    return owner, found


def closure_of(function: Callable[..., Any]) -> Iterator[Any]:
    """Yield the values in a function's closure."""
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # the variable has no value yet
            yield None


def _body_digest(function: Any) -> str:
    """Return a digest of the names and the literals that a function uses."""

    def symbols(code: types.CodeType) -> list[Any]:
        inner = [symbols(it) for it in code.co_consts if isinstance(it, types.CodeType)]
        return [code.co_names, code.co_freevars, [it for it in code.co_consts if type(it) in (str, int, float)], inner]

    code = getattr(function, "__code__", None)
    return _hash(repr(code and symbols(code)).encode())


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=10).hexdigest()


def _digest(name: str, arguments: Any) -> str:
    return _hash(_canonical(name, arguments))


def _canonical(name: str, value: Any) -> bytes:
    """Encode a value independently of the order of its sets and dicts, as long as their members can be sorted."""

    def pack(part: Any) -> bytes:
        return without_marks(pack_value(f"the arguments of step {name}", part))

    try:
        return msgspec.msgpack.encode(value, order="deterministic", enc_hook=pack)
    except TypeError, OverflowError:
        return pack(value)


def _normalized(name: str, value: Any, omits: Callable[[_Field], bool]) -> Any:
    """Return a value in a form for hashing: in a fixed order, and without the default fields that `omits` selects."""
    kind: Any = type(value)
    if kind in _SCALARS:
        return value
    if isinstance(value, dict):
        if not all(type(key) is str for key in value):
            pairs = [(_normalized(name, key, omits), _normalized(name, it, omits)) for key, it in value.items()]
            return sorted(pairs, key=lambda pair: _canonical(name, pair[0]))
        is_plain = _SCALARS.issuperset(map(type, value.values()))
        return value if is_plain else {key: _normalized(name, it, omits) for key, it in value.items()}
    if isinstance(value, set | frozenset):
        # `_canonical` sorts such a set itself.
        if set(map(type, value)) in ({str}, {int}):
            return value
        return sorted((_normalized(name, it, omits) for it in value), key=functools.partial(_canonical, name))
    if (fields := _fields_of(kind)) is None:
        is_nested = isinstance(value, list | tuple) and not _SCALARS.issuperset(map(type, value))
        return [_normalized(name, it, omits) for it in value] if is_nested else value
    config = getattr(kind, "__struct_config__", None)
    kept = {} if config is None or config.tag_field is None else {config.tag_field: config.tag}
    is_array = isinstance(value, tuple) or (config is not None and config.array_like)
    for attribute, key, default in fields:
        field_value = getattr(value, attribute, msgspec.UNSET)
        if type(field_value) not in _SCALARS and field_value is not msgspec.UNSET and is_model_instance(value):
            field_value = _encodable(field_value)
        if field_value is not msgspec.UNSET and not (
            _is_default(name, field_value, default) and omits((kind, attribute))
        ):
            kept[key] = _normalized(name, field_value, omits)
        elif is_array:
            kept[key] = _NO_DEFAULT
    kept.update(_normalized(name, getattr(value, "__pydantic_extra__", None) or {}, omits))
    if is_array:
        items = [*kept.values()]
        while items and items[-1] is _NO_DEFAULT:
            items.pop()
        # An omitted field before a kept one becomes an empty extension, so that the later fields keep their positions.
        return [msgspec.msgpack.Ext(0, b"") if it is _NO_DEFAULT else it for it in items]
    # Encode here: `_canonical` would sort a dict, but the fields of a class must keep their order.
    return msgspec.Raw(msgspec.msgpack.encode({key: msgspec.Raw(_canonical(name, it)) for key, it in kept.items()}))


def _encodable(field_value: Any) -> Any:
    """Return a model's field, or its encoding if it has a part that only pydantic knows, such as an IP address."""
    try:
        encode_inline(field_value)
    except TypeError:
        return msgspec.Raw(msgspec.msgpack.encode(field_value, order="deterministic", enc_hook=encode_fields))
    return field_value


def _is_default(name: str, value: Any, default: Any) -> bool:
    return type(value) is type(default) and _canonical(name, value) == _canonical(name, default)


@functools.lru_cache(maxsize=1024)
def _fields_of(kind: Any) -> list[tuple[str, str, Any]] | None:
    """Return the attribute, the encoded name and the default of each field, or None for a class without fields."""

    def default(value: Any, factory: Any) -> Any:
        # Other factories may return a new value each time. The sentinel for a missing default equals no field's value.
        return factory() if factory in (list, dict, set, tuple, frozenset) else value

    if issubclass(kind, msgspec.Struct):
        names = kind.__struct_fields__
        values = [_NO_DEFAULT] * (len(names) - len(kind.__struct_defaults__)) + [*kind.__struct_defaults__]
        defaults = [default(it, getattr(it, "factory", None)) for it in values]
        return [*zip(names, kind.__struct_encode_fields__, defaults, strict=True)]
    if dataclasses.is_dataclass(kind):
        return [(it.name, it.name, default(it.default, it.default_factory)) for it in dataclasses.fields(kind)]
    if hasattr(kind, "_field_defaults"):
        return [(it, it, kind._field_defaults.get(it, _NO_DEFAULT)) for it in kind._fields]
    if hasattr(kind, "model_fields"):
        return [(key, key, default(it.default, it.default_factory)) for key, it in kind.model_fields.items()]
    return None
