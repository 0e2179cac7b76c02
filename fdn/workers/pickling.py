"""Pickles for a node's own worker processes. They never cross the network.

A worker never imports `__main__`, so a script needs no guard. cloudpickle sends the script's functions and classes by
value, like lambdas and closures. A class that was sent by value returns as a token, so results have the node's class.
"""

import dataclasses
import functools
import inspect
import io
import marshal
import os
import pickle
import types
import typing
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Final

import cloudpickle
import msgspec

from fdn.workers.pipe import INLINE_BYTES_MAX

__all__ = ("dumps", "loads")

_STRUCT_OPTIONS: Final = (
    *("frozen", "eq", "order", "array_like", "gc", "repr_omit_defaults", "omit_defaults", "forbid_unknown_fields"),
    *("weakref", "dict", "cache_hash", "tag", "tag_field"),
)
_GENERATED: Final = ("__struct_", "__msgspec_", "__slots__", "__match_args__", "__dict__", "__weak", "__orig", "_abc_")
_CACHED: Final[Any] = type(functools.cache(print))

_classes: "weakref.WeakValueDictionary[bytes, type]" = weakref.WeakValueDictionary()  # sent or received by value
_sent: "weakref.WeakKeyDictionary[type, bytes]" = weakref.WeakKeyDictionary()
_received: dict[type, bytes] = {}


def dumps(
    value: Any, replace: Callable[[Any], Any] | None = None, modules: set[str] | None = None
) -> list[bytes | memoryview]:
    """Return the pickle of `value`, followed by its large buffers, which are not copied.

    Args:
        value: The value.
        replace: Returns the reduction of an object that stays in this process, or None for any other object.
        modules: Receives the names of the modules that the pickle refers to.
    """
    buffers: list[bytes | memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        if (view := buffer.raw()).nbytes >= INLINE_BYTES_MAX:
            buffers.append(view)
        return view.nbytes < INLINE_BYTES_MAX

    file = io.BytesIO()
    pickler = _WorkerPickler(file, 5, is_in_band)
    pickler.replace, pickler.modules = replace, set() if modules is None else modules
    pickler.dump(value)
    return [file.getvalue(), *buffers]


def loads(buffers: Sequence[bytes | memoryview]) -> Any:
    """Rebuild a value from the result of `dumps`."""
    return pickle.loads(buffers[0], buffers=buffers[1:])  # noqa: S301  (from the own parent or child)


class _WorkerPickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    replace: Callable[[Any], Any] | None
    modules: set[str]

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.ModuleType):
            self.modules.add(value.__name__)
        elif isinstance(value, type | types.FunctionType):
            self.modules.add(value.__module__)
            if isinstance(value, type):
                return self._reduce_class(value)
            if (reduced := super().reducer_override(value)) is not NotImplemented:
                attributes, slots = reduced[2]  # a declaration that a decorator has attached stays with the node
                kept = {name: it for name, it in attributes.items() if not name.startswith("__fdn_")}
                reduced = (*reduced[:2], (kept, slots), *reduced[3:])
            return reduced
        elif isinstance(value, types.CodeType):  # cloudpickle drops the file's name, which tracebacks need
            return marshal.loads, (marshal.dumps(value),)
        elif value is dataclasses.MISSING:
            return getattr, (dataclasses, "MISSING")
        elif isinstance(value, _CACHED) and (value.__module__ == "__main__" or "<" in value.__qualname__):
            return _make_cached, (value.__wrapped__, value.cache_parameters())
        elif isinstance(value, BaseException) and type(value).__reduce__ is BaseException.__reduce__:
            return _make_error, (type(value), value.args, vars(value))
        elif self.replace is not None and (replaced := self.replace(value)) is not None:
            return replaced
        return super().reducer_override(value)

    def _reduce_class(self, kind: type) -> Any:
        if kind in _received:
            return _known_class, (_received[kind],)
        reduced = super().reducer_override(kind)
        if reduced is NotImplemented or len(reduced) < 6:
            return reduced
        make, arguments, state, _, _, set_state = _reduce_struct(kind) if issubclass(kind, msgspec.Struct) else reduced
        token = _sent.setdefault(kind, os.urandom(16))
        _classes[token] = kind
        return _make_class, (token, make, arguments), state, None, None, set_state


def _known_class(token: bytes) -> type:
    return _classes[token]


def _make_class(token: bytes, make: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    if (kind := _classes.get(token)) is None:
        kind = _classes[token] = make(*arguments)
        _received[kind] = token
    return kind


def _make_cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _make_error(kind: type[BaseException], arguments: tuple[Any, ...], attributes: dict[str, Any]) -> BaseException:
    """Rebuild an exception. A constructor written in Python does not run: its parameters often differ from `args`."""
    error = kind.__new__(kind, *arguments)
    native = next(base for base in kind.__mro__ if isinstance(vars(base).get("__init__"), types.WrapperDescriptorType))
    try:
        vars(native)["__init__"](error, *arguments)
    except TypeError:
        error.args = arguments
    vars(error).update(attributes)
    return error


def _reduce_struct(kind: type[msgspec.Struct]) -> tuple[Any, ...]:
    """Reduce a Struct class. cloudpickle adds attributes to an empty class, but a Struct needs its fields at once."""
    fields = msgspec.structs.fields(kind)
    described = [(it.name, it.encode_name, it.default, it.default_factory) for it in fields]
    options = {name: getattr(kind.__struct_config__, name) for name in _STRUCT_OPTIONS}
    options["kw_only"] = any(it.kind is it.KEYWORD_ONLY for it in inspect.signature(kind).parameters.values())
    state = {
        name: it
        for name, it in vars(kind).items()
        if name not in kind.__struct_fields__ and not name.startswith(_GENERATED)
    }
    state["__annotations__"] = {it.name: it.type for it in fields}
    bases = tuple(base for base in kind.__bases__ if base.__module__ != typing.__name__)
    if len(bases) < len(kind.__bases__):  # a generic Struct; its type arguments matter only to decoders
        state["__class_getitem__"] = classmethod(lambda cls, _: cls)
    arguments = kind.__name__, bases, described, options, "__post_init__" in state
    return _make_struct, arguments, state, None, None, _set_attributes


def _make_struct(
    name: str, bases: tuple[type, ...], described: list[Any], options: dict[str, Any], has_post_init: bool
) -> type:
    fields = [
        (field, Any, msgspec.field(name=encoded, default=default, default_factory=factory))  # type: ignore[call-overload]
        for field, encoded, default, factory in described
    ]
    # msgspec keeps the hook that it finds now. The real one arrives with the other attributes.
    namespace = {"__post_init__": lambda self: type(self).__post_init__(self)} if has_post_init else {}
    return msgspec.defstruct(name, fields, bases=bases, namespace=namespace, **options)


def _set_attributes(kind: type, state: dict[str, Any]) -> None:
    for name, value in state.items():
        setattr(kind, name, value)
