"""The state machine that matches one pattern against events in time order. Pure, and bounded by `state_max`.

A pattern's `verb` is its form. Step 0 is A, and step 1 is B. Each key, made of the `by` fields, has at most one open
window:

- `A holds TEST`: a passing event opens the window, and a failing one closes it. The window's end is a match.
- `A N times`: the window slides over the key's latest events. The Nth event in it is a match, and empties it.
- `A then B`: each A starts the window anew. A B inside it is a match.
- `A without B`: the first A opens the window, and a B closes it. The window's end is a match.

A *lasting* pattern matches a state that a later event ends: `holds`, or `A without A` (a missing heartbeat).

All windows of a pattern have the same length. They therefore end in the order of their insertion, and no heap is
needed. A window that is extended must be removed and inserted again.
"""

import collections
import hashlib
import math
from typing import Any, Final

import msgspec

from fdn.events.patterns.grammar import ABSENT, PatternForm, field_of
from fdn.events.patterns.sentences import FieldTest
from fdn.messages.subject_matching import PatternTrie
from fdn.values.wire_forms import wire_form

__all__ = ("PatternMatch", "PatternMatcher")

_KEY_CHARACTERS_MAX: Final = 128
_OVERTAKE_S: Final = 1.0  # how much earlier than the first event the second may arrive, if another node published it


class PatternMatch(msgspec.Struct, frozen=True):
    """One occurrence of a pattern.

    Attributes:
        pattern: The pattern's name.
        key: The values of the `by` fields as text, joined by commas; empty without `by`.
        since: The time of the first event, in seconds since 1970.
        at: The time at which the pattern was complete, in seconds since 1970.
    """

    pattern: str
    key: str
    since: float
    at: float


