"""Pickles for a node's own worker processes. They never cross the network.

A worker never imports `__main__`, so a script needs no `if __name__` guard. cloudpickle sends the script's functions
and classes by value, like lambdas and closures.

A class that is sent by value makes a round trip, so that results are instances of the node's original class:

1. The node gives the class a random token (`_sent`), and pickles the token with the class's definition.
2. The worker builds the class once for each token, and remembers that it is a copy (`_received`).
3. The worker pickles that copy as the token alone, and the node looks up its original (`_classes`).

Pickle rebuilds an exception by calling its class with `args`, which fails for many constructors. `_make_error`
therefore bypasses the constructor, and `PortableError` adds fallbacks for an exception that cannot be pickled.
"""

import contextlib
import dataclasses
import functools
import inspect
import io
import marshal
import operator
import os
import pickle
import re
import types
import typing
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import cloudpickle
import msgspec

from fdn.values.exception_reports import raw_message_of
from fdn.workers.module_variables import ModuleVariable, assign, assigned_variables, variables_read
from fdn.workers.pipe import INLINE_BYTES_MAX
from fdn.workers.random_streams import reduce_generator

__all__ = ("LAZY_IMPORT", "Definition", "PortableError", "adopt_script", "dumps", "loads")

LAZY_IMPORT: Final = getattr(types, "LazyImportType", None)  # Python 3.15 has it
_STRUCT_OPTIONS: Final = (
    *("frozen", "eq", "order", "array_like", "gc", "repr_omit_defaults", "omit_defaults", "forbid_unknown_fields"),
    *("weakref", "dict", "cache_hash", "tag", "tag_field"),
)
# prefixes of the class attributes that creating a Struct makes anew, so they are not sent
_GENERATED: Final = ("__struct_", "__msgspec_", "__slots__", "__match_args__", "__dict__", "__weak", "__orig", "_abc_")
_ADDRESS: Final = r" at 0x[0-9a-f]+"  # differs between a value and its copy
# the type of a function under `functools.cache` or `lru_cache`
_CACHED: Final[Any] = type(functools.cache(print))

_classes: "weakref.WeakValueDictionary[bytes, type]" = weakref.WeakValueDictionary()  # sent or received by value
# `_sent` and `_received` give the token of a class, and `_classes` the class of a token
_sent: "weakref.WeakKeyDictionary[type, bytes]" = weakref.WeakKeyDictionary()
_received: dict[type, bytes] = {}
_script: types.ModuleType | None = None  # in a worker, the module that stands in for the node's script
_OnGlobals = Callable[[types.FunctionType, Mapping[str, Any]], None]


