"""Stores what pydantic's validators have made of an input, so that each retry and each replay gets the same value.

The stored body stays as it was sent, so ids and keys keep their digests. Its note holds the *outcome*:

- bytes: the encoded result.
- `_AS_SENT`: the result equals the body.
- `_REPEATED`: the annotation cannot hold the result, so each reading validates the body.
- text: the reason for which a signal or an update was refused.
"""

import contextlib
import functools
from typing import Any, Final

from fdn.messages.encoding import are_equal
from fdn.messages.payloads import DECODE_ERRORS, decoder_of, packed_value
from fdn.messages.type_descriptions import Constrained, describe, types_in
from fdn.values.type_notes import NoteKind, TextKind, always_note, is_noted, never_note, split_note, with_note

__all__ = ("Input", "refusal_of", "with_refusal")

_AS_SENT: Final = True
_REPEATED: Final = False
_REASON_CHARACTERS_MAX: Final = 500


class Input:
    """Validates and reads the stored values of one annotation.

    Args:
        is_new: Whether values can be new input. A step's arguments are the workflow's own values.

    Attributes:
        has_validators: Whether pydantic has a part in the annotation, outside its models.

    Raises:
        TypeError: The annotation cannot be decoded.
    """

    def __init__(self, kind: Any, *, is_new: bool = True) -> None:
        self._kind = kind
        self._stored = decoder_of(kind)
        self._new = decoder_of(kind, checks=True) if is_new else self._stored
        self.type = self._stored.type
        models = getattr(self._new, "models", None)
        self.has_validators = is_new and models is not None and models.type is not self.type

    def decode(self, packed: Any) -> Any:
        """Return the value that the function gets. No validator runs on a fitting value without an outcome.

        Raises:
            ValueError, RecursionError: The value does not fit, or was refused.
        """
        if (outcome := _outcome_of(packed)) is None or outcome is _AS_SENT:
            try:
                return self._stored.decode(packed)
            except DECODE_ERRORS:
                # A cluster stores no outcome before its upgrade is confirmed, and a `BeforeValidator` may be needed.
                if not self.has_validators:
                    raise
            return self._new.decode(packed)
        if isinstance(outcome, str):
            raise ValueError(outcome)
        return self._new.decode(packed) if outcome is _REPEATED else self._stored.decode(outcome)

    def validated(self, packed: Any) -> Any:
        """Return a value with its outcome. A value that has one stays as it is.

        Raises:
            ValueError, RecursionError: The value is refused.
        """
        if not self.has_validators or _outcome_of(packed) is not None:
            return packed
        result = self._new.decode(packed)
        return _with_outcome(packed, self._outcome(packed, result), is_secret=hasattr(result, "get_secret_value"))

    def validated_or_refused(self, packed: Any) -> Any:
        """Do `validated`, with a refusal as the outcome."""
        try:
            return self.validated(packed)
        except DECODE_ERRORS as error:
            return with_refusal(packed, error)

    def check(self, packed: Any) -> None:
        """Raise `ValueError` if the validators refuse a value that was stored without notes."""
        if self.has_validators:
            decoder_of(self._kind, checks=True, may_note=never_note).decode(packed)

    def check_constraints(self, packed: Any) -> None:
        """Do `check` for a value that may have passed its validators, unless one of them would run again."""
        if self.has_validators and _outcome_of(packed) is None and not self._has_functions:
            self.check(packed)

    @functools.cached_property
    def _has_functions(self) -> bool:
        parts = types_in(describe(self._kind))
        return any(hasattr(item, "func") for it in parts if isinstance(it, Constrained) for item in it.metadata)

    def _outcome(self, packed: Any, result: Any) -> bytes | bool:
        try:
            encoded = packed_value(result, always_note)
        except (TypeError, OverflowError, *DECODE_ERRORS):
            return _REPEATED
        for form, outcome in ((packed, _AS_SENT), (encoded, encoded)):
            with contextlib.suppress(TypeError, *DECODE_ERRORS):
                read = self._stored.decode(form)
                # Equal values may differ in their encoding, as the same instant in two zones does.
                if are_equal(read, result) and (form is encoded or packed_value(read, always_note) == encoded):
                    return outcome
        return _REPEATED


def refusal_of(packed: Any) -> str:
    """Return the reason for which a value was refused, or an empty string."""
    return outcome if isinstance(outcome := _outcome_of(packed), str) else ""


def with_refusal(packed: Any, error: Exception) -> bytes:
    """Return a value with the reason for its refusal."""
    return _with_outcome(packed, str(error)[:_REASON_CHARACTERS_MAX])


def _outcome_of(packed: Any) -> Any:
    match is_noted(packed) and split_note(packed)[0]:
        case NoteKind.VALIDATED, _, bytes() | bool() | str() as outcome:
            return outcome
    return None


def _with_outcome(packed: Any, outcome: bytes | bool | str, *, is_secret: bool = False) -> bytes:
    note, body = split_note(packed)
    return with_note(body, (NoteKind.VALIDATED, TextKind.SECRET if is_secret else note, outcome))
