"""Comparison and hashing of a task's encoded arguments, without the function and its types. Pure.

A partition's leader may lack the task's code. It uses this module to recognise a duplicate submission, and to derive
the keys of `unique=` and `per=`. `QueuePolicy` gives it the parameters' names, defaults and rules of equality.

Large arguments are stored in a file. The record then holds only an *outline*, with nil for each large argument.

Every comparison and digest uses the plain form of the arguments; see `fdn.services.tasks.value_encoding`.

One value can have several encodings; see `fdn.services.tasks.canonical_values`. So a key has two digests: one of the
value as it was encoded, which every version of fdn computes alike, and one of its canonical form.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

import msgspec

from fdn.errors import BadRequest
from fdn.messages.payloads import PLAIN
from fdn.migrations.dataclass_defaults import legacy_variants
from fdn.services.tasks.canonical_values import COMPARED_BYTES_MAX, canonical, plain_value, read_shape
from fdn.services.tasks.records import HEADER, QueuePolicy, TaskRecord
from fdn.services.tasks.requests import INLINE_BYTES_MAX, NewSchedule, NewTask, StoredFile
from fdn.values.stored_arguments import NAMELESS, rebind, renamed_in_place
from fdn.values.type_notes import compared_form, may_have_notes, without_notes
from fdn.values.unset_marks import without_marks

__all__ = (
    "RawArguments",
    "apply_declared_times",
    "arguments_digest",
    "as_declared",
    "canonical_key",
    "conflicting_id",
    "differing_headers",
    "has_equal_arguments",
    "has_equal_files",
    "has_moved_arguments",
    "have_equal_bytes",
    "key_digests",
    "legacy_encodings",
    "needs_file",
    "priority_refusal",
    "rebind_packed",
    "split_arguments",
    "unique_key",
)

RawArguments: TypeAlias = tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]
_LEGACY_ENCODINGS_MAX: Final = 16  # legacy encodings tried per submission, so that the leader stays responsive
# MessagePack for nil
_NIL: Final = b"\xc0"
split_arguments: Final = msgspec.msgpack.Decoder(RawArguments).decode


def rebind_packed(packed: bytes, stored: str, current: str) -> bytes:
    """Return arguments that were stored for the parameter list `stored` as those of the list `current`.

    Raises:
        BadRequest: An argument has lost its parameter.
    """
    if not stored or stored == current:
        return packed
    return msgspec.msgpack.encode(rebind(*split_arguments(packed), stored, current))


def as_declared(task: TaskRecord | NewTask | NewSchedule, policy: QueuePolicy, content: bytes = b"") -> bytes:
    """Return the `compared_form` of a task's arguments, as the declared function takes them if it does.

    A new parameter stands for a lost one at its position, so that a parked task keeps its keys.
    `content` is that of the task's file. Without it, a task with a file gives its outline.
    """
    plain = compared_form(content or task.packed)
    # The plain form of a very large submission may also lack its marks.
    if content and not isinstance(task, NewSchedule) and len(plain) > _size_of(task):
        plain = without_marks(plain)
    try:
        return rebind_packed(plain, renamed_in_place(task.parameters, policy.parameter_list), policy.parameter_list)
    except BadRequest:
        return plain


def have_equal_bytes(one: bytes, other: bytes) -> bool:
    """Return whether two encodings of arguments differ at most in notes that name no codec."""
    return one == other or compared_form(one) == compared_form(other)


def has_equal_arguments(known: TaskRecord | NewTask, task: NewTask, policy: QueuePolicy) -> bool:
    """Return whether two submissions have equal arguments, whether they pass them by position or by name."""
    if known.file is not None or task.file is not None:
        return _digest_of(known) == _digest_of(task)
    if have_equal_bytes(known.packed, task.packed) or _have_equal_noted_values(known, task):
        return True
    values = _values(as_declared(known, policy), policy, ())
    return values == _values(as_declared(task, policy), policy, ()) or any(
        values == _values(it, policy, ()) for it in legacy_encodings(task, policy)
    )


def differing_headers(one: TaskRecord | NewTask, other: TaskRecord | NewTask, policy: QueuePolicy) -> list[str]:
    """Return the headers that forbid two submissions to share a result. If `unique=` names headers, only they count."""
    differing = {name for name, _ in (one.headers or {}).items() ^ (other.headers or {}).items()}
    return sorted(differing.intersection(policy.unique_headers or differing))


def has_moved_arguments(known: TaskRecord | NewTask, task: NewTask) -> bool:
    """Return whether two submissions have equal values at equal positions, but for different parameters."""
    if not have_equal_bytes(known.packed, task.packed) or task.parameters in NAMELESS:
        return False
    with contextlib.suppress(BadRequest):
        return rebind_packed(known.packed, known.parameters, task.parameters) != known.packed
    return True


def has_equal_files(
    known: TaskRecord | NewTask, task: NewTask, policy: QueuePolicy, read: Callable[[StoredFile], bytes]
) -> bool:
    """Return whether two files have equal arguments, of which one passes some by name and the other by position.

    It calls `read` only if the outlines suggest that.
    """
    if known.file is None or task.file is None or known.packed == task.packed:
        return False
    if _values(as_declared(known, policy), policy, ()) != _values(as_declared(task, policy), policy, ()):
        return False
    first, second = as_declared(known, policy, read(known.file)), as_declared(task, policy, read(task.file))
    return _by_name(first, policy) == _by_name(second, policy)


def legacy_encodings(task: NewTask, policy: QueuePolicy) -> Iterator[bytes]:
    """Yield the legacy encodings of the arguments, which lack the dataclass defaults listed in `task.filled`.

    A parameter with a `ValueShape` stays unchanged, because its shape supplies the defaults.
    """
    if not task.filled or task.file is not None:
        return
    shapes = read_shape(policy.shape).fields
    with contextlib.suppress(ValueError, TypeError, RecursionError):  # such a value is compared by its bytes
        named = {str(key): it for key, it in _by_name(as_declared(task, policy), policy).items()}
        # A value with a shape stays encoded, so that `legacy_variants` leaves it alone.
        values = [it if key in shapes else msgspec.msgpack.decode(it) for key, it in named.items()]
        for former in legacy_variants(values, task.filled, _LEGACY_ENCODINGS_MAX):
            yield msgspec.msgpack.encode(((), dict(zip(named, former, strict=True))))


def conflicting_id(task: NewTask) -> str:
    """Return a substitute id for a promised task whose id is taken by a task with other arguments or headers.

    A promised task is one that the leader must not refuse. The id is deterministic, so a duplicate gets the same id.
    """
    arguments = _digest_of(task).hex()
    suffix = _digest((arguments, sorted(task.headers.items())), 6) if task.headers else arguments[:12]
    # The id is cut, so that the result stays within the length limit of ids.
    return f"{task.id[:230]}~{suffix}"


def apply_declared_times(task: NewTask, policy: QueuePolicy) -> None:
    """Give a submission the declared `debounce` and `expires`, unless it has its own."""
    if task.debounce_s is None:
        task.debounce_s = policy.debounce_s
    if not task.expires_s and not task.expires_at:
        task.expires_s = policy.expires_s


def priority_refusal(name: str, priority: int | None) -> BadRequest:
    """Return the refusal of a submission's priority for a task with `ordered=True`."""
    hint = "omit priority=, or replace ordered=True with concurrency=1"
    return BadRequest(f"priority={priority} cannot hold, because task {name} has ordered=True", hint=hint)


