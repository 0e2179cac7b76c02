"""Encodes and decodes an error's facts and attributes as payloads (`docs/spec/0001-wire.md`, the body of ERROR).

Each value is encoded on its own, so a value that cannot travel costs neither the error nor its other values. Each lies
in a bin, under a key that other readers ignore. So no relay has to strip its notes.

The receiver does not run the error's constructor. A record arrives as a map, unless the class annotates that attribute.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

from fdn.messages.payloads import PLAIN, decoder_for, packed_value
from fdn.values import annotations
from fdn.values.exception_reports import message_of
from fdn.values.type_notes import always_note

__all__ = ("pack_values", "unpack_value")


def pack_values(
    values: Mapping[str, Any], bytes_max: int, owner: type, prefix: str
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the MessagePack of each value that can travel, and the reason why each other value cannot.

    A value under `prefix` and an attribute's name must fit that attribute's annotation in the class `owner`.
    """
    packed, absent = {}, {}
    for name, value in values.items():
        kind: Any = Any
        with contextlib.suppress(Exception):  # the receiver then decodes without the annotation too
            kind = annotations.hint_of(owner, name.removeprefix(prefix)) if name.startswith(prefix) else Any
        try:
            packed[name] = packed_value(value, always_note, kind)
        except Exception as error:  # a model's hook may raise anything
            absent[name] = message_of(error)
    # The smallest values come first, so that one large value displaces no other.
    for name in sorted(packed, key=lambda it: len(packed[it])):
        if (bytes_max := bytes_max - len(packed[name])) < 0:
            absent[name] = f"its {len(packed.pop(name))} bytes make the error too large; send an id in its place"
    return packed, absent


def unpack_value(packed: bytes, owner: type, attribute: str) -> Any:
    """Decode a value, by the annotation of `attribute` in the class `owner` if there is one that the value fits.

    Raises:
        ValueError, RecursionError: The value is invalid.
    """
    with contextlib.suppress(Exception):
        return decoder_for(annotations.hint_of(owner, attribute)).decode(packed)
    return PLAIN.decode(packed)
