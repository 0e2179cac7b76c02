"""Truncation and redaction of the values that `fdn debug trace` shows, and its conditions. It does no I/O.

A condition is data: comparisons of a field with a constant, joined by `and` and `or`. Nothing is evaluated as Python. A
condition cannot test a secret, because repeated comparisons would reveal it.
"""

import dataclasses
import datetime
import decimal
import enum
import itertools
import operator
import pathlib
import re
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.runtime.diagnostics.log_ring import clipped
from fdn.values.redaction import REDACTED, SECRET_WORDS, is_secret_name
from fdn.values.wire_forms import wire_form

__all__ = ("CallCondition", "safe_preview")

# Text that looks secret: a secret's name with `=` or `:`, an HTTP credential, a URL with a password, PEM, a JWT, a
# vendor's key prefix, or a card number.
_SECRET_TEXT: Final = re.compile(
    rf"({SECRET_WORDS})\w*[\"']?\s*[=:]|(bearer|basic) \S{{6}}|://[^/\s]*:[^/\s]*@|-----BEGIN|eyJ[\w-]{{8}}"
    r"|\b(sk[-_]|ghp_|xox.-|AKIA)[\w-]{8}|(?<![\w-])(\d[ -]?){15,19}(?![\w-])",
    re.IGNORECASE,
)
# the groups are the field's path, the operator, the constant, and the following "and" or "or"
_COMPARISON: Final = re.compile(
    r"""\s*(\w+(?:\.\w+)*)\s*(==|!=|<=|>=|<|>|=)\s*("[^"]*"|'[^']*'|[\w.+-]+)(?:\s+(and|or)\s+(?=\S)|\s*$)"""
)
_OPERATORS: Final[Mapping[str, Callable[[Any, Any], Any]]] = {
    "=": operator.eq,
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_CONSTANTS: Final = {"true": True, "false": False, "none": None, "null": None}
_ITEMS_MAX, _VALUES_MAX, _CHARACTERS_MAX = 12, 48, 80
_ABSENT: Final = object()


def safe_preview(value: Any, name: str = "", budget: Iterator[int] | None = None) -> Any:
    """Return a truncated copy of `value` in plain types, with secrets redacted.

    It never calls `repr`, which could print a secret.

    Args:
        value: Any argument or result of a call.
        name: The value's name. A name that suggests a secret redacts the whole value.
        budget: Limits the total number of values across the recursion.
    """
    budget = iter(range(_VALUES_MAX)) if budget is None else budget
    if is_secret_name(name):
        return REDACTED
    if next(budget, None) is None:
        return "..."
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, decimal.Decimal | uuid.UUID | datetime.date | datetime.time):
        value = str(value)
    if isinstance(value, datetime.timedelta | pathlib.PurePath):
        value = wire_form(value)
    if isinstance(value, str):
        return REDACTED if _SECRET_TEXT.search(value[:1000]) else clipped(str(value), _CHARACTERS_MAX)
    if value is None or type(value) in (bool, float) or (type(value) is int and value.bit_length() < 64):
        return value
    if (fields := _fields(value)) is not None:
        first = itertools.islice(fields.items(), _ITEMS_MAX)
        copy = {
            str(safe_preview(key)): REDACTED if _holds_secret(fields, str(key)) else safe_preview(it, "", budget)
            for key, it in first
        }
        return copy | ({"...": f"{len(fields) - _ITEMS_MAX} more"} if len(fields) > _ITEMS_MAX else {})
    if isinstance(value, list | tuple | set | frozenset):
        items = [safe_preview(item, "", budget) for item in itertools.islice(value, _ITEMS_MAX)]
        # Redact an item that follows a secret's name, as in a header pair or a command-line option.
        items[1:] = [REDACTED if _is_label_of_secret(before) else item for before, item in itertools.pairwise(items)]
        return items + ([f"... {len(value) - _ITEMS_MAX} more"] if len(value) > _ITEMS_MAX else [])
    return f"<{len(value)} bytes>" if isinstance(value, bytes | bytearray) else f"<{type(value).__name__}>"


class CallCondition:
    """A condition on a call's arguments, such as `amount > 100 and customer.country == 'de'`.

    Raises:
        BadRequest: The text is no condition, or it tests a secret.
    """

    def __init__(self, text: str) -> None:
        # the outer list is joined by `or`, and each inner list by `and`; a comparison is (path, operator, constant)
        self._alternatives: list[list[tuple[list[str], str, Any]]] = [[]]
        text, position = text.strip(), 0
        while position < len(text):
            found = _COMPARISON.match(text, position) if len(text) <= 1000 else None
            if found is None:
                raise BadRequest(
                    f"the condition cannot be read at {text[position : position + 40]!r}",
                    hint="compare fields with constants, as in: amount > 100 and item == 'tea'",
                )
            if is_secret_name(found[1]):
                raise BadRequest(
                    f"{found[1]} names a secret, which comparisons would reveal", hint="test another field"
                )
            self._alternatives[-1].append((found[1].split("."), found[2], _constant(found[3])))
            if found[4] == "or":
                self._alternatives.append([])
            position = found.end()

    def evaluate(self, arguments: Mapping[str, Any]) -> bool | None:
        """Evaluate the condition. Return None instead of False if some field is absent or cannot be compared."""
        results = [[_compared(arguments, *each) for each in comparisons] for comparisons in self._alternatives]
        return any(map(all, results)) or (None if any(None in each for each in results) else False)


def _is_label_of_secret(value: Any) -> bool:
    return isinstance(value, str) and is_secret_name(value)


def _holds_secret(fields: Mapping[Any, Any], name: str) -> bool:
    """Return whether a field has a secret's name, or is the value in `{"name": "password", "value": ...}`."""
    labels = ("name", "key", "Name", "Key") if name in ("value", "Value") else ()
    return is_secret_name(name) or any(_is_label_of_secret(fields.get(label)) for label in labels)


def _constant(text: str) -> Any:
    if text[0] in "'\"":
        return text[1:-1]
    try:
        return int(text) if text.lstrip("+-").isdigit() else float(text)
    except ValueError:
        return _CONSTANTS.get(text.lower(), text)


def _compared(arguments: Mapping[str, Any], path: list[str], sign: str, constant: Any) -> bool | None:
    """Evaluate one comparison. Return None if the field is absent, secret, or of an incomparable type."""
    value: Any = arguments
    if len(arguments) == 1 and path[0] not in arguments:  # a field of the only argument
        path = [*arguments, *path]
    for name in path:
        fields = _fields(value) or {}
        value = _ABSENT if _holds_secret(fields, name) else fields.get(name, _ABSENT)
    plain = float(value) if isinstance(value, decimal.Decimal) else safe_preview(value)
    if value is _ABSENT or plain == REDACTED:
        return None
    try:
        # a string is compared whole, because its preview is clipped
        return bool(_OPERATORS[sign](value if type(value) is str else plain, constant))
    except TypeError:
        return None


def _fields(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a dict, Struct, dataclass, attrs object or named tuple, and None for other values."""
    if isinstance(value, dict):
        return value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    declared = (
        dataclasses.fields(value) if dataclasses.is_dataclass(value) else getattr(type(value), "__attrs_attrs__", None)
    )
    if declared is not None:  # a field with its own `repr` function usually masks a secret
        return {field.name: getattr(value, field.name, None) for field in declared if field.repr is True}
    return value._asdict() if isinstance(value, tuple) and hasattr(value, "_asdict") else None
