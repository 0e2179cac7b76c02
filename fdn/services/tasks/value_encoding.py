"""Encoding of a task's arguments and results for storage, and the splitting of large ones into chunks.

A value above `INLINE_BYTES_MAX` is stored as a *file* of chunks in the task's partition, with a digest that readers
verify.

The *plain form* of a value has no notes (`fdn.values.type_notes`). A cluster stores it until its upgrade is confirmed.
Keys, digests and comparisons always use it, so they are equal before and after the confirmation.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Corrupt
from fdn.messages.encoding import encode_inline, plain_packed
from fdn.messages.expectations import Unfit
from fdn.messages.payloads import packed_value
from fdn.services.tasks.arguments import split_arguments
from fdn.services.tasks.requests import CHUNK_BYTES, INLINE_BYTES_MAX, NewTask, StoredFile
from fdn.values.entropy import random_bytes
from fdn.values.type_notes import NoteKind, always_note, is_noted, split_note, with_note, without_notes
from fdn.values.units import format_size
from fdn.values.unset_marks import SCALARS

__all__ = (
    "EncodedTask",
    "choose_form",
    "chunks_of",
    "file_of",
    "is_inline",
    "join_file_chunks",
    "move_to_file",
    "noted_arguments",
    "outline_of",
    "pack_arguments",
    "pack_value",
    "refuse_unfit_result",
    "too_large",
)

_OUTLINED_BYTES_MAX: Final = 1024
# The recursion limit does not stop the encoder, so it writes values that no reader can follow.
_UNCHECKED_BYTES_MAX: Final = 768  # the deepest nesting that a reader takes; each level takes a byte
_SETS: Final = frozenset((set, frozenset))


class EncodedTask(NewTask):
    """A `NewTask` before `choose_form`: at its submitter, or in a database's outbox. `packed` is the plain form.

    Attributes:
        noted: The arguments with all their notes and marks, or empty if `packed` lacks none.
    """

    noted: bytes = b""


def choose_form(task: NewTask, may_note: bool) -> NewTask:
    """Give a submission the arguments that its cluster may store, and return it."""
    if isinstance(task, EncodedTask) and task.noted:
        task.packed = task.noted if may_note else task.packed
        task.noted = b""
    return task


def is_inline(packed: bytes) -> bool:
    """Return whether a value needs no file. Its plain form decides, unless its notes are larger than such a value."""
    return len(packed) <= 2 * INLINE_BYTES_MAX and len(without_notes(packed)) <= INLINE_BYTES_MAX


def move_to_file(task: NewTask, may_note: bool) -> bytes:
    """Do `choose_form`, and replace large arguments by a file and an outline. Return the new file's content, if any."""
    plain = task.packed
    content = choose_form(task, may_note).packed
    if is_inline(content) or task.file is not None:
        return b""
    task.file = file_of(content, plain=plain)
    task.packed = outline_of(content)
    return content


def pack_value(
    what: str, value: Any, may_note: Callable[[], bool] | None = None, kind: Any = Any, is_result: bool = False
) -> bytes:
    """Return the MessagePack of a value.

    Args:
        may_note: The cluster's gate for notes. None is for a digest, a display or one of fdn's own values. It gives the
            plain form, also of a value that would not arrive equal.
        kind: The reader's annotation.
        is_result: Whether a value that would not arrive equal is stored, and its Python readers get the refusal.

    Raises:
        BadRequest: The value cannot be stored, or would not arrive equal.
    """
    try:
        if may_note is None or type(value) in SCALARS:
            packed = encode_inline(value)
        elif type(value) in (dict, list) and (plain := plain_packed(value, may_be_large=True)) is not None:
            packed = plain
        else:
            packed = packed_value(value, may_note, kind, is_result)
        if len(packed) > _UNCHECKED_BYTES_MAX:
            from fdn.client.codec import check_depth

            check_depth(without_notes(packed))
    except Unfit as unfit:
        raise BadRequest(f"{what} cannot be stored: {unfit.finding}", hint=unfit.remedy) from None
    except (TypeError, OverflowError, ValueError, RecursionError, NotImplementedError) as error:
        raise BadRequest(
            f"{what} cannot be stored: {error}",
            hint="use plain values, dataclasses, Structs, pydantic models or arrays; pass a file or an fdn.Blob as "
            "bytes, because an open file or a blob does not outlive its node; return None if no result is needed",
        ) from None
    return packed


def refuse_unfit_result(title: str, packed: bytes) -> None:
    """Raise the `BadRequest` that `pack_value` has stored in the note of a result, if there is one."""
    if is_noted(packed) and type(note := split_note(packed)[0]) is tuple and note[0] == NoteKind.UNFIT:
        raise BadRequest(f"the result of {title} cannot be read: {note[2]}")


def pack_arguments(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the plain form of a call's arguments."""
    if not _SETS.isdisjoint(map(type, (*args, *kwargs.values()))):
        args, kwargs = [_ordered(it) for it in args], {key: _ordered(it) for key, it in kwargs.items()}
    return pack_value(f"the arguments of task {name}", (args, kwargs))


def noted_arguments(
    title: str, args: Sequence[Any], kwargs: Mapping[str, Any], kind_of: Callable[[int | str], Any] = lambda place: Any
) -> bytes:
    """Return a call's arguments as `[args, kwargs]`, in which each argument has its own note.

    Args:
        title: What gets the arguments, such as `task pay`.
        kind_of: Returns the annotation for a position or a keyword.

    Raises:
        BadRequest: An argument cannot be stored, or would not arrive equal.
    """

    def pack(place: int | str, value: Any) -> Any:
        if type(value) in SCALARS:
            return value
        what = f"argument {place if isinstance(place, str) else place + 1} of {title}"
        packed = pack_value(what, value, always_note, kind_of(place))
        if (ordered := _ordered(value)) is not value:
            packed = with_note(encode_inline(ordered), split_note(packed)[0])
        return msgspec.Raw(packed)

    call = [pack(*it) for it in enumerate(args)], {key: pack(key, it) for key, it in kwargs.items()}
    return pack_value(f"the arguments of {title}", call)


def _ordered(value: Any) -> Any:
    """Sort a set of strings, so that all processes encode it alike."""
    return sorted(value) if type(value) in _SETS and all(type(it) is str for it in value) else value


def outline_of(packed: bytes) -> bytes:
    """Return the *outline* of encoded arguments, with nil for each large one.

    The task's record holds the outline beside the file. The leader reads small keys from it, and displays it.
    """
    args, kwargs = split_arguments(without_notes(packed))
    bytes_left = INLINE_BYTES_MAX // 2

    def outlined(value: msgspec.Raw) -> msgspec.Raw | None:
        nonlocal bytes_left
        if len(value) > min(bytes_left, _OUTLINED_BYTES_MAX):
            return None
        bytes_left -= len(value)
        return value

    return encode_inline(([outlined(it) for it in args], {name: outlined(it) for name, it in kwargs.items()}))


def file_of(packed: bytes, file_id: str = "", plain: bytes = b"") -> StoredFile:
    """Return the descriptor of a new file for a large value. The default id is random.

    `plain` is the plain form, if that lacks more than the notes.
    """
    file = StoredFile(file_id or random_bytes(12).hex(), len(packed), hashlib.sha256(packed).digest())
    if len(plain := without_notes(plain or packed)) == len(packed):
        return file
    return msgspec.structs.replace(file, plain_size=len(plain), plain_digest=hashlib.sha256(plain).digest())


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
