"""`fdn.Pattern`: an event pattern in a small text language, matched against live or recorded events."""

import math
import os
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator
from typing import Any, Final, overload

from fdn.errors import BadRequest, ConfigError
from fdn.events.patterns.grammar import parse_pattern
from fdn.events.patterns.matcher import PatternMatch, PatternMatcher
from fdn.events.patterns.pattern_file import read_sentences
from fdn.events.patterns.watch import PatternWatch, report_losses

__all__ = ("STATE_MAX", "Pattern")

STATE_MAX: Final = 100_000


class Pattern:
    """A pattern over events, in one of four forms.

    ```python
    fdn.Pattern("sensor.read holds celsius > 80 for 5m by sensor")
    fdn.Pattern("login.failed 5 times within 1m by user")
    fdn.Pattern("password.reset then payout.sent where amount > 100 within 1h by user")
    fdn.Pattern("orders.created without orders.paid within 10m by order_id")
    ```

    Args:
        text: The sentence.
        name: The name in matches and log lines. The default is the sentence.
        state_max: The number of events that open windows may remember. Beyond it, the oldest window is dropped and
            a warning is logged.

    Attributes:
        text: The sentence.
        name: The name in matches and log lines.
        subjects: The one or two subjects that the pattern reads.

    Raises:
        ConfigError: The sentence has none of the four forms, or `state_max` is too low for it.
    """

    def __init__(self, text: str, *, name: str = "", state_max: int = STATE_MAX) -> None:
        self._form = parse_pattern(text)
        least = max(1, self._form.times)
        if type(state_max) is not int or state_max < least:
            raise ConfigError(f"state_max={state_max!r}", hint=f"this pattern needs at least {least}")
        self._state_max = state_max
        self.text = text
        self.name = name or text
        self.subjects = tuple(dict.fromkeys(step.subject for step in self._form.steps))

    def __repr__(self) -> str:
        return f"Pattern({self.text!r})"

    @classmethod
    def load(cls, path: str | os.PathLike[str], *, state_max: int = STATE_MAX) -> list["Pattern"]:
        """Return the patterns in the `[patterns]` table of a TOML file.

        Raises:
            ConfigError: The file or a pattern is invalid.
        """
        return read_sentences(path, "patterns", lambda entry: cls(entry.when, name=entry.name, state_max=state_max))

    def watch(self, node: Any) -> PatternWatch:
        """Match the live events of an `fdn.Node`, in order of arrival. Use the result with `async with`.

        Raises:
            BadRequest: `node` is a client or a blocking node.
        """
        # Only an asynchronous `fdn.Node` has `_wall`, its wall clock.
        if not hasattr(node, "_wall"):
            raise BadRequest("watch needs an fdn.Node", hint="use pattern.scan(client.replay(SUBJECT, follow=True))")
        return PatternWatch(node, self.name, self._form, self._state_max)

    @overload
    def scan(self, events: AsyncIterable[Any], *, until: float | None = None) -> AsyncIterator[PatternMatch]: ...

    @overload
    def scan(self, events: Iterable[Any], *, until: float | None = None) -> Iterator[PatternMatch]: ...

    def scan(self, events: Any, *, until: float | None = None) -> Any:
        """Match recorded events by their own times. The result is asynchronous if `events` is.

        Args:
            events: Objects with `subject`, `payload` and `at`, oldest first, such as those of `node.replay`.
            until: The time up to which the record is complete, in seconds since 1970. The default is the time of the
                last event. A window that ends later does not match.
        """
        matcher, now = PatternMatcher(self.name, self._form, self._state_max), -math.inf

        def take(event: Any) -> list[PatternMatch]:
            nonlocal now
            if not hasattr(event, "at"):
                raise BadRequest("scan needs events that have a time in `at`", hint="for live events, use watch")
            now = max(now, event.at)
            found = matcher.advance(now) + matcher.feed(event, now)
            if matcher.lost and matcher.lost.total() >= STATE_MAX:  # the events may never end
                report_losses(self.name, matcher)
            return found

        def finish() -> list[PatternMatch]:
            report_losses(self.name, matcher)
            # Step just past the end, so that a window that ends exactly there closes too.
            return matcher.advance(math.nextafter(now if until is None else until, math.inf))

        def blocking() -> Iterator[PatternMatch]:
            for event in events:
                yield from take(event)
            yield from finish()

        async def waiting() -> AsyncIterator[PatternMatch]:
            async for event in events:
                for match in take(event):
                    yield match
            for match in finish():
                yield match

        return waiting() if isinstance(events, AsyncIterable) else blocking()
