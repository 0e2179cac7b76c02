"""A rate-limited log of handlers' exceptions, and of other failures for which no caller waits.

The first failure of each kind is logged at once with `exc_info`, from which Sentry and JSON formatters take the type
and the frames. Further failures of that kind are counted, and reported once a second and when the node stops.
"""

import asyncio
import contextlib
import logging
import traceback
import weakref
from typing import Final

from fdn.values.exception_reports import exc_info, message_of

__all__ = ("FailureLog", "flush_failure_logs")

_logger = logging.getLogger("fdn.messaging.reporting")
_INTERVAL_S: Final = 1.0
_KINDS_MAX: Final = 32  # in one interval; further kinds are counted together
_FRAMES_MAX: Final = 8  # the innermost frames that distinguish two kinds of failure
_CHARACTERS_MAX: Final = 1000
# the logs that have held failures back, for `flush_failure_logs`
_holding: "weakref.WeakSet[FailureLog]" = weakref.WeakSet()


class _SuppressedFailures:
    """The failures of one kind that are held back. It refers to no exception, and so to no frame or payload."""

    __slots__ = ("about", "count", "kind", "text", "until")

    def __init__(self, until: float) -> None:
        self.until, self.count, self.about, self.text = until, 0, "", ""
        self.kind: type[BaseException] = Exception


class FailureLog:
    """Logs each kind of failure, and a flood of one kind as one line a second. A kind is a type and a line of code.

    Args:
        sentence: A `%` format for the log line. It takes the number of failures, the target of the last one, and its
            error.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, sentence: str) -> None:
        self._loop = loop
        self._sentence = sentence
        self._kinds: dict[object, _SuppressedFailures] = {}
        self._timer: asyncio.TimerHandle | None = None

    def report(self, about: str, error: BaseException) -> None:
        """Log or count one failure.

        - A failure is logged at once if its kind has no held failures, and no line within the last interval.
        - Otherwise it is counted for `flush`, whose line starts the kind's next interval.
        - While `_KINDS_MAX` kinds are active, all further kinds are counted under the key None.
        """
        now, kind = self._loop.time(), _kind_of(error)
        suppressed = self._kinds.get(kind)
        if suppressed is None or (not suppressed.count and suppressed.until <= now):
            self._kinds = {key: it for key, it in self._kinds.items() if it.count or it.until > now}
            if len(self._kinds) < _KINDS_MAX:
                self._kinds[kind] = _SuppressedFailures(now + _INTERVAL_S)
                self._write(1, about, _text_of(error), error)
                return
            suppressed = self._kinds.setdefault(None, _SuppressedFailures(now))
        suppressed.count += 1
        suppressed.about, suppressed.kind, suppressed.text = about, type(error), _text_of(error)
        if self._timer is None:
            self._timer = self._loop.call_later(_INTERVAL_S, self.flush)
            _holding.add(self)

    def flush(self) -> None:
        """Log the failures that were held back."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        for suppressed in [each for each in self._kinds.values() if each.count]:
            count, suppressed.count, suppressed.until = suppressed.count, 0, self._loop.time() + _INTERVAL_S
            self._write(count, suppressed.about, suppressed.text, _without_frames(suppressed.kind, suppressed.text))

    def _write(self, count: int, about: str, text: str, error: BaseException) -> None:
        summary = f"{type(error).__name__}: {text}".removesuffix(": ")
        fields = {"target": about, "failed": count}
        with contextlib.suppress(Exception):  # a log handler that fails prints the exception being handled
            _logger.error(self._sentence, count, about, summary, exc_info=exc_info(error), extra=fields)


def flush_failure_logs(loop: asyncio.AbstractEventLoop) -> None:
    """Flush every `FailureLog` of this loop. Call it on that loop."""
    with contextlib.suppress(RuntimeError):  # a node on another thread has changed the set
        for log in [each for each in _holding if each._loop is loop]:
            log.flush()


def _kind_of(error: BaseException) -> object:
    places = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return type(error), *places[-_FRAMES_MAX:]


def _text_of(error: BaseException) -> str:
    return message_of(error)[:_CHARACTERS_MAX]


def _without_frames(kind: type[BaseException], text: str) -> BaseException:
    """Return a stand-in with the name of `kind`. The class itself may need arguments, or attributes for `str`."""
    stand_in: BaseException = type(kind.__name__, (Exception,), {"__module__": kind.__module__})(text)
    return stand_in
