"""The last log lines of this process, for `fdn logs`.

A handler on the root logger would disable `logging.basicConfig` and the last-resort handler, and `dictConfig` would
remove it. The ring therefore wraps `Logger.callHandlers`. It reads a record after the program's filters have edited it.
"""

import collections
import contextlib
import itertools
import logging
import os
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.scopes.context import callees_var, scope_var
from fdn.values.process_hooks import ProcessHooks

__all__ = ("LOG_RING", "LogLine", "LogRing", "clipped")

_CHARACTERS_MAX: Final = 2000  # of a message, and of a traceback


def clipped(text: str, characters_max: int) -> str:
    """Shorten `text`, and replace the lone surrogates that MessagePack cannot hold."""
    if len(text) > characters_max:
        text = text[: characters_max - 3] + "..."
    return text if text.isascii() else text.encode(errors="replace").decode()


class LogLine(msgspec.Struct, frozen=True, gc=False):
    """One formatted log record.

    Attributes:
        callees: The value of `callees_var` at the logging call. The set's identity tells which service has logged the
            line.
        template: The message without its arguments; empty if it has no arguments.
    """

    number: int
    at: float
    level: int
    logger: str
    message: str
    trace_id: bytes
    callees: set[str] | None
    template: str = ""


class LogRing:
    """A bounded ring that any thread writes to."""

    def __init__(self) -> None:
        self.lines: collections.deque[LogLine] = collections.deque(maxlen=0)
        self._numbers = itertools.count(1)

    def start(self, lines_max: int, hooks: ProcessHooks | None = None) -> None:
        """Record the last `lines_max` lines until `hooks` is released, or for good. The largest value applies."""
        if lines_max > (self.lines.maxlen or 0):
            self.lines = collections.deque(self.lines, lines_max)
        if lines_max:
            (hooks or ProcessHooks()).wrap_method(logging.Logger, "callHandlers", self._call_and_record)

    def _call_and_record(
        self, call_handlers: Callable[..., None], logger: logging.Logger, record: logging.LogRecord
    ) -> None:
        call_handlers(logger, record)
        with contextlib.suppress(Exception):  # the handlers report a record that cannot be formatted
            self._record(record)

    def _forget(self) -> None:
        """Drop the parent's lines, which a forked child would report as its own."""
        self.lines.clear()

    def _record(self, record: logging.LogRecord) -> None:
        message, scope = clipped(record.getMessage(), _CHARACTERS_MAX), scope_var.get()
        if record.exc_info:
            text = record.exc_text or logging.Formatter().formatException(record.exc_info)
            message += "\n" + clipped(text[-_CHARACTERS_MAX:], _CHARACTERS_MAX)
        rest = clipped(record.name, 200), message, b"" if scope is None else scope.trace_id, callees_var.get()
        template = record.msg[:_CHARACTERS_MAX] if record.args and isinstance(record.msg, str) else ""
        self.lines.append(LogLine(next(self._numbers), record.created, record.levelno, *rest, template))


LOG_RING: Final = LogRing()
os.register_at_fork(after_in_child=LOG_RING._forget)
