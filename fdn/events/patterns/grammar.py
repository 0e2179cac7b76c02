"""The parser for the four forms of a pattern, and the lookup of the event fields that a pattern names. Pure.

The forms are `A holds FIELD > 80 for 5m`, `A 5 times within 1m`, `A then B within 1m` and `A without B within 1m`,
where A and B are subjects.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from fdn.errors import Error
from fdn.events.patterns.sentences import FieldTest, SentenceReader
from fdn.messages.subject_matching import valid_subscription
from fdn.values.text import unquote

__all__ = ("ABSENT", "PatternForm", "PatternStep", "field_of", "parse_pattern")

ABSENT: Final = object()

_HINT: Final = (
    'write "A holds FIELD > 80 for 5m", "A 5 times within 1m", "A then B within 1m" or "A without B within 1m"; '
    '"where FIELD == VALUE" may follow a subject, and "by FIELD" may end the sentence'
)
_EVENT_ATTRIBUTES: Final = ("payload", "headers", "subject", "origin", "trace_id")


class PatternStep(NamedTuple):
    """The events of a subject that pass all `where` tests."""

    subject: str
    where: tuple[FieldTest, ...]


class PatternForm(NamedTuple):
    """A parsed pattern.

    Attributes:
        verb: The form: `holds`, `times`, `then` or `without`.
        steps: The selected events: two steps for `then` and `without`, and otherwise one.
        holds: The comparisons of a `holds` pattern.
        times: The count of a `times` pattern, or 0.
        seconds: The length of the window.
        by: The fields whose values form the key. Each key has its own window.
    """

    verb: str
    steps: tuple[PatternStep, ...]
    holds: tuple[FieldTest, ...]
    times: int
    seconds: float
    by: tuple[str, ...]

    @property
    def is_lasting(self) -> bool:
        """Whether a match is a state that a later event ends: a condition that holds, or a missing heartbeat."""
        return self.verb == "holds" or (self.verb == "without" and self.steps[0] == self.steps[1])


def parse_pattern(text: str) -> PatternForm:
    """Read a pattern.

    Raises:
        ConfigError: The text has none of the four forms.
    """
    reader = SentenceReader(text, _HINT)
    steps = [_step(reader)]
    times = int(reader.take(r"[1-9][0-9]{0,8}\b") or 0)
    verb = reader.word("times?" if times else "holds|then|without") or reader.fail("holds, N times, then or without")
    holds = reader.tests() if verb == "holds" else ()
    if verb in ("then", "without"):
        steps.append(_step(reader))
    if not reader.word(keyword := "for" if holds else "within"):
        reader.fail(keyword)
    seconds = reader.duration(may_be_months=not holds)
    by = reader.fields() if reader.take(r",?\s*by\b") else ()
    reader.end()
    return PatternForm("times" if times else verb, tuple(steps), holds, times, seconds, by)


def field_of(event: Any, path: str) -> Any:
    """Return the value at a dotted path, or `ABSENT`.

    A path starts in the payload, unless its first name is an attribute of the event itself, such as `headers`.
    """
    names = path.split(".")
    value = getattr(event, names.pop(0), ABSENT) if names[0] in _EVENT_ATTRIBUTES else event.payload
    if path.startswith("subject."):
        value = event.subject.split(".")
    for name in names:
        if isinstance(value, dict | Mapping):
            value = value.get(name, ABSENT)
        elif isinstance(value, list | tuple) and name.isdecimal():
            value = value[int(name)] if int(name) < len(value) else ABSENT
        elif name.startswith("_") or callable(value := getattr(value, name, ABSENT)):
            return ABSENT
    return value


def _step(reader: SentenceReader) -> PatternStep:
    reader.next_event()
    written = reader.take(r"\S+").removesuffix(",")
    subject = unquote(written)
    if subject == written and re.search("[,\"'\u2018-\u201e]", subject):
        why = f"the subject {subject} has a comma or a quote; name one subject, or enclose it in quotes"
        reader.refuse_ambiguous(why)
    try:
        valid_subscription(subject)
    except Error:
        reader.fail(f'a subject such as orders.*.created, not "{subject}",')
    return PatternStep(subject, reader.tests() if reader.word("where") else ())
