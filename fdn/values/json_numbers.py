"""JSON numbers that keep their original digits until the target type is known."""

import contextlib
import decimal
import math
from typing import Any

from fdn.errors import BadRequest

__all__ = ("WrittenNumber", "read_number", "refuse_rounded")


class WrittenNumber(float):
    """A float whose `str` is the text that it was read from, such as `1.10`."""

    text: str

    def __str__(self) -> str:
        return self.text


def read_number(text: str) -> float:
    """Return a JSON number with a fraction or an exponent. Its `str` is `text`.

    Raises:
        ValueError: The number exceeds the range of a float.
    """
    if repr(number := float(text)) == text:
        return number
    if math.isinf(number):
        raise ValueError("a number is out of range")
    written = WrittenNumber(number)
    written.text = text
    return written


def refuse_rounded(value: Any) -> None:
    """Raise `BadRequest` if a value from JSON holds a number that has more digits than a float."""
    if type(value) in (dict, list):
        for it in value.values() if type(value) is dict else value:
            refuse_rounded(it)
    elif type(value) is WrittenNumber and not _is_float(value):
        raise BadRequest(
            f"the number {value.text:.100} would be rounded to {float(value)!r}",
            hint="write it in quotes for a Decimal, or send the rounded number",
        )


def _is_float(number: WrittenNumber) -> bool:
    # Some JSON writers give every float 16 or 17 digits.
    forms = repr(float(number)), f"{float(number):.16g}", f"{float(number):.17g}"
    with contextlib.suppress(decimal.InvalidOperation):  # the exponent is out of range
        return decimal.Decimal(number.text) in map(decimal.Decimal, forms)
    return False
