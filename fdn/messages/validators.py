"""Runs pydantic's validators outside a model, on new input only.

A validator gets a copy. It may refuse the input, but its result is never used, because released programs expect the
sent value. Validators run only within `decode_validated`, so stored work and replays never meet them. A pydantic
dataclass may have run its validators at the sender, and its encoding does not say so. Its validators therefore only
cause warnings.
"""

import contextlib
import contextvars
import copy
import functools
import sys
import typing
from collections.abc import Callable, Iterator
from typing import Annotated, Any, Final, TypeVar

import msgspec

from fdn.errors import BadRequest
from fdn.messages.encoding import are_equal, encode_inline
from fdn.messages.meta_bounds import BOUNDS
from fdn.messages.pydantic_models import is_model, validator_of
from fdn.messages.type_descriptions import Constrained
from fdn.warnings.kinds import Warn, WarningKind
from fdn.warnings.values import CONSTRAINT_SKIPPED, VALIDATOR_RESULT_UNUSED

__all__ = (
    "dataclass_check",
    "decode_validated",
    "ignored_bounds",
    "note_finding",
    "parameter_check",
    "plain_form",
    "report_refusal",
)

_T = TypeVar("_T")
# The first detail of each warning during `decode_validated`. Outside it, the value is None, and no validator runs.
_findings: Final = contextvars.ContextVar[dict[WarningKind, str] | None]("fdn_findings", default=None)


def decode_validated(warn: Warn, place: str, decode: Callable[[], _T]) -> _T:
    """Decode new input with its validators, and then report their findings."""
    found: dict[WarningKind, str] = {}
    token = _findings.set(found)
    try:
        value = decode()
    finally:
        _findings.reset(token)
    for kind, detail in found.items():
        warn(kind, place, detail)
    return value


def report_refusal(warn: Warn, place: str, decode: Callable[[], Any]) -> None:
    """Warn if the checks of new input refuse a stored value. A replay must accept whatever an earlier run has."""
    try:
        decode_validated(warn, place, decode)
    except (ValueError, BadRequest):
        warn(CONSTRAINT_SKIPPED, place, "a value passes, although a constraint or validator refuses it")


def note_finding(kind: WarningKind, detail: str, value: Any = None) -> Any:
    """Add a finding for `decode_validated`, and return `value`."""
    if (found := _findings.get()) is not None:
        found.setdefault(kind, detail)
    return value


def plain_form(value: Any) -> Any:
    """Return a copy of a value as an untyped receiver gets it. pydantic does not look into an instance."""
    return msgspec.msgpack.decode(encode_inline(value))


def parameter_check(kind: Constrained, base: Any) -> Callable[[Any], None]:
    """Return a function that raises `ValueError` if the validators or the later constraints refuse a value.

    Args:
        base: The type that pydantic checks under the validators.
    """
    validate = validator_of(Annotated[(base, *kind.validators)])
    takes_input = kind.lenient is not None and base is kind.annotation  # such a validator precedes the conversion
    names = ", ".join(getattr(it.func, "__name__", "a validator") for it in kind.validators if hasattr(it, "func"))
    advice = (
        f"(checked with the validator {names}; to pass a value that the validator has already converted, "
        "annotate the parameter with its plain type, or with pydantic.SkipValidation[...])"
    )

    def judge(value: Any) -> None:
        if _findings.get() is None:
            return
        try:
            result = validate(plain_form(value) if takes_input else copy.deepcopy(value))
        except (TypeError, ValueError) as error:
            if not isinstance(error.__cause__ or error, TypeError | AttributeError):
                raise ValueError(f"{error} {advice}" if names else str(error)) from error
            # The validator may expect another form of the value, or the other fields of a model.
            cause = type(error.__cause__ or error).__name__
            note_finding(CONSTRAINT_SKIPPED, f"the validator {names} raises {cause}, and the value passes")
        else:
            if not are_equal(result, value):
                note_finding(
                    VALIDATOR_RESULT_UNUSED, f"the validator {names} would change a value, which passes unchanged"
                )

    return judge


def dataclass_check(annotation: Any) -> Callable[[Any], Any]:
    """Return a function that revalidates a pydantic dataclass instance, and returns the instance unchanged.

    The function only notes a finding, if the validators would refuse or change the instance. Either suggests that its
    sender did not validate it.
    """
    validator = functools.cache(lambda: validator_of(annotation))

    def judge(value: Any) -> Any:
        if _findings.get() is None:
            return value
        cls = type(value)
        try:
            once = validator()(_input_of(value))
            # A validator that changes its own result too may have produced the received value.
            if plain_form(once) != plain_form(value) and are_equal(once, validator()(_input_of(once))):
                note_finding(VALIDATOR_RESULT_UNUSED, f"the validators of {cls.__name__} would change a value")
        except (TypeError, ValueError, RuntimeError) as error:
            # The field that each error names; empty for an error of the whole dataclass.
            for name in (next(iter(it["loc"]), "") for it in _errors_of(error)):
                if not _is_converted(value, name):
                    where = f"{cls.__name__}.{name}" if name in cls.__pydantic_fields__ else cls.__name__
                    note_finding(
                        CONSTRAINT_SKIPPED, f"a value passes, although a validator or constraint of {where} refuses it"
                    )
        return value

    return judge


def ignored_bounds(annotation: Any, seen: set[Any], field: str = "") -> Iterator[str]:
    """Yield the name of each model's field with a bound in `msgspec.Meta`, which pydantic ignores."""
    if isinstance(annotation, msgspec.Meta):
        yield from [field] if field and any(getattr(annotation, it) is not None for it in BOUNDS) else ()
    elif not is_model(annotation):
        yield from (name for it in typing.get_args(annotation) for name in ignored_bounds(it, seen, field))
    # A stand-in class; see `fdn.messages.pydantic_models`.
    elif not hasattr(annotation, "model_fields"):
        yield from ignored_bounds(annotation.original, seen)
    elif annotation not in seen:
        seen.add(annotation)
        for name, info in annotation.model_fields.items():
            for part in (info.annotation, *info.metadata):
                yield from ignored_bounds(part, seen, f"{annotation.__name__}.{name}")


def _errors_of(error: Exception) -> list[Any]:
    """Return pydantic's refusals behind an error of `validator_of`. A validator's crash has none."""
    cause: Any = error.__cause__
    return list(cause.errors()) if isinstance(cause, sys.modules["pydantic"].ValidationError) else []


def _input_of(instance: Any) -> dict[str, Any]:
    """Return a copy of a dataclass's fields, without the defaults, which pydantic does not validate."""
    fields = ((name, getattr(instance, name, it.default), it) for name, it in instance.__pydantic_fields__.items())
    return {name: copy.deepcopy(held) for name, held, it in fields if not are_equal(held, it.default)}


def _is_converted(instance: Any, name: str) -> bool:
    """Return whether a field's own validators change its value. Its constraints then describe the sender's input."""
    if (info := instance.__pydantic_fields__.get(name)) is None:
        return False
    after = sys.modules["pydantic"].AfterValidator
    declared = instance.__pydantic_decorators__.field_validators.values()
    own = [after(it.func) for it in declared if it.info.mode == "after" and {name, "*"} & {*it.info.fields}]
    # The final None keeps `Annotated` valid when there is no validator.
    steps = (*(it for it in info.metadata if isinstance(it, after)), *own, None)
    held = getattr(instance, name, None)
    with contextlib.suppress(TypeError, ValueError):
        return not are_equal(validator_of(Annotated[(Any, *steps)])(copy.deepcopy(held)), held)
    return False
