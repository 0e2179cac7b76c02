"""Formats a log record as a console line or as JSON."""

import datetime
import json
import logging
from typing import Any, Final

from fdn.values.redaction import redacted
from fdn.values.text import indented

__all__ = ("LineFormatter",)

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
        fields |= {
            key: redacted(value) if isinstance(value, str) else value
            for key, value in vars(record).items()
            if key not in _RECORD_ATTRIBUTES
        }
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
