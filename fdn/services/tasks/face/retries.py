"""Which errors retry a task or a step, and how `fdn.RetryAfter` replaces the arguments of the next run.

The backoff between two runs comes from `TaskDefinition.retry_backoff_s`.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from fdn.errors import BadRequest
from fdn.migrations.tasks import unnamed_retry_values
from fdn.services.tasks.arguments import split_arguments
from fdn.services.tasks.context import RetryAfter
from fdn.services.tasks.requests import STEP_BYTES_MAX
from fdn.values.stored_arguments import refuse_lost
from fdn.values.type_notes import without_notes
from fdn.values.units import format_size

if TYPE_CHECKING:
    from fdn.services.tasks.face.definition import TaskDefinition
    from fdn.services.tasks.face.signature import TaskSignature

__all__ = (
    "RetryRule",
    "next_arguments",
    "pack_values",
    "replaced_values",
    "stored_values",
    "within_limit",
)

_decode_values: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_PARAMETERS: Final = "*"  # the key of the parameter list among stored values; no parameter has this name
_VARIADIC: Final[dict[object, Any]] = {
    inspect.Parameter.VAR_POSITIONAL: tuple[msgspec.Raw, ...],
    inspect.Parameter.VAR_KEYWORD: dict[str, msgspec.Raw],
}


class RetryRule(NamedTuple):
    """Decides whether an error is retried.

    It is pickled for worker processes, so it holds no function or definition.
    """

    has_retries: bool = False
    retry_on: tuple[type[BaseException], ...] = (BaseException,)
    no_retry: tuple[type[BaseException], ...] = ()

    def should_retry(self, kind: type[BaseException]) -> bool:
        """Return whether a run that raises this exception class is retried."""
        # an explicit retry request, which a base class such as `Exception` in `no_retry` does not exclude
        if issubclass(kind, RetryAfter):
            is_chosen = not any(issubclass(it, RetryAfter) and issubclass(kind, it) for it in self.no_retry)
        else:
            is_chosen = issubclass(kind, self.retry_on) and not issubclass(kind, self.no_retry)
        return self.has_retries and is_chosen


def replaced_values(signature: "TaskSignature", error: BaseException) -> dict[str, Any]:
    """Return the encoded arguments that a `RetryAfter` sets for the next run, by parameter; none for other errors.

    Raises:
        BadRequest: An argument cannot be stored, or does not fit the function.
    """
    if isinstance(error, RetryAfter) and error._arguments_error[0]:
        raise BadRequest(error._arguments_error[0], hint=error._arguments_error[1])
    if not isinstance(error, RetryAfter) or not error._arguments:
        return {}
    values = _bound(signature, *split_arguments(error._arguments))
    for it in signature.stored.parameters.values():
        if it.kind is it.VAR_POSITIONAL and error._has_args:
            values.setdefault(it.name, ())
        elif it.kind is it.VAR_KEYWORD and error._has_kwargs:
            values.setdefault(it.name, {})
    signature.decoded(dict(values))
    return values


def pack_values(signature: "TaskSignature", values: dict[str, Any], may_note: Callable[[], bool]) -> bytes:
    """Return the stored form of a result of `replaced_values`, or raise `BadRequest` if it is too large."""
    return within_limit(_joined(values | {_PARAMETERS: signature.parameter_list}, may_note))


def stored_values(signature: "TaskSignature", packed: bytes) -> dict[str, Any]:
    """Decode a result of `pack_values`.

    Raises:
        BadRequest: A value has lost its parameter.
    """
    kinds = {key: _VARIADIC.get(it.kind) for key, it in signature.stored.parameters.items()}
    values = _decode_values(packed)
    if (names := values.pop(_PARAMETERS, None)) is None:
        values = unnamed_retry_values(values, kinds)
    else:
        refuse_lost([it for it in values if it not in kinds], msgspec.msgpack.decode(names), signature.parameter_list)
    return {key: msgspec.msgpack.decode(raw, type=kinds[key]) if kinds[key] else raw for key, raw in values.items()}


def next_arguments(
    definition: "TaskDefinition", error: BaseException, packed: bytes, may_note: Callable[[], bool]
) -> bytes:
    """Return the stored arguments of a task's next run, or empty bytes if `packed` stays.

    Raises:
        BadRequest: The new arguments do not fit, are too large, or change the parameter of `per`.
    """
    signature, per = definition.signature, definition.limits.per
    if not (replaced := replaced_values(signature, error)):
        return b""
    values = _bound(signature, *split_arguments(packed))
    if per in replaced:
        old, new = (_key_value(signature, per, it[per]) if per in it else None for it in (values, replaced))
        if new != (old if per in values else signature.stored.parameters[per].default):
            hint = "submit a new task for the other key"
            raise BadRequest(f"RetryAfter changes {per}, which is the per= of task {definition.name}", hint=hint)
    call = inspect.BoundArguments(signature.stored, values | replaced)
    return within_limit(_joined((call.args, call.kwargs), may_note), packed)


def within_limit(packed: bytes, former: bytes = b"") -> bytes:
    """Return the arguments of a retry, or raise `BadRequest` if they are too large.

    A value that the task's `former` arguments have too does not count.
    """
    size = len(packed)
    if size > STEP_BYTES_MAX and former:
        size -= sum(map(len, _encoded_values(packed) & _encoded_values(former)))
    if size > STEP_BYTES_MAX:
        text = f"the arguments after RetryAfter have {format_size(size)}, over {format_size(STEP_BYTES_MAX)}"
        raise BadRequest(text, hint="submit a new task with them")
    return packed


def _joined(values: Any, may_note: Callable[[], bool]) -> bytes:
    """Return the stored form of a container of encoded values."""
    packed = msgspec.msgpack.encode(values)
    return packed if may_note() else without_notes(packed)


def _key_value(signature: "TaskSignature", per: str, encoded: Any) -> Any:
    """Decode the argument of `per` from its plain form, from which the leader derives the key."""
    return signature.decoded({per: without_notes(encoded) if type(encoded) is msgspec.Raw else encoded})[per]


def _encoded_values(packed: bytes) -> set[bytes]:
    args, kwargs = split_arguments(packed)
    return {*map(bytes, (*args, *kwargs.values()))}


def _bound(signature: "TaskSignature", args: Any, kwargs: Mapping[str, Any]) -> dict[str, Any]:
    try:
        return dict(signature.stored.bind_partial(*args, **kwargs).arguments)
    except TypeError as error:
        hint = f"the function takes {signature.stored}"
        raise BadRequest(f"the arguments of RetryAfter do not fit: {error}", hint=hint) from None
