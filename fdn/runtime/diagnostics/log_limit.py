"""A rate limit for log lines: each logging call in the library has a quota, so that no peer can fill the disk."""

import atexit
import logging
import threading
import time
from typing import Final

__all__ = ("LINES_MAX", "LogLimit")

LINES_MAX: Final = 2000  # per logging call and minute: a thousand members may join or leave at once
_MINUTE_S: Final = 60.0


class LogLimit(logging.Filter):
    """Limits the library's log lines on a handler that fdn has set up. Lines from user code are not limited."""

    def __init__(self) -> None:
        super().__init__()
        self._ends = 0.0
        self._lines: dict[tuple[str, int], int] = {}  # the lines of this minute, by file and line of the logging call
        self._timer: threading.Timer | None = None
        self._unwritten: dict[tuple[str, int], int] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the record is written. Called with the handler's lock held."""
        if record.name.partition(".")[0] != "fdn":
            return True
        if time.monotonic() >= self._ends:
            self._ends = time.monotonic() + _MINUTE_S
            self._lines.clear()
        call_site = record.pathname, record.lineno
        count = self._lines[call_site] = self._lines.get(call_site, 0) + 1
        if count > LINES_MAX:
            self._unwritten[call_site] = self._unwritten.get(call_site, 0) + 1
            if self._timer is None:
                self._timer = threading.Timer(self._ends - time.monotonic(), self.flush)
                self._timer.daemon = True
                self._timer.start()
                atexit.register(self.flush)
            return False
        if count == LINES_MAX:
            _append_note(record, "no more like this for up to a minute")
        elif call_site in self._unwritten:
            _append_note(record, f"{self._unwritten.pop(call_site)} like this were not written")
        return True

    def flush(self) -> None:
        """Log how many lines were suppressed. Called at the end of the minute, and when the process exits."""
        if self._timer is not None:
            self._timer.cancel()
            atexit.unregister(self.flush)
        self._timer, unwritten, self._unwritten = None, self._unwritten, {}
        for (path, line), count in list(unwritten.items()):
            logging.getLogger(__name__).warning("%d log lines of %s:%d were not written", count, path, line)


def _append_note(record: logging.LogRecord, what: str) -> None:
    record.msg, record.args = f"{record.getMessage()} ({what})", ()
