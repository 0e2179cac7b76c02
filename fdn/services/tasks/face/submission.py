"""Validation and encoding of a submission, at its submitter: a call with its options becomes an `EncodedTask`."""

import datetime
import logging
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from fdn.errors import BadRequest
from fdn.messages.post_decode import FILLED
from fdn.migrations.dataclass_defaults import classes_in, filled_defaults
from fdn.scopes.context import scope_var
from fdn.services.tasks.arguments import apply_declared_times, priority_refusal, unique_key
from fdn.services.tasks.canonical_values import COMPARED_BYTES_MAX
from fdn.services.tasks.face.definition import (
    TaskDefinition,
    definition_of,
    parse_duration_option,
    valid_priority,
)
from fdn.services.tasks.requests import FILLED_MAX, INLINE_BYTES_MAX, NewTask
from fdn.services.tasks.submitting_run import mark_submitter
from fdn.services.tasks.value_encoding import EncodedTask, noted_arguments
from fdn.values.durations import Duration, refuse_months, to_seconds
from fdn.values.entropy import random_bytes, wall_ms
from fdn.values.type_notes import compared_form, without_notes
from fdn.values.unset_marks import without_marks

__all__ = ("StartTime", "new_task", "new_task_id", "read_call", "valid_arguments", "valid_task_id")

StartTime: TypeAlias = datetime.datetime | datetime.date | float | str
_OPTIONS: Final = ("id", "after", "at", "priority")
# options of `submit` only if the function has no such parameter
_CONDITIONAL_OPTIONS: Final = frozenset(("unique", "debounce", "expires"))
_ID_CHARACTERS_MAX: Final = 250
# A duration of this many seconds, about 32 years, is probably a time since 1970, and is refused.
_EPOCH_MIN: Final = 1e9
_PAST_S: Final = 60.0  # a start time less far in the past causes no warning
_WARNED_NAMES_MAX: Final = 1000
_warned_names: set[str] = set()  # the task names for which this process has warned of a start time in the past
_log = logging.getLogger(__name__)


def read_call(
    task: Callable[..., Any] | str,
    args: Sequence[Any],
    options: dict[str, Any],
    wall: Callable[[], float],
    checks: bool = True,
) -> tuple[str, EncodedTask]:
    """Return the task's name and the submission for the arguments of `submit`.

    `options` mixes the options of `submit` with the function's keyword arguments. The former are removed from it.
    `checks` is that of `new_task`.

    Raises:
        BadRequest: An option is invalid or ambiguous, or the arguments do not fit the function.
    """
    name, definition = definition_of(task)
    chosen: dict[str, Any] = {key: options.pop(key) for key in _OPTIONS if key in options} if options else {}
    if options and definition is not None:
        chosen |= {
            key: options.pop(key)
            for key in _CONDITIONAL_OPTIONS & options.keys()
            if key not in definition.signature.stored.parameters
        }
    has_kwargs = "kwargs" in options
    kwargs = {**options.pop("kwargs", {}), **options}
    if chosen and definition is not None:
        _refuse_ambiguous(definition, args, kwargs, chosen, has_kwargs)
    new = new_task(name, definition, args, kwargs, wall, checks, **chosen)
    if definition is None and not has_kwargs:
        new.loose_options = tuple[Any, ...](chosen)  # only the leader knows whether the function takes them
    return name, new


def _refuse_ambiguous(
    definition: TaskDefinition, args: Sequence[Any], kwargs: Collection[str], options: Collection[str], has_kwargs: bool
) -> None:
    """Raise `BadRequest` if one of the given options may be meant for the task's function.

    `has_kwargs` means that the caller has passed `kwargs=`, and so has set the function's keywords apart.
    """
    name = definition.name
    for position, it in enumerate(definition.signature.stored.parameters.values()):
        if it.kind is it.VAR_KEYWORD and not has_kwargs:
            raise BadRequest(
                f"{next(iter(options))}= may be an option of submit, or a keyword for **{it.name} of task {name}",
                hint="pass the function's keywords as kwargs={...}, which may be empty",
            )
        is_given = it.name in kwargs or (position < len(args) and it.kind <= it.POSITIONAL_OR_KEYWORD)
        if it.name in options and not is_given:
            raise BadRequest(
                f"{it.name}= is both an option of submit and a parameter of task {name}",
                hint=f"pass the parameter by position, or as kwargs={{{it.name!r}: ...}}",
            )


