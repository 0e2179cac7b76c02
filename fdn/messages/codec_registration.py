"""`fdn.register_codec`: lets the values of a class travel."""

import array
import enum
import re
import uuid
from collections.abc import Callable
from typing import Any, Final

import msgspec.inspect

from fdn.errors import ConfigError
from fdn.messages.expectations import is_record
from fdn.messages.value_notes import describer_of
from fdn.values import codecs
from fdn.values.arrays import is_array_type

__all__ = ("register_codec",)

_NAME: Final = re.compile(r"[A-Za-z_][\w.-]{0,127}", re.ASCII)
# No hook sees these classes or their subclasses.
_CARRIED_BASES: Final = (dict, list, tuple, set, frozenset, enum.Enum, uuid.UUID, array.array)


def register_codec[T](cls: type[T], name: str, *, encode: Callable[[T], Any], decode: Callable[[Any], T]) -> None:
    """Let the values of a class travel in calls, events, keys, tasks and every other message of this process.

    Call it in each process that sends or receives such values, before a handler is annotated with the class.
    A receiver without the registration refuses the value, unless its annotation asks for the form.
    A class may be registered again under a new name. It is then written with that name, and read with both.

    Args:
        cls: The class. A subclass needs its own registration.
        name: The class's name in messages and stored data, such as `"shop.Money"`. It never names code to import.
        encode: Returns a value's *form*: anything that fdn can send. Other languages see the form.
            A numpy array in it travels without a copy.
        decode: Returns the value of a form. It gets the form as an unannotated handler would: a tuple as a list, a
            record as a dict, and an array read-only.

    Raises:
        ConfigError: The name is invalid or belongs to another class, or fdn already carries the class.
    """
    if not all((isinstance(cls, type), callable(encode), callable(decode))):
        raise ConfigError(
            f"register_codec({cls!r:.80}, ...) needs a class and two functions",
            hint='write register_codec(Money, "shop.Money", encode=..., decode=...)',
        )
    if not _NAME.fullmatch(name if type(name) is str else ""):
        raise ConfigError(f"{name!r:.140} is no name for a codec", hint="use at most 128 letters, digits, . - and _")
    if _is_carried(cls):
        raise ConfigError(
            f"{cls.__qualname__} travels without a codec, as a record, an enum, an array or a built-in type",
            hint="annotate the receiver with the class, and register only the classes of its fields",
        )
    # A notebook or a reload makes a new class with the old one's name.
    if (held := codecs.codec_named(name)) is not None and _path_of(held.cls) != _path_of(cls):
        raise ConfigError(f"the codec {name} belongs to {_path_of(held.cls)}", hint="choose another name")
    codecs.add(codecs.Codec(name, cls, encode, decode))
    describer_of.cache_clear()


def _is_carried(cls: type) -> bool:
    if is_record(cls) or is_array_type(cls) or issubclass(cls, _CARRIED_BASES):
        return True
    return cls is object or not isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType)


def _path_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
