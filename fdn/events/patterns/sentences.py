"""Reads the sentences that patterns and alert rules are written in. A sentence is data, and is never executed. Pure."""

import contextlib
import operator
import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple, NoReturn

from fdn.durations import NO_LIMIT_S
from fdn.errors import ConfigError
from fdn.text import trim
from fdn.units import parse_duration, parse_number, parse_size

__all__ = ("FieldTest", "SentenceReader")

_OPERATORS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    ">=": operator.ge,
    "<=": operator.le,
    "==": operator.eq,
    "!=": operator.ne,
    ">": operator.gt,
    "<": operator.lt,
    "=": operator.eq,
}
_CONSTANTS: Final = {"true": True, "false": False, "null": None, "none": None}
_FIELD: Final = r"[\w.-]+"


class FieldTest(NamedTuple):
    """A comparison such as `amount > 100`."""

    field: str
    sign: str
    value: Any
    written: str

    def passes(self, found: object) -> bool:
        """Whether `found` satisfies the comparison. Text equals a number or a duration that is written the same way."""
        compare = _OPERATORS[self.sign]
        is_text = isinstance(found, str) and compare in (operator.eq, operator.ne)
        try:
            return bool(compare(found, self.written if is_text else self.value))
        except (TypeError, ValueError):
            return False


class SentenceReader:
    """Consumes a sentence from the left. A method that finds something else raises `ConfigError` with `hint`."""

    def __init__(self, text: object, hint: str) -> None:
        if not isinstance(text, str):
            raise ConfigError(f"{text!r} is not a sentence", hint=hint)
        self._text = self._rest = trim(text)
        self._hint = hint

    def fail(self, expected: str) -> NoReturn:
        """Refuse the sentence at the current position."""
        place = f'at "{self._rest[:30]}"' if self._rest else "at the end"
        raise ConfigError(f'"{self._text[:200]}": expected {expected} {place}', hint=self._hint)

    def take(self, expression: str) -> str:
        """Consume and return a match of a regular expression, or return an empty string."""
        found = re.match(expression, self._rest, re.IGNORECASE)
        if found is None:
            return ""
        self._rest = self._rest[found.end() :].lstrip()
        return found[0]

    def word(self, choices: str) -> str:
        """Consume one of the keywords in `a|b`, or return an empty string."""
        return self.take(rf"(?:{choices})(?!\S)").lower()

    def duration(self) -> float:
        """Consume a duration above 0."""
        before = self._rest
        with contextlib.suppress(ValueError):
            seconds = parse_duration(self.take(r"(?:(?:[.,_]?\d)+\s*(?!(?:by|for|over|where)\b)[^\W\d]*\s*)+"))
            if 0 < seconds <= NO_LIMIT_S:
                return seconds
        self._rest = before
        return self.fail("a duration above 0, such as 30s or 5m,")

    def fields(self) -> tuple[str, ...]:
        """Consume names that are separated by commas."""
        names: list[str] = []
        while not names or self.take(",") or self.word("and"):
            names.append(self.take(_FIELD) or self.fail("a name"))
        return tuple(names)

    def tests(self) -> tuple[FieldTest, ...]:
        """Consume comparisons that are joined by `and`."""
        tests: list[FieldTest] = []
        while not tests or self.word("and"):
            tests.append(self.test(self.take(_FIELD) or self.fail("a name")))
        return tuple(tests)

    def test(self, field: str) -> FieldTest:
        """Consume a sign and a value: a number, duration, size, percentage, constant or text."""
        sign = self.take("|".join(_OPERATORS)) or self.fail("one of == != < <= > >=")
        if quoted := self.take("\"[^\"]*\"|'[^']*'"):
            return FieldTest(field, sign, quoted[1:-1], quoted[1:-1])
        before = self._rest
        written = self.take("[^\\s\"'<>=\u2018-\u201e]+") or self.fail("a value")
        for parse in (int, parse_number, parse_duration, parse_size, _percentage):
            with contextlib.suppress(ValueError):
                return FieldTest(field, sign, parse(written), written)
        if sign[0] in "<>":
            self._rest = before
            self.fail("a number such as 2.5, 250ms, 8MiB or 5%")
        return FieldTest(field, sign, _CONSTANTS.get(written.lower(), written), written)

    def end(self) -> None:
        """Refuse any text that is left."""
        if self._rest:
            self.fail("the end")


def _percentage(text: str) -> float:
    return parse_number(text.removesuffix("%")) / 100
