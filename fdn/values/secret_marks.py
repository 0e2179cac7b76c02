"""Marks the secrets of a pydantic model in MessagePack, and masks them (`docs/spec/0001-wire.md`, section 4.25).

A secret travels with its value, because its receiver needs it. The gateway and the displays must hide it, although they
lack the model's class. So a secret has the format str 32 or bin 32, which encoders otherwise use only from 64 KiB on.
`fdn.values.unset_marks` gives the same format to keys and to outermost values, so an outermost secret needs a note.
"""

from typing import Any, Final

import msgspec

from fdn.values.tokens import sized_tokens
from fdn.values.type_notes import NoteKind, TextKind, is_noted, may_have_notes, split_note, without_notes
from fdn.values.unset_marks import TEXT_MARK

__all__ = ("MASK", "masked", "with_secret_marks")

MASK: Final = "**********"  # as pydantic prints a secret
_STR_32: Final = b"\xdb"
_BIN_32: Final = b"\xc6"
_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))  # the first bytes of a map
_ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))


def with_secret_marks(secret: Any) -> Any:
    """Return a plain value in which each text and each bytes is encoded with the mark. A key or a number gets none."""
    if isinstance(secret, dict):
        return {key: with_secret_marks(it) for key, it in secret.items()}
    if type(secret) in (list, tuple):
        return [*map(with_secret_marks, secret)]
    if type(secret) not in (str, bytes):
        return secret
    head, data = (_STR_32, secret.encode()) if isinstance(secret, str) else (_BIN_32, secret)
    return msgspec.Raw(head + len(data).to_bytes(4) + data)


def masked(packed: Any, depth: int = 0) -> Any:
    """Return MessagePack without notes, in which `MASK` replaces each marked secret.

    Args:
        packed: One encoded value, in any buffer.
        depth: The number of containers around the payloads, such as 2 for a task's `[args, kwargs]`.

    Raises:
        ValueError: The value has a mark, and is invalid.
    """
    if may_have_notes(packed):
        packed = without_notes(_without_noted_secrets(bytes(packed)))
    if not TEXT_MARK.search(packed):
        return packed
    import msgpack

    data = bytes(packed)
    reader = msgpack.Unpacker(None, max_buffer_size=0)  # 0 is msgpack's largest size
    reader.feed(data)
    parts: list[bytes] = []
    done = 0
    # For each open container: the number of its unread items, and whether keys precede them.
    containers = [(1, False)]
    try:
        while containers:
            left, has_keys = containers.pop()
            if not left:
                continue
            containers.append((left - 1, has_keys))
            if has_keys:
                reader.skip()
            start = reader.tell()
            if data[start] in _MAPS:
                containers.append((reader.read_map_header(), True))
            elif data[start] in _ARRAYS:
                containers.append((reader.read_array_header(), False))
            else:
                reader.skip()
                if len(containers) > depth + 1 and TEXT_MARK.match(data, start):
                    parts += data[done:start], msgpack.packb(MASK if data.startswith(_STR_32, start) else MASK.encode())
                    done = reader.tell()
    except (IndexError, msgpack.UnpackException) as error:
        raise ValueError("the value is not valid MessagePack") from error
    return b"".join((*parts, data[done:]))


def _without_noted_secrets(packed: bytes) -> bytes:
    parts: list[bytes] = []
    done = 0
    for start, end in sized_tokens(memoryview(packed)):
        match is_noted(packed, start, end) and split_note(packed[start:end])[0]:
            case TextKind.SECRET | (NoteKind.VALIDATED, TextKind.SECRET, _):
                parts += packed[done:start], msgspec.msgpack.encode(MASK)
                done = end
    return b"".join((*parts, packed[done:]))
