"""The stored arguments of a task, as the leader reads them: without the function and its types. Pure."""

import hashlib
from typing import Any, Final, TypeAlias

import msgspec

from fdn.services.tasks.records import QueuePolicy, TaskRecord
from fdn.services.tasks.requests import INLINE_BYTES_MAX, NewTask

__all__ = (
    "NO_ARGUMENTS",
    "RawArguments",
    "complete_options",
    "conflicting_id",
    "has_arguments",
    "key_of",
    "split_arguments",
)

RawArguments: TypeAlias = tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]
NO_ARGUMENTS: Final = b"\x92\x90\x80"
split_arguments: Final = msgspec.msgpack.Decoder(RawArguments).decode


def has_arguments(known: TaskRecord | NewTask, task: NewTask, policy: QueuePolicy) -> bool:
    """Return whether two submissions have equal arguments, whether they give them by position or by name."""
    if known.file is not None or task.file is not None:
        return _digest_of(known) == _digest_of(task)
    if known.packed == task.packed:
        return True
    one, other = (
        {name: _plain(value) for name, value in _by_name(each.packed, policy).items()} for each in (known, task)
    )
    return one == other


def _digest_of(task: TaskRecord | NewTask) -> bytes:
    return hashlib.sha256(task.packed).digest() if task.file is None else task.file.digest


def conflicting_id(task: NewTask) -> str:
    """Return the id for a promised task whose own id is known with other arguments. A repetition gets the same id."""
    return f"{task.id[:230]}~{_digest_of(task).hex()[:12]}"


def key_of(packed: bytes, policy: QueuePolicy) -> str:
    """Return a digest of the argument that `per` names."""
    value = _by_name(packed, policy).get(policy.per, policy.per_default)
    return hashlib.blake2b(repr(_plain(value)).encode(errors="replace"), digest_size=12).hexdigest()


def complete_options(task: NewTask, policy: QueuePolicy) -> None:
    """Give a submission the declared options that it lacks, and turn `unique` into a key or nothing."""
    if task.debounce_s is None:
        task.debounce_s = policy.debounce_s
    if not task.expires_s and not task.expires_at:
        task.expires_s = policy.expires_s
    if task.unique is True:
        task.unique = _unique_key(task, policy, ())
    elif not task.unique and (policy.unique is not None or task.debounce_s is not None):
        task.unique = _unique_key(task, policy, policy.unique or ())


def _unique_key(task: NewTask, policy: QueuePolicy, parameters: tuple[str, ...]) -> str:
    """Return a digest of some arguments, or of all. It does not depend on how the call has passed them."""
    if not parameters and (task.file is not None or len(task.packed) > INLINE_BYTES_MAX):
        return _digest_of(task).hex()[:32]
    named: dict[str | int, msgspec.Raw | bytes] = dict(policy.defaults)
    named.update(_by_name(task.packed, policy))
    values = {str(key): _sorted(_plain(it)) for key, it in named.items() if key in parameters or not parameters}
    return hashlib.blake2b(repr(sorted(values.items())).encode(errors="replace"), digest_size=16).hexdigest()


def _sorted(value: Any) -> Any:
    """Return a plain value with the items of its maps in a fixed order."""
    if isinstance(value, dict):
        return {key: _sorted(value[key]) for key in sorted(value, key=repr)}
    return [_sorted(it) for it in value] if isinstance(value, list) else value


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