def needs_file(task: TaskRecord | NewTask, policy: QueuePolicy, parameters: tuple[str, ...]) -> bool:
    """Return whether a key over `parameters` needs the arguments' file, because the outline may lack a value.

    Empty `parameters` selects all parameters.
    """
    # A key over all parameters reads the file only if it is small enough to compare. A larger one counts by its digest.
    if task.file is None or not parameters:
        return task.file is not None and _size_of(task) <= COMPARED_BYTES_MAX
    outline = _by_name(as_declared(task, policy), policy)
    return any(key in parameters and bytes(it) == _NIL for key, it in outline.items())


def key_digests(record: TaskRecord, packed: bytes, policy: QueuePolicy) -> tuple[str, str]:
    """Return two digests of the argument or header that `per` names: as it was encoded, and in canonical form."""
    value: Any
    if policy.per.startswith(HEADER):
        value = (record.headers or {}).get(policy.per.removeprefix(HEADER))
    else:
        value = plain_value(_by_name(packed, policy).get(policy.per, policy.per_default))
    normalised = value
    with contextlib.suppress(RecursionError):
        normalised = canonical(value, read_shape(policy.shape).fields.get(policy.per), keeps_types=False)
    digest = _digest(value, 12)
    return digest, digest if normalised is value else _digest(normalised, 12)


