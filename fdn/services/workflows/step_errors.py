"""Serialization of a step's error for the history.

The error is raised again as its own class if `raises=` names that class. Otherwise it arrives like the error of a
remote call.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

import msgspec

from fdn.errors import BadRequest, Error, RemoteError, from_wire, to_wire
from fdn.messages.payloads import PLAIN
from fdn.services.tasks.value_encoding import pack_value

__all__ = ("ErrorClasses", "pack_error", "pop_classes", "replaced_arguments", "unpack_error")

ErrorClasses: TypeAlias = tuple[type[BaseException], ...]
_VALUE_BYTES_MAX: Final = 16 * 1024
_ATTRIBUTES_MAX: Final = 16
_REASON_CHARACTERS_MAX: Final = 256


def pop_classes(options: dict[str, Any], key: str) -> ErrorClasses:
    """Pop an option if its value is exception classes.

    Any other value is an argument, since a class cannot be stored.
    """
    given = options.get(key)
    kinds = tuple(given) if isinstance(given, list | tuple) else (given,)
    if not kinds or not all(isinstance(it, type) and issubclass(it, BaseException) for it in kinds):
        return ()
    del options[key]
    return kinds


def pack_error(
    error: BaseException, raises: ErrorClasses = (), replaced: bytes = b"", may_note: Callable[[], bool] | None = None
) -> bytes:
    """Return an error's wire form. An error of `raises` also keeps its storable arguments and public attributes.

    `replaced` holds the arguments that `fdn.RetryAfter` has given to the step's later attempts. `may_note` is the
    cluster's gate, for an error that a replay raises again.
    """
    body = to_wire(error, may_note=may_note)
    if replaced:
        body["replaced"] = replaced
    if isinstance(error, raises):
        public = {"args": error.args} | {key: it for key, it in vars(error).items() if not key.startswith("_")}
        stored = {key: _storable(it, may_note) for key, it in itertools.islice(public.items(), _ATTRIBUTES_MAX + 1)}
        absent = {f"attributes.{key}": it for key, it in stored.items() if isinstance(it, str)}
        if surplus := list(public)[len(stored) :]:
            absent[f"attributes.{surplus[0]}"] = f"only the first {_ATTRIBUTES_MAX} attributes are stored"
        body["attributes"] = {key: it for key, it in stored.items() if not isinstance(it, str)}
        body["args"] = body["attributes"].pop("args", None)
        if absent and not isinstance(error, Error) and may_note is not None and may_note():
            body["absent"] = absent  # `to_wire` has given the reasons of an `Error`
    return msgspec.msgpack.encode(body)


def replaced_arguments(packed: bytes) -> bytes:
    """Return the arguments that `fdn.RetryAfter` has replaced, from the stored error of a step that awaits a retry."""
    return bytes(PLAIN.decode(packed).get("replaced", b"")) if packed else b""


def unpack_error(packed: bytes, raises: ErrorClasses = ()) -> BaseException:
    """Rebuild a stored error. The `__init__` of its class does not run, because its parameters are unknown."""
    error = from_wire(body := PLAIN.decode(packed))
    for kind in _with_subclasses(raises) if isinstance(error, RemoteError) else ():
        if isinstance(error, RemoteError) and _name_of(kind) == error.remote_type:
            args = [error.message] if body.get("args") is None else body["args"]
            with contextlib.suppress(Exception):  # a custom `__new__` may reject these arguments
                own = kind.__new__(kind, *args)
                own.args = tuple(args)
                vars(own).update(body.get("attributes", {}))
                own.__cause__ = error  # shows the step's traceback, and why an attribute is absent
                return own
    return error


def _storable(value: Any, may_note: Callable[[], bool] | None) -> msgspec.Raw | str:
    """Return the MessagePack of a value, or the reason why it cannot be stored."""
    try:
        packed = pack_value("it", value, may_note)
    except BadRequest as error:
        return error.message[:_REASON_CHARACTERS_MAX]
    return msgspec.Raw(packed) if len(packed) <= _VALUE_BYTES_MAX else f"it exceeds {_VALUE_BYTES_MAX} bytes"


def _with_subclasses(kinds: ErrorClasses) -> Iterator[type[BaseException]]:
    for kind in kinds:
        yield kind
        yield from _with_subclasses(tuple(kind.__subclasses__()))


def _name_of(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
