"""Encoding of a task's arguments and results for storage, and the splitting of large ones into chunks.

A value above `INLINE_BYTES_MAX` is stored as a *file* of chunks in the task's partition, with a digest that readers
verify.
"""

import hashlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Corrupt
from fdn.messages.encoding import encode_inline
from fdn.services.tasks.arguments import split_arguments
from fdn.services.tasks.requests import CHUNK_BYTES, INLINE_BYTES_MAX, StoredFile
from fdn.values.entropy import random_bytes
from fdn.values.units import format_size

__all__ = ("chunks_of", "file_of", "join_file_chunks", "outline_of", "pack_arguments", "pack_value", "too_large")

_OUTLINED_BYTES_MAX: Final = 1024
# From Python 3.12 on, the recursion limit does not stop the encoder, so it writes values that no reader can follow.
_UNCHECKED_BYTES_MAX: Final = 1024 if sys.version_info >= (3, 12) else sys.maxsize  # each level takes a byte
_SETS: Final = frozenset((set, frozenset))


def pack_value(what: str, value: Any) -> bytes:
    """Return the MessagePack of a value.

    Raises:
        BadRequest: The value cannot be stored.
    """
    try:
        packed = encode_inline(value)
        if len(packed) > _UNCHECKED_BYTES_MAX:
            from fdn.client.codec import check_depth

            check_depth(packed)
    except (TypeError, OverflowError, ValueError, RecursionError, NotImplementedError) as error:
        raise BadRequest(
            f"{what} cannot be stored: {error}",
            hint="use plain values, dataclasses, Structs, pydantic models or arrays; pass a file or an fdn.Blob as "
            "bytes, because an open file or a blob does not outlive its node; return None if no result is needed",
        ) from None
    return packed


def pack_arguments(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the stored form of a call's arguments."""
    if not _SETS.isdisjoint(map(type, (*args, *kwargs.values()))):
        args, kwargs = [_ordered(it) for it in args], {key: _ordered(it) for key, it in kwargs.items()}
    return pack_value(f"the arguments of task {name}", (args, kwargs))


def _ordered(value: Any) -> Any:
    """Sort a set of strings, so that all processes encode it alike. Without an annotation, a function gets a list."""
    return sorted(value) if type(value) in _SETS and all(type(it) is str for it in value) else value


def outline_of(packed: bytes) -> bytes:
    """Return the *outline* of encoded arguments, with nil for each large one.

    The task's record holds the outline beside the file. The leader reads small keys from it, and displays it.
    """
    args, kwargs = split_arguments(packed)
    bytes_left = INLINE_BYTES_MAX // 2

    def outlined(value: msgspec.Raw) -> msgspec.Raw | None:
        nonlocal bytes_left
        if len(value) > min(bytes_left, _OUTLINED_BYTES_MAX):
            return None
        bytes_left -= len(value)
        return value

    return encode_inline(([outlined(it) for it in args], {name: outlined(it) for name, it in kwargs.items()}))


def file_of(packed: bytes, file_id: str = "") -> StoredFile:
    """Return the descriptor of a new file for a large value. The default id is random."""
    return StoredFile(file_id or random_bytes(12).hex(), len(packed), hashlib.sha256(packed).digest())


def chunks_of(packed: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield each chunk with its index."""
    return enumerate(packed[at : at + CHUNK_BYTES] for at in range(0, len(packed), CHUNK_BYTES))


def join_file_chunks(file: StoredFile, chunks: Sequence[bytes]) -> bytes:
    """Join the chunks of a file, and verify its digest.

    Raises:
        Corrupt: The content does not have the file's digest.
    """
    content = b"".join(chunks)
    if hashlib.sha256(content).digest() != file.digest:
        raise Corrupt(f"file {file.id} does not have its digest", hint="submit the task again")
    return content


def too_large(name: str, size: int, limit: int) -> BadRequest:
    """Return the refusal of a value above `tasks.value_bytes_max`."""
    return BadRequest(
        f"a value of task {name} has {format_size(size)}; tasks.value_bytes_max is {format_size(limit)}",
        hint="split the work, pass the value's address in a shared store, or raise the setting",
    )
