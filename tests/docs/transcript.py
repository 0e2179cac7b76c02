"""The output of a running program, for a test that waits for its lines."""

import re
import threading
from typing import IO

__all__ = ("Transcript",)

_WAIT_S = 120  # it ends a hang, far beyond what a busy machine needs


class Transcript:
    """Reads a stream to its end on a thread, so that a full pipe never stops the program."""

    def __init__(self, stream: IO[str] | None) -> None:
        assert stream is not None
        self._lines: list[str] = []
        self._position = 0
        self._has_ended = False
        self._changed = threading.Condition()
        threading.Thread(target=self._read, args=(stream,), daemon=True).start()

    def expect(self, pattern: str) -> re.Match[str]:
        """Wait for the next line that contains `pattern`. The following call searches after that line."""
        with self._changed:
            self._changed.wait_for(lambda: self._search(pattern) or self._has_ended, _WAIT_S)
            found = self._search(pattern)
            assert found, f"no further line matches {pattern!r}:\n{''.join(self._lines[-200:])}"
            self._position += 1
            return found

    def skip(self) -> None:
        """Let `expect` ignore the lines so far."""
        with self._changed:
            self._position = len(self._lines)

    def so_far(self) -> str:
        with self._changed:
            return "".join(self._lines)

    def whole(self) -> str:
        """Wait until every writer has closed the stream, and return all of its text."""
        with self._changed:
            has_ended = self._changed.wait_for(lambda: self._has_ended, _WAIT_S)
            assert has_ended, f"a process still runs:\n{''.join(self._lines[-200:])}"
            return "".join(self._lines)

    def _search(self, pattern: str) -> re.Match[str] | None:
        while self._position < len(self._lines):
            if found := re.search(pattern, self._lines[self._position]):
                return found
            self._position += 1
        return None

    def _read(self, stream: IO[str]) -> None:
        try:
            for line in stream:
                with self._changed:
                    self._lines.append(line)
                    self._changed.notify_all()
        except ValueError:
            pass  # the test has ended, and has closed the stream
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()
