"""The note that tells a handler's binder how a body holds its arguments. Every other reader ignores that note.

A body alone has several readings: `["ann", "bob"]` is one argument or two, and nil is None or no argument.
Wire format: spec 0001, section 4.3.
"""

import re
from collections.abc import Callable
from typing import Any, Final

from fdn.values.type_notes import NoteKind, split_note, with_note

__all__ = ("Arguments", "Form", "has_arguments_note", "or_omitted", "payload_of")

# The head of a noted value, of the note's bin and of its array, and then the kind.
has_arguments_note: Final = re.compile(
    rb"\xc9....\x05\x92(?:\xc4.|\xc5..|\xc6....)(?:[\x93-\x9f]|\xdc..)\x%02x" % NoteKind.ARGUMENTS, re.DOTALL
).match


class Form:
    """The ways in which a body holds arguments."""

    NOTHING: Final = 0  # nil, for no argument
    VALUE: Final = 1  # the only argument
    MAP: Final = 2
    ARRAY: Final = 3
    POSITIONAL_VALUE: Final = 4  # the only argument, whose parameter is positional-only


class Arguments:
    """A payload, with what its sender knows about it. The encoders take it in place of the payload.

    Attributes:
        shape: Its `Form`, and then the names of all parameters that the sender declares.
        kind: The payload's annotation.
    """

    __slots__ = ("kind", "shape", "value")

    def __init__(self, value: Any, shape: tuple[Any, ...], kind: Any = Any) -> None:
        self.value = value
        self.shape = shape
        self.kind = kind

    def noted(self, packed: Any, may_note: Callable[[], bool] | None) -> Any:
        """Return the encoded payload with this note around its own, if the cluster reads notes."""
        if may_note is None or not may_note():
            return packed
        note, body = split_note(packed)
        return with_note(body, (NoteKind.ARGUMENTS, note, *self.shape))

    def replaced(self, value: Any) -> Any:
        """Return the payload that an interceptor passes on. It keeps the note while it has the note's form."""
        classes: dict[int, type] = {Form.NOTHING: type(None), Form.MAP: dict, Form.ARRAY: list}
        has_form = isinstance(value, classes.get(self.shape[0], object)) if self is not _NONE else value is None
        return Arguments(value, self.shape, self.kind if value is self.value else Any) if has_form else value


_NONE: Final = Arguments(None, (Form.VALUE,))


def or_omitted(payload: Any) -> Any:
    """Return a payload from another protocol in the form for `call`. There, null also stands for no payload."""
    return ... if payload is None else payload


def payload_of(target: object, given: Any) -> Any:
    """Return the payload for what a program has passed: None stays an argument, and `...` is an omitted payload."""
    if given is None and not (isinstance(target, str) and target.startswith("fdn.")):
        return _NONE
    return None if given is ... else given
