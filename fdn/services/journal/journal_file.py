"""The journal on disk, as JSON Lines, so that damage loses only the damaged lines. All methods block."""

import logging
import threading
from pathlib import Path

import msgspec

from fdn.consensus.storage.files import replace_file
from fdn.runtime.diagnostics.journal import Journal, JournalEntry

__all__ = ("JournalFile",)

_log = logging.getLogger(__name__)


class JournalFile:
    """Appends new entries, and compacts the file when it has twice as many lines as the journal has entries."""

    def __init__(self, path: Path, journal: Journal) -> None:
        self._path = path.absolute()
        self._journal = journal
        self._lock = threading.Lock()
        self._lines = self._saved_hlc = 0
        self._is_damaged = self._has_warned = False

    def load(self) -> None:
        """Restore the entries of earlier runs."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return
        except OSError as error:
            _log.warning("the journal of earlier runs cannot be read: %s", error)
            return
        from fdn.migrations.journal import with_event

        lines, stored = content.splitlines(), []
        for line in lines:
            try:
                entry = msgspec.json.decode(line, type=JournalEntry)
            except ValueError, RecursionError:
                continue
            # `hlc` is a hybrid logical clock, which grows with each entry. A value out of order, or huge, is damage.
            if self._saved_hlc < entry.hlc < 1 << 62:
                stored.append(with_event(entry))
                self._saved_hlc = entry.hlc
        if len(stored) < len(lines):
            _log.warning("%s: skipped %d damaged lines", self._path, len(lines) - len(stored))
        self._lines, self._is_damaged = len(lines), len(stored) < len(lines) or not content.endswith(b"\n")
        self._journal.restore(stored)

    def save(self) -> None:
        """Write the entries that the file lacks. After a failure, the next call writes them."""
        with self._lock:
            entries, encode = self._journal.entries(), msgspec.json.Encoder().encode_lines
            new = [entry for entry in entries if entry.hlc > self._saved_hlc]
            if not new:
                return
            try:
                if self._is_damaged or self._lines + len(new) > 2 * len(entries):
                    replace_file(self._path, encode(entries))
                    self._lines = len(entries)
                else:
                    self._path.touch(0o600)
                    with self._path.open("ab") as file:
                        file.write(encode(new))
                    self._lines += len(new)
            except OSError as error:
                if not self._has_warned:
                    _log.warning("the journal stays in memory while it cannot be written: %s", error)
                self._is_damaged = self._has_warned = True
            else:
                self._saved_hlc, self._is_damaged, self._has_warned = new[-1].hlc, False, False
