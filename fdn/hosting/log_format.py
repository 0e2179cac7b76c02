"""Formats a log record as a console line or as JSON, without its secrets."""

import datetime
import json
import logging
import sys
from typing import Any, Final

from fdn.runtime.diagnostics.log_limit import LogLimit
from fdn.settings import LogSettings
from fdn.values.redaction import REDACTED, redacted, redacted_tree
from fdn.values.text import indented

__all__ = ("LineFormatter", "adopt_handler")

_RECORD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}
_LEVEL_STYLES: Final = {"warning": "1;33", "error": "1;31", "critical": "1;31"}
_NEEDS_QUOTES: Final = frozenset(" =\"'")


class LineFormatter(logging.Formatter):
    """Formats a record with the entries of its `extra` as fields."""

    def __init__(self, *, is_json: bool, is_colored: bool) -> None:
        super().__init__()
        self._is_json = is_json
        self._is_colored = is_colored

    def format(self, record: logging.LogRecord) -> str:
        fields = {"event": redacted(record.getMessage()), "level": record.levelname.lower(), "logger": record.name}
        fields |= {key: _field(key, value) for key, value in vars(record).items() if key not in _RECORD_ATTRIBUTES}
        fields["timestamp"] = f"{datetime.datetime.fromtimestamp(record.created, datetime.UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
        if record.stack_info:
            fields["stack_info"] = record.stack_info
        exception = record.exc_text or ""  # a worker's record has only this text
        if record.exc_info:
            exception = self.formatException(record.exc_info) if record.exc_info[0] else ""
        exception = redacted(exception)
        if self._is_json:
            return json.dumps(fields | {"exception": exception} if exception else fields, default=str)
        return self._console_line(fields) + indented(f"\n{exception}") if exception else self._console_line(fields)

    def _console_line(self, fields: dict[str, Any]) -> str:
        at, level, event, logger = (indented(str(fields.pop(key))) for key in ("timestamp", "level", "event", "logger"))
        words = [
            self._styled(at, "2"),
            f"[{self._styled(level.ljust(9), _LEVEL_STYLES.get(level, '1;32'))}]",
            self._styled(event.ljust(30), "1"),
            f"[{self._styled(logger, '1;34')}]",
        ]
        for key, value in sorted(fields.items()):
            text = indented(value if isinstance(value, str) else repr(value))
            if isinstance(value, str) and not _NEEDS_QUOTES.isdisjoint(text):
                text = repr(text)
            words.append(f"{self._styled(key, '36')}={self._styled(text, '35')}")
        return " ".join(words)

    def _styled(self, text: str, style: str) -> str:
        return f"\x1b[{style}m{text}\x1b[0m" if self._is_colored else text


class _RedactingFormatter(logging.Formatter):
    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        return redacted(self._inner.format(record))


def adopt_handler(handler: logging.Handler, settings: LogSettings, *, forces_format: bool) -> None:
    """Give fdn's rate limit and redaction to a handler of `logging.basicConfig`.

    Args:
        forces_format: Whether the format of `settings` also replaces the program's format string on the console.
    """
    formatter = handler.formatter
    if type(formatter) is not logging.Formatter:  # redaction could break another formatter's syntax
        return
    handler.addFilter(LogLimit())
    stream = getattr(handler, "stream", None)
    if stream in (sys.stdout, sys.stderr) and (forces_format or formatter._fmt == logging.BASIC_FORMAT):
        handler.setFormatter(LineFormatter(is_json=settings.format == "json", is_colored=stream.isatty()))
    else:
        handler.setFormatter(_RedactingFormatter(formatter))


def _field(name: str, value: Any) -> Any:
    """Redact a field's value, wholly if it is text under a name that would be redacted in a message."""
    pair = f"{name}=value"
    if isinstance(value, str | bytes) and redacted(pair) != pair:
        return REDACTED
    return tuple(redacted_tree(value)) if type(value) is tuple else redacted_tree(value)
