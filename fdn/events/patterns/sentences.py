"""The scanner for *sentences*, the text form of patterns and alert rules. Pure; a sentence is never executed."""

import contextlib
import datetime
import decimal
import operator
import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from fdn.errors import ConfigError
from fdn.values.durations import NO_LIMIT_S
from fdn.values.text import trim
from fdn.values.units import AmbiguousValue, parse_duration, parse_long_duration, parse_number, parse_size
from fdn.values.wire_forms import wire_form

__all__ = ("AmbiguousSentence", "FieldTest", "SentenceReader")

# The order matters: `test` tries the signs in this order, so ">=" must precede ">".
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
# These two patterns match the field names that imply a unit. A name that ends in `per_s` is a rate.
_IN_SECONDS: Final = re.compile(r"(?<!per)_s\b|(\b|_)(seconds|secs|age|duration|elapsed|latency|uptime)(\b|_)")
_IN_BYTES: Final = re.compile(r"(\b|_)bytes(\b|_)")
_NUMBER: Final = re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]{1,6})?")
# A `Decimal` with a point or an exponent, as a message carries it. Other digits may be an id, such as 007.
_DECIMAL: Final = re.compile(r"-?[0-9]+(\.[0-9]+|(\.[0-9]+)?E[-+][0-9]{1,6})")


class AmbiguousSentence(ConfigError):
    """A sentence has two readings.

    Attributes:
        fallback: The sentence in the reading that a running node keeps for a stored rule; empty if none is safe.
    """

    _stored_name = "fdn.events.patterns.sentences:AmbiguousSentence"
    fallback = ""


class FieldTest(NamedTuple):
    """A comparison such as `amount > 100`.

    Attributes:
        field: The dotted path on the left side.
        sign: The comparison operator.
        value: The parsed right side.
        written: The right side as it was written.
    """

    field: str
    sign: str
    value: Any
    written: str

    def passes(self, found: object) -> bool:
        """Whether `found` satisfies the comparison. A `Decimal` or a `timedelta` may have come as text."""
        compare = _OPERATORS[self.sign]
        try:
            if type(self.value) in (int, float) and (number := self._number_of(found)) is not None:
                return bool(compare(number, self.value))
            found = wire_form(found)
            is_text = isinstance(found, str) and compare in (operator.eq, operator.ne)
            return bool(compare(found, self.written if is_text else self.value))
        except TypeError, ValueError, ArithmeticError:
            return False

    def _number_of(self, found: object) -> float | decimal.Decimal | None:
        """Return the number in a text, a `Decimal` or a `timedelta`, or None to compare `found` as it is."""
        if isinstance(found, str):
            if found.startswith(("P", "-P")):
                with contextlib.suppress(msgspec.ValidationError):
                    found = msgspec.convert(found, datetime.timedelta)
            elif self.sign[0] in "<>":
                found = decimal.Decimal(found) if _NUMBER.fullmatch(found) else found
            # Two fractions are equal only as text, because the versions 1.1 and 1.10 differ.
            elif "." not in self.written and _DECIMAL.fullmatch(found):
                found = decimal.Decimal(found)
        if isinstance(found, decimal.Decimal):
            return float(found) if isinstance(self.value, float) else found
        return found.total_seconds() if isinstance(found, datetime.timedelta) else None


class SentenceReader:
    """Consumes a sentence from the left. A method that finds something else raises `ConfigError` with `hint`."""

    def __init__(self, text: object, hint: str) -> None:
        if not isinstance(text, str):
            raise ConfigError(f"{text!r} is not a sentence", hint=hint)
        self._text = self._rest = trim(text)
        self._hint = hint
        # by field: its first `==` test in the current event, and that test's span in the text
        self._equalities: dict[str, tuple[FieldTest, tuple[int, int]]] = {}

    def fail(self, expected: str) -> NoReturn:
        """Refuse the sentence at the current position."""
        place = f'at "{self._rest[:30]}"' if self._rest else "at the end"
        raise ConfigError(f'"{self._text[:200]}": expected {expected} {place}', hint=self._hint)

    @property
    def position(self) -> int:
        """The number of characters that are consumed."""
        return len(self._text) - len(self._rest)

    def refuse_ambiguous(self, why: str, span: tuple[int, int] | None = None, instead: str = "") -> NoReturn:
        """Refuse a sentence with two readings. Its fallback has `instead` in place of `span`."""
        error = AmbiguousSentence(f'"{self._text[:200]}": {why}')
        if span is not None:
            error.fallback = f"{self._text[: span[0]]}{instead} {self._text[span[1] :]}"
        raise error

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

    def duration(self, *, may_be_months: bool = False) -> float:
        """Consume a duration above 0."""
        before, start = self._rest, self.position
        # One or more numbers, each with an optional unit. A keyword that follows a number is not its unit.
        written = self.take(r"(?:(?:[.,_]?\d)+\s*(?!(?:by|for|over|where)\b)[^\W\d]*\s*)+")
        with contextlib.suppress(ValueError):
            try:
                seconds = (parse_long_duration if may_be_months else parse_duration)(written)
            except AmbiguousValue as error:
                # The fallback reads "M" as "m", minutes. Other ambiguous durations have no fallback.
                self.refuse_ambiguous(str(error), (start, self.position) if "M" in written else None, written.lower())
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
            start = self.position
            tests.append(test := self.test(self.take(_FIELD) or self.fail("a name")))
            if test.sign[0] == "=":
                first, span = self._equalities.setdefault(test.field, (test, (start, self.position)))
                if first.value != test.value:
                    why = f"{test.field} stands twice, and cannot equal both {first.written} and {test.written}"
                    self.refuse_ambiguous(why, span, self._text[start : self.position])
        return tuple(tests)

    def next_event(self) -> None:
        """Begin the comparisons of another event, which may give each field another value."""
        self._equalities.clear()

    def test(self, field: str, *, is_number: bool = False) -> FieldTest:
        """Consume a comparison operator and a value: a number, duration, size, percentage, constant or text.

        Args:
            field: The left side. Its name may show that it holds seconds or bytes.
            is_number: Whether the left side is never text.
        """
        sign = self.take("|".join(_OPERATORS)) or self.fail("one of == != < <= > >=")
        if quoted := self.take("\"[^\"]*\"|'[^']*'"):
            return FieldTest(field, sign, quoted[1:-1], quoted[1:-1])
        before = self._rest
        # A bare value ends at a blank, a comparison sign or a quote, typographic quotes included.
        written = self.take("[^\\s\"'<>=\u2018-\u201e]+").removesuffix(",") or self.fail("a value")
        # "5M" or "5m" may mean millions, megabytes or minutes; the field's name may settle it.
        found = re.fullmatch(r"([0-9][0-9_]*(?:\.[0-9]+)?)([Mm])", written)
        if found and (_IN_BYTES.search(field) or (found[2] == "M" and not _IN_SECONDS.search(field))):
            if sign[0] not in "<>" and not is_number:
                return FieldTest(field, sign, written, written)  # a name, as in `vendor == 3M`
            millions = f"{parse_number(found[1]) * 1e6:.0f} for millions, {found[1]}MiB for bytes"
            self.refuse_ambiguous(f"{written} is ambiguous; write {millions}, or {found[1]}min for minutes")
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