class PatternMatcher:
    """The open windows of one pattern. It keeps keys and times, and no payloads.

    Attributes:
        lasting: For a lasting pattern, each recent key's current match, or None if its last event ended the match.
        lost: The numbers of events, windows and matches that were discarded, by reason.
        unknown_fields: The fields that the pattern names, and that no event has had so far.
    """

    def __init__(self, name: str, form: PatternForm, state_max: int) -> None:
        self._name = name
        self._form = form
        self._is_lasting = form.is_lasting
        self._state_max = state_max
        self._subjects: PatternTrie[int] = PatternTrie()
        for index, step in enumerate(form.steps):
            self._subjects.add(step.subject, index)
        # by key: the event times in its open window; `_size` counts all these times
        self._open: collections.OrderedDict[str, list[float]] = collections.OrderedDict()
        # by key: the time and origin of a B that arrived without an open window
        self._early: collections.OrderedDict[str, tuple[float, str]] = collections.OrderedDict()
        self._size = 0
        self.lasting: collections.OrderedDict[str, PatternMatch | None] = collections.OrderedDict()
        self.lost: collections.Counter[str] = collections.Counter()
        self.unknown_fields: set[str] = set()
        self._known_fields: set[str] = set()

    @property
    def due_at(self) -> float:
        """The end of the oldest open window; infinity if none is open."""
        # A window ends `seconds` after its last event. Only a `times` window has more than one event.
        return next(iter(self._open.values()))[-1] + self._form.seconds if self._open else math.inf

    def steps_of(self, subject: str) -> list[int]:
        """Return the indexes of the steps whose subject matches."""
        return self._subjects.matching(subject)

    def feed(self, event: Any, now: float) -> list[PatternMatch]:
        """Process an event, and return the matches that it completes. `now` must never decrease.

        Only `advance` finds the matches of `holds` and `without`.
        """
        form = self._form
        steps = [
            index
            for index in self.steps_of(event.subject)
            if all(self._passes(event, test) for test in form.steps[index].where)
        ]
        if not steps:
            return []
        paths = (*form.by, *(test.field for test in form.holds))
        values = {path: self._field(event, path) for path in paths}
        for path in paths:
            if values[path] is ABSENT or values[path] is None:
                self.lost[f"events lacked the field {path}"] += 1
                return []
        key = _key([values[path] for path in form.by])
        if form.verb == "times":
            return self._count(key, now)
        if form.verb == "then":
            # `first` holds the time of the key's last A, or is empty. One event can be both a B and the next A.
            first = self._close(key)
            if 0 in steps:
                self._keep(key, [now])
            is_match = 1 in steps and first and now - first[0] <= form.seconds
            return [PatternMatch(self._name, key, first[0], now)] if is_match else []
        if form.verb == "without":
            self._await_second(key, steps, getattr(event, "origin", ""), now)
        # The remaining verb is `holds`: a failing event closes the window, and a passing one opens it.
        elif not all(test.passes(values[test.field]) for test in form.holds):
            self._close(key)
            self._remember(self.lasting, key, None)
        elif key not in self._open and self.lasting.get(key) is None:
            self._keep(key, [now])
        return []

    def advance(self, now: float) -> list[PatternMatch]:
        """Close the windows that ended before `now`, and return the matches that the passing of time completes."""
        found = []
        while (due_at := self.due_at) < now:
            key = next(iter(self._open))
            since = self._close(key)[0]
            if self._form.verb in ("holds", "without"):
                found.append(PatternMatch(self._name, key, since, due_at))
                if self._is_lasting:
                    self._remember(self.lasting, key, found[-1])
        return found

    def interrupt(self, now: float) -> None:
        """Note that events may have been lost. A lasting pattern starts its windows again; an absence drops them."""
        if self._is_lasting:
            for times in self._open.values():
                times[0] = now
        elif self._form.verb == "without" and self._open:
            self.lost["windows were dropped because this node was cut off"] += self._size
            self._open.clear()
            self._size = 0

    def _field(self, event: Any, path: str) -> Any:
        value = field_of(event, path)
        if path in self._known_fields:
            return value
        if value is ABSENT:
            self.unknown_fields.add(path)
        else:
            self._known_fields.add(path)
            self.unknown_fields.discard(path)
            self.lost.pop(f"events were tested for the field {path}, which no event has", None)
        return value

    def _passes(self, event: Any, test: FieldTest) -> bool:
        value = self._field(event, test.field)
        if test.field in self.unknown_fields:  # a field that some events have is optional, not misspelled
            self.lost[f"events were tested for the field {test.field}, which no event has"] += 1
        return value is not ABSENT and test.passes(value)

    def _count(self, key: str, now: float) -> list[PatternMatch]:
        """Add an event to the sliding window of a `times` pattern, and return a match if the count is reached."""
        times = self._close(key)
        times.append(now)
        while now - times[0] > self._form.seconds:
            del times[0]
        if len(times) >= self._form.times:
            return [PatternMatch(self._name, key, times[0], now)]
        self._keep(key, times)
        return []

    def _await_second(self, key: str, steps: list[int], origin: str, now: float) -> None:
        """Process an event of `A without B`: A opens the key's window, and B closes it.

        A B without a window is remembered, because it may have overtaken its A from another node.
        """
        if 1 in steps and not self._close(key) and 0 not in steps:
            self._remember(self._early, key, (now, origin))
        if 0 in steps and key not in self._open:
            # Without an early B, the default has this event's origin, so the window opens.
            early_at, early_origin = self._early.pop(key, (now, origin))
            if early_origin == origin or now - early_at > _OVERTAKE_S:
                self._keep(key, [now])
        if self._is_lasting:
            self._remember(self.lasting, key, None)

    def _keep(self, key: str, times: list[float]) -> None:
        """Open a key's window with these event times, and drop the oldest windows beyond `state_max`."""
        self._open[key] = times
        self._size += len(times)
        while self._size > self._state_max:
            self._close(next(iter(self._open)))
            self.lost[f"windows were dropped at state_max={self._state_max}"] += 1

    def _close(self, key: str) -> list[float]:
        """Remove a key's window, and return its event times; an empty list if it has none."""
        times = self._open.pop(key, [])
        self._size -= len(times)
        return times

    def _remember(self, table: collections.OrderedDict[str, Any], key: str, value: object) -> None:
        table[key] = value
        table.move_to_end(key)
        if len(table) > self._state_max:
            table.popitem(last=False)


def _key(values: list[Any]) -> str:
    """Return the `by` values as one text. A key that is too long is cut, and ends with a digest."""
    parts = [str(int(it) if isinstance(it, float) and it.is_integer() else wire_form(it)) for it in values]
    key = parts[0] if len(parts) == 1 else ",".join(it.replace("\\", "\\\\").replace(",", "\\,") for it in parts)
    if len(key) <= _KEY_CHARACTERS_MAX:
        return key
    # 17 characters are the "~" and 16 hex digits.
    return f"{key[: _KEY_CHARACTERS_MAX - 17]}~{hashlib.blake2b(ascii(key).encode(), digest_size=8).hexdigest()}"