def new_task(
    name: str,
    definition: TaskDefinition | None,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    wall: Callable[[], float],
    checks: bool = True,
    /,
    *,
    id: str | int | uuid.UUID | None = None,
    after: Duration | None = None,
    at: StartTime | None = None,
    priority: int | None = None,
    unique: bool | str | int | uuid.UUID = False,
    debounce: Duration | None = None,
    expires: Duration | datetime.datetime | None = None,
) -> EncodedTask:
    """Check and encode one submission. Its `packed` may be too large for a request.

    With `checks`, pydantic validates the arguments as new input. It is positional-only, so that no option sets it.

    Raises:
        BadRequest: An option is invalid, or an argument does not fit the definition or would not arrive equal.
    """
    task = EncodedTask(new_task_id() if id is None or id == "" else valid_task_id(id))
    if definition is None:
        noted = noted_arguments(f"task {name}", args, kwargs)
    else:
        noted = definition.signature.pack_arguments(args, kwargs)
        noted = definition.signature.validated(noted) if checks else noted
        definition.signature.read_stored(noted)  # as a worker will
        task.is_checked = True
        task.origin = definition.name_origin
        task.parameters = definition.signature.parameter_list if args or kwargs else ""
    task.packed = without_notes(noted)
    # The leader compares arguments of this size by their bytes, which the marks of equal values may change.
    if len(task.packed) > COMPARED_BYTES_MAX and (id or unique or debounce is not None or _may_have_key(definition)):
        task.packed = without_marks(task.packed)
    task.noted = noted if len(noted) != len(task.packed) else b""
    if (scope := scope_var.get()) is not None:
        task.trace = scope.trace_id + scope.span_id
        task.headers = dict(scope.headers) if scope.headers else None
        mark_submitter(name, task)
    if unique is not False or debounce is not None or expires is not None:
        _set_merge_and_expiry(task, unique, debounce, expires)
    if definition is not None and (definition.limits.has_unique_or_expiry or task.has_merge_or_expiry):
        _apply_declared_options(task, definition)
    # List the defaults that fdn has filled into received dataclasses, because an equal stored task may lack them.
    if FILLED and len(task.packed) <= INLINE_BYTES_MAX:
        task.filled = filled_defaults(classes_in((args, kwargs)))[:FILLED_MAX]
    if after is not None and at is not None:
        raise BadRequest(f"after={after!r} with at={at!r}", hint="pass one of the two")
    if after is not None:
        refuse_months("after", after)
        task.after_s = max(0.0, to_seconds("after", after, longest=None))
        if task.after_s >= _EPOCH_MIN:
            raise BadRequest(f"after={after!r} is more than 30 years", hint="pass a point in time as at=")
    if at is not None:
        task.at = _read_start(name, at, wall())
    if priority is not None:
        task.priority = valid_priority(priority)
        if definition is not None and definition.limits.is_ordered and task.priority != definition.limits.priority:
            raise priority_refusal(name, task.priority)
    elif definition is not None and definition.limits.priority and not definition.limits.is_ordered:
        task.priority = definition.limits.priority
    return task


def new_task_id() -> str:
    """Return a random id. Ids sort by time, which keeps the writes of an index close together."""
    return f"{wall_ms():011x}{random_bytes(7).hex()}"


def valid_arguments(args: Sequence[Any]) -> Sequence[Any]:
    """Return `args` if it is a tuple or a list. A string would be split into its characters.

    Raises:
        BadRequest: `args` is neither a tuple nor a list.
    """
    if not isinstance(args, tuple | list):
        raise BadRequest(f"{args!r:.80} is not a tuple of arguments", hint="pass (item,) for one argument")
    return args


def valid_task_id(task_id: object, characters_max: int = _ID_CHARACTERS_MAX) -> str:
    """Return an id as text, without surrounding white space.

    Raises:
        BadRequest: The id is empty, too long, or not printable.
    """
    text = str(task_id).strip() if isinstance(task_id, str | int | uuid.UUID) else ""
    if not text or len(text) > characters_max or not text.isprintable():
        hint = f"expected 1 to {characters_max} printable characters"
        raise BadRequest(f"{task_id!r:.100} is not a task's id", hint=hint)
    return text


def _may_have_key(definition: TaskDefinition | None) -> bool:
    return definition is None or bool(definition.limits.has_unique_or_expiry)


def _set_merge_and_expiry(
    task: NewTask, unique: object, debounce: Duration | None, expires: Duration | datetime.datetime | None
) -> None:
    task.unique = unique if isinstance(unique, bool) else False if unique is None else valid_task_id(unique)
    if debounce is not None:
        task.debounce_s = parse_duration_option("debounce", debounce, 0.0)
    if isinstance(expires, datetime.datetime):
        # 0 would mean no expiry, and `NewTask` allows at most 1e10.
        task.expires_at = min(max(1.0, expires.timestamp()), 1e10)
    elif expires is not None:
        task.expires_s = parse_duration_option("expires", expires, 0.001)
        if task.expires_s >= _EPOCH_MIN:
            raise BadRequest(f"expires={expires!r} is more than 30 years", hint="pass a point in time as a datetime")


def _apply_declared_options(task: EncodedTask, definition: TaskDefinition) -> None:
    """Apply the function's declared times and unique key, because the leader may not know the options yet.

    A stub does not know the declared key, so it leaves the key of a debounced submission to the leader.
    """
    policy = definition.policy()
    apply_declared_times(task, policy)
    # A stub has neither an `app` nor, unlike a Django task, a `queue_of`.
    is_keyed = policy.unique is not None or (task.debounce_s is not None and bool(definition.app or policy.queue_of))
    if task.unique is True or (not task.unique and is_keyed):
        # The plain form lacks the names of codecs.
        has_codecs = compared_form(task.noted) != without_notes(task.noted)
        keyed = msgspec.structs.replace(task, packed=task.noted) if has_codecs else task
        parameters = () if task.unique is True else policy.unique or ()
        task.unique = unique_key(keyed, compared_form(keyed.packed), policy, parameters)


def _read_start(name: str, at: StartTime, now: float) -> float:
    from fdn.values.time_parsing import read_start

    if (start := read_start("at", at, now)) < now - _PAST_S and name not in _warned_names:
        if len(_warned_names) < _WARNED_NAMES_MAX:
            _warned_names.add(name)
        local = datetime.datetime.fromtimestamp(start).astimezone().isoformat(" ", "seconds")
        _log.warning("note: the start of task %s, %s, lies in the past, so the task starts at once", name, local)
    return start