def unique_key(task: TaskRecord | NewTask, packed: bytes, policy: QueuePolicy, parameters: tuple[str, ...]) -> str:
    """Return the unique key in the form that every version stores: a digest of the arguments as they were encoded.

    `packed` must hold the values of `parameters`. Empty `parameters` selects all parameters.
    """
    if not parameters and _size_of(task) > INLINE_BYTES_MAX:
        return _with_headers(_digest_of(task).hex()[:32], task, policy)
    values = _values(packed, policy, parameters, dict(policy.defaults))
    return _with_headers(_digest(sorted((key, _sorted(it)) for key, it in values.items()), 16), task, policy)


def canonical_key(task: TaskRecord | NewTask, packed: bytes, policy: QueuePolicy, parameters: tuple[str, ...]) -> str:
    """Return a unique key that is equal for all encodings that give the function the same values."""
    return _with_headers(arguments_digest(task, packed, policy, parameters, keeps_types=True), task, policy)


def arguments_digest(
    task: TaskRecord | NewTask,
    packed: bytes,
    policy: QueuePolicy,
    parameters: tuple[str, ...] = (),
    *,
    keeps_types: bool = False,
) -> str:
    """Return the digest of the arguments in canonical form.

    `packed` must hold the values of `parameters`. Empty `parameters` selects all parameters. Arguments that are too
    large or too deeply nested are hashed as bytes.
    """
    if not parameters and (_size_of(task) if task.file else len(packed)) > COMPARED_BYTES_MAX:
        return _digest_of(task).hex()[:32]
    shape = read_shape(policy.shape)
    values = _values(packed, policy, parameters, shape.defaults | dict(policy.defaults))
    try:
        values = {key: canonical(it, shape.fields.get(key), keeps_types=keeps_types) for key, it in values.items()}
    except RecursionError:
        return _digest_of(task).hex()[:32]
    return _digest(sorted(values.items()), 16)


def _have_equal_noted_values(known: TaskRecord | NewTask, task: NewTask) -> bool:
    """Compare arguments with their notes, which reveal the sets that have no annotation. Each process has its order."""
    if known.parameters != task.parameters or not (may_have_notes(known.packed) and may_have_notes(task.packed)):
        return False
    if any(compared_form(it.packed) != without_notes(it.packed) for it in (known, task)):  # a leader runs no codec
        return False
    with contextlib.suppress(ValueError, TypeError, RecursionError):  # an array has no truth value
        return bool(PLAIN.decode(known.packed) == PLAIN.decode(task.packed))
    return False


def _digest(value: Any, size: int) -> str:
    """Return a hexadecimal digest of `size` bytes over a value's `repr`. Stored keys depend on this exact form."""
    return hashlib.blake2b(repr(value).encode(errors="replace"), digest_size=size).hexdigest()


def _digest_of(task: TaskRecord | NewTask) -> bytes:
    """Return the digest of the arguments' plain form, whether they are inline or in a file."""
    if task.file is None:
        return hashlib.sha256(compared_form(task.packed)).digest()
    return task.file.plain_digest or task.file.digest


def _size_of(task: TaskRecord | NewTask) -> int:
    """Return the size of the arguments' plain form, whether they are inline or in a file."""
    return len(without_notes(task.packed)) if task.file is None else task.file.plain_size or task.file.size


def _with_headers(key: str, task: TaskRecord | NewTask, policy: QueuePolicy) -> str:
    headers = [(it, (task.headers or {}).get(it)) for it in policy.unique_headers]
    return _digest((key, headers), 16) if headers else key


def _values(
    packed: bytes, policy: QueuePolicy, parameters: tuple[str, ...], defaults: dict[str, bytes] | None = None
) -> dict[str, Any]:
    """Return the decoded values of `parameters` by name. Empty `parameters` selects all parameters."""
    named = [*(defaults or {}).items(), *_by_name(packed, policy).items()]
    return {str(key): plain_value(it) for key, it in named if key in parameters or not parameters}


def _sorted(value: Any) -> Any:
    """Return a plain value with the items of its maps in a fixed order."""
    if isinstance(value, dict):
        return {key: _sorted(value[key]) for key in sorted(value, key=repr)}
    return [_sorted(it) for it in value] if isinstance(value, list) else value


def _by_name(packed: bytes, policy: QueuePolicy) -> dict[str | int, msgspec.Raw]:
    """Return the encoded arguments by name. A positional argument beyond the known names has its position as key."""
    args, kwargs = split_arguments(packed)
    names = policy.parameters
    named: dict[str | int, msgspec.Raw] = {names[at] if at < len(names) else at: it for at, it in enumerate(args)}
    named.update(kwargs.items())
    return named
