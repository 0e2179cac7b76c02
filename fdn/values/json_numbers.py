"""JSON numbers that keep their original digits until the target type is known."""

import math

__all__ = ("WrittenNumber", "read_number")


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
