"""The stored arguments of a task, as the leader reads them: without the function and its types. Pure."""

import hashlib
from typing import Any, Final, TypeAlias

import msgspec

from fdn.services.tasks.records import QueuePolicy, TaskRecord
from fdn.services.tasks.requests import NewTask

__all__ = ("NO_ARGUMENTS", "RawArguments", "has_arguments", "key_of", "split_arguments")

RawArguments: TypeAlias = tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]
NO_ARGUMENTS: Final = b"\x92\x90\x80"
split_arguments: Final = msgspec.msgpack.Decoder(RawArguments).decode


def has_arguments(known: TaskRecord | NewTask, task: NewTask, policy: QueuePolicy) -> bool:
    """Return whether two submissions have equal arguments, whether they give them by position or by name."""
    if known.file is not None or task.file is not None:
        return known.file is not None and task.file is not None and known.file.digest == task.file.digest
    if known.packed == task.packed:
        return True
    one, other = (
        {name: _plain(value) for name, value in _by_name(each.packed, policy).items()} for each in (known, task)
    )
    return one == other


def key_of(packed: bytes, policy: QueuePolicy) -> str:
    """Return a digest of the argument that `per` names."""
    value = _by_name(packed, policy).get(policy.per, policy.per_default)
    return hashlib.blake2b(repr(_plain(value)).encode(errors="replace"), digest_size=12).hexdigest()


def _by_name(packed: bytes, policy: QueuePolicy) -> dict[str | int, msgspec.Raw]:
    args, kwargs = split_arguments(packed)
    names = policy.parameters
    named: dict[str | int, msgspec.Raw] = {names[at] if at < len(names) else at: it for at, it in enumerate(args)}
    named.update(kwargs.items())
    return named


def _plain(value: msgspec.Raw | bytes) -> Any:
    """Decode a value, because encoders differ in the width of a number."""
    try:
        return msgspec.msgpack.decode(value, ext_hook=lambda code, data: (code, bytes(data)))
    except (ValueError, TypeError, RecursionError):
        return bytes(value)