def dumps(
    value: Any,
    replace: Callable[[Any], Any] | None = None,
    modules: set[str] | None = None,
    on_globals: _OnGlobals | None = None,
    *,
    stream: str | None = None,
    on_variable: Callable[[types.ModuleType, str], None] | None = None,
) -> list[bytes | memoryview]:
    """Return the pickle of `value`, followed by its large buffers, which are not copied.

    Args:
        value: The value.
        replace: Returns the reduction of an object that stays in this process, or None for any other object.
        modules: Receives the names of the modules that the pickle refers to.
        on_globals: Gets each function that travels by value with its global variables.
        stream: Gives new streams to the random generators of such functions and classes; the label of
            `reduce_generator`. Other generators arrive equal, unless a `Definition` holds them. With a label, the
            pickle also has the variables that `fdn.workers.module_variables` selects.
        on_variable: Gets the module and the name of each such variable.
    """
    buffers: list[bytes | memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        if (view := buffer.raw()).nbytes >= INLINE_BYTES_MAX:
            buffers.append(view)
        return view.nbytes < INLINE_BYTES_MAX

    file = io.BytesIO()
    # protocol 5 has out-of-band buffers; a buffer stays in the pickle if the callback returns True
    pickler = _WorkerPickler(file, 5, is_in_band)
    pickler.replace, pickler.modules = replace, set() if modules is None else modules
    pickler.on_globals = on_globals
    pickler.stream = stream
    if stream is not None and (variables := assigned_variables()):
        pickler.code = []
        value = _Followed(value, _Assignments(variables, on_variable))
    pickler.dump(value)
    return [file.getvalue(), *buffers]


def loads(buffers: Sequence[bytes | memoryview]) -> Any:
    """Rebuild a value from the result of `dumps`."""
    return pickle.loads(buffers[0], buffers=buffers[1:])  # noqa: S301  # only from this process's parent or child


def adopt_script(main: types.ModuleType) -> None:
    """Put the script's functions and classes into `main` as they arrive, where `multiprocessing` looks them up."""
    global _script
    _script = main


class Definition(NamedTuple):
    """Pickles as its value, which counts as part of the program's code rather than as an argument."""

    value: Any


class _EndOfDefinition:
    """Follows the value of a `Definition` in the pickle."""


class _Followed(NamedTuple):
    """Pickles as its value. `after` is pickled and loaded afterwards, only for its effect."""

    value: Any
    after: object


class _Assignments(NamedTuple):
    """Pickles as the assignment of those `variables` that the code in the pickle reads."""

    variables: list[ModuleVariable]
    on_variable: Callable[[types.ModuleType, str], None] | None


class PortableError:
    """Pickles as a copy of an exception with one more note. Neither side fails, whatever the exception holds.

    The copy has the exception's class and text. An attribute that cannot be pickled or unpickled becomes a placeholder
    text. If the receiver cannot rebuild the class, the copy gets a class of the same name. That class derives from the
    nearest base class that the receiver can rebuild.
    """

    def __init__(self, error: BaseException, note: str = "") -> None:
        self._error = error
        self._note = note

    def __reduce__(self) -> tuple[Any, ...]:
        error = self._error
        kind = type(error)
        arguments, attributes = _error_state(error)
        if isinstance(error, BaseExceptionGroup):
            parts = [_part(error.message), _part([PortableError(it) for it in error.exceptions])]
        else:
            parts = [_part(it) for it in arguments]
        named = {name: _part(it) for name, it in attributes.items()}
        # the first entry is the exception's own class
        bases = [_try_dumps(it) for it in kind.__mro__ if issubclass(it, BaseException)]
        whole = None if _has_native_reduce(kind) else _try_dumps(error)
        names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
        return _load_error, (whole, bases, parts, named, names, raw_message_of(error), self._note)


class _WorkerPickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """A cloudpickle pickler that also handles Structs, exceptions and proxies, and records the modules it needs."""

    replace: Callable[[Any], Any] | None
    modules: set[str]
    on_globals: _OnGlobals | None
    stream: str | None
    code: list[object] | None = None  # collects the functions and classes, if `_Assignments` follow
    _open_definitions = 0

    def reducer_override(self, value: Any) -> Any:
        if type(value) is Definition:
            self._open_definitions += 1
            return operator.getitem, ((value.value, _EndOfDefinition()), 0)
        if type(value) is _EndOfDefinition:
            self._open_definitions -= 1
            return tuple, ()
        if type(value) is _Followed:
            return operator.getitem, (tuple(value), 0)
        if type(value) is _Assignments:
            return self._reduce_assignments(value)
        if self.code is not None and isinstance(value, type | types.FunctionType | _CACHED):
            self.code.append(value)
        if self._open_definitions and self.stream is not None and (new := reduce_generator(value, self.stream)):
            return new
        if isinstance(value, types.ModuleType):
            self.modules.add(value.__name__)
        elif isinstance(value, type | types.FunctionType):
            self.modules.add(value.__module__)
            if isinstance(value, type):
                return self._reduce_class(value)
            # a reduction is (callable, arguments, state, list items, dict items, state setter); `_complete` wraps its
            # setter
            if (reduced := super().reducer_override(value)) is not NotImplemented:
                attributes, slots = reduced[2]  # a declaration that a decorator has attached stays with the node
                kept = {name: it for name, it in attributes.items() if not name.startswith("__fdn_")}
                if self.on_globals is not None:
                    self.on_globals(value, slots["__globals__"])
                reduced = (*reduced[:2], (reduced[5], Definition((kept, slots))), None, None, _complete)
            return reduced
        elif isinstance(value, types.CodeType):  # cloudpickle drops the file's name, which tracebacks need
            return marshal.loads, (marshal.dumps(value),)
        elif type(value) is LAZY_IMPORT:
            return operator.getitem, ((value.resolve(),), 0)
        # `dataclasses` compares this sentinel by identity, so it must not be copied
        elif value is dataclasses.MISSING:
            return getattr, (dataclasses, "MISSING")
        # a cached function pickles by name, which fails for the script's and for local ones
        elif isinstance(value, _CACHED) and (value.__module__ == "__main__" or "<" in value.__qualname__):
            return _make_cached, (value.__wrapped__, value.cache_parameters())
        elif isinstance(value, BaseException) and _has_native_reduce(type(value)):
            return _make_error, (type(value), *_error_state(value))
        elif self.replace is not None and (replaced := self.replace(value)) is not None:
            return replaced
        return super().reducer_override(value)

    def _reduce_assignments(self, assignments: _Assignments) -> Any:
        read = variables_read(assignments.variables, self.code or ())
        if assignments.on_variable is not None:
            for module, name in read:
                assignments.on_variable(module, name)
        return assign, (Definition([(module.__name__, name, vars(module)[name]) for module, name in read]),)

    def _reduce_class(self, kind: type) -> Any:
        """Reduce a class that is sent by value, with a token that identifies it when it comes back."""
        if kind in _received:
            return _known_class, (_received[kind],)
        reduced = super().reducer_override(kind)
        # only a class that is sent by value has a state setter, the sixth item
        if reduced is NotImplemented or len(reduced) < 6:
            return reduced
        make, arguments, state, _, _, set_state = _reduce_struct(kind) if issubclass(kind, msgspec.Struct) else reduced
        if isinstance(state, tuple):  # msgspec keeps a cache on each class that it has decoded
            state = {name: it for name, it in state[0].items() if not name.startswith("__msgspec_")}, *state[1:]
        token = _sent.setdefault(kind, os.urandom(16))
        _classes[token] = kind
        return _make_class, (token, make, arguments), (set_state, Definition(state)), None, None, _complete


def _complete(made: Any, setter_and_state: tuple[Callable[[Any, Any], None], Any]) -> None:
    """Set the state of an unpickled function or class, and add it to the worker's `__main__` if it belongs there."""
    set_state, state = setter_and_state
    set_state(made, state)
    if _script is not None and made.__module__ == "__main__" and made.__qualname__.isidentifier():
        setattr(_script, made.__qualname__, made)


def _known_class(token: bytes) -> type:
    return _classes[token]


def _make_class(token: bytes, make: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    if (kind := _classes.get(token)) is None:
        kind = _classes[token] = make(*arguments)
        _received[kind] = token
    return kind


def _make_cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _has_native_reduce(kind: type[BaseException]) -> bool:
    """Return whether an exception class pickles as the built-in ones do: by calling its constructor with `args`."""
    owners = (base for base in kind.__mro__ if {"__reduce__", "__reduce_ex__"} & vars(base).keys())
    return next(owners).__module__ == "builtins"


def _error_state(error: BaseException) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of an exception's built-in constructor, and its attributes, also those in slots."""
    kind = type(error)
    native = next(base for base in kind.__mro__ if base.__module__ == "builtins" and "__reduce__" in vars(base))
    _, arguments, *state = vars(native)["__reduce__"](error)
    attributes = dict(state[0] or {}) if state else {}
    attributes.pop("args", None)  # `AttributeError` repeats them
    for name in ("errno", "strerror", "filename") if isinstance(error, OSError) else ():
        if (value := vars(OSError)[name].__get__(error)) is not None:
            attributes[name] = value
    for base in kind.__mro__:
        for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
            if isinstance(slot, types.MemberDescriptorType):
                with contextlib.suppress(AttributeError):
                    attributes[name] = slot.__get__(error)
    return arguments, attributes


def _make_error(kind: type[BaseException], arguments: Sequence[Any], attributes: dict[str, Any]) -> BaseException:
    """Rebuild an exception. A constructor written in Python does not run: its parameters often differ from `args`."""
    native = next(base for base in kind.__mro__ if isinstance(vars(base).get("__init__"), types.WrapperDescriptorType))
    # find the nearest base whose `__new__` is built in
    allocator: Any = kind
    while not isinstance(vars(allocator).get("__new__"), types.BuiltinFunctionType):
        allocator = allocator.__base__
    error: BaseException = allocator.__new__(kind, *arguments)
    try:
        vars(native)["__init__"](error, *arguments)
    except TypeError:
        object.__setattr__(error, "args", tuple(arguments))
    for name, value in attributes.items():
        if isinstance(slot := getattr(kind, name, None), types.MemberDescriptorType):
            slot.__set__(error, value)
        else:
            vars(error)[name] = value
    return error


def _try_dumps(value: Any) -> list[bytes]:
    """Return the pickle of `value`, or an empty list, which `loads` refuses."""
    try:
        return [bytes(it) for it in dumps(value)]
    except BaseException:
        return []


def _part(value: Any) -> tuple[list[bytes], str]:
    """Return the pickle of a value, and the placeholder text to use if the value cannot be loaded."""
    if not (buffers := _try_dumps(value)) and type(value) is dict:  # such as the facts of an `fdn.Error`
        buffers = _try_dumps({key: it if _try_dumps(it) else _placeholder(it) for key, it in value.items()})
    return buffers, _placeholder(value)


def _placeholder(value: Any) -> str:
    return f"<{type(value).__qualname__} in another process>"


def _load_part(buffers: list[bytes], shown: str) -> Any:
    try:
        return loads(buffers)
    except BaseException:  # an import may call `sys.exit`
        return shown


def _load_error(
    whole: list[bytes] | None,
    bases: list[list[bytes]],
    parts: list[tuple[list[bytes], str]],
    named: dict[str, tuple[list[bytes], str]],
    names: dict[str, str],
    text: str,
    note: str,
) -> BaseException:
    """Rebuild the exception of a `PortableError`.

    It tries the exception's own pickle, then its class, and then a substitute class on each base. The first copy with
    the original class name and text wins.
    """

    def rebuilt(base: list[bytes], *, is_stand_in: bool) -> BaseException:
        kind = loads(base)
        if is_stand_in:
            kind = type(names["__qualname__"].rpartition(".")[2], (kind,), {**names, "__str__": lambda _: text})
        return _make_error(kind, [_load_part(*it) for it in parts], {key: _load_part(*it) for key, it in named.items()})

    attempts = [functools.partial(loads, whole or []), functools.partial(rebuilt, bases[0], is_stand_in=False)]
    attempts += [functools.partial(rebuilt, base, is_stand_in=True) for base in bases]
    for attempt in attempts:
        with contextlib.suppress(BaseException):
            error: BaseException = attempt()
            if type(error).__qualname__ == names["__qualname__"] and _same_text(raw_message_of(error), text):
                break
    if note:
        notes = vars(error).get("__notes__")
        vars(error)["__notes__"] = [*notes, note] if isinstance(notes, list) else [note]
    return error


def _same_text(one: str, other: str) -> bool:
    return re.sub(_ADDRESS, "", one) == re.sub(_ADDRESS, "", other)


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
    # msgspec caches the `__post_init__` that it finds now. The real method arrives later, with the other attributes.
    namespace = {"__post_init__": lambda self: type(self).__post_init__(self)} if has_post_init else {}
    return msgspec.defstruct(name, fields, bases=bases, namespace=namespace, **options)


def _set_attributes(kind: type, state: dict[str, Any]) -> None:
    for name, value in state.items():
        setattr(kind, name, value)
