"""Redacts log lines and journal entries for the support bundle, by allowlist. It does no I/O.

No pattern recognises every secret. This module therefore keeps only text that fdn itself has written, instead of
removing text that looks suspicious.
"""

import logging
import re
from collections.abc import Collection
from typing import Any, Final

from fdn.keys.sealed_secrets import MASK
from fdn.runtime.diagnostics.journal import JournalEntry
from fdn.runtime.diagnostics.log_ring import LogLine
from fdn.values.redaction import redacted

__all__ = ("journal_row", "log_row")

_FIELD: Final = re.compile(r"(%[-#0 +.\d]*[a-z])")
_FRAME: Final = re.compile(r'^  File "(?:[^"\n]*/)?([^"/\n]+)", line (\d+), in ([\w<>]+)$', re.MULTILINE)
_STATUSES: Final = ("", "alive", "suspect", "dead", "left")
_SAFE_KINDS: Final = ("member", "leader", "stream", "partition")  # other kinds may quote values


def log_row(line: LogLine, names: Collection[str]) -> dict[str, Any]:
    """Return a record of one of fdn's own loggers, with its arguments masked.

    Numbers, member statuses and `names` stay readable. Of a traceback, only file names, lines and functions remain.
    """
    parts = _FIELD.split(line.template)
    texts, fields = [it.replace("%%", "%") for it in parts[::2]], parts[1::2]
    message, rest = texts[0], line.message.removeprefix(texts[0])
    for field, text in zip(fields, texts[1:], strict=True):
        value, _, rest = rest.partition(text or "\n")
        is_number = field[-1] in "dfg" and value.replace(".", "", 1).lstrip("-").isdecimal()
        message += (value if is_number or value in names or value in _STATUSES else MASK) + text
    return {
        "at": line.at,
        "level": logging.getLevelName(line.level).lower(),
        "logger": line.logger,
        "message": redacted(message),
        "frames": [f"{file}:{number} {function}" for file, number, function in _FRAME.findall(line.message)],
    }


def journal_row(entry: JournalEntry) -> dict[str, Any]:
    """Return a journal entry without its cause and actor. Only the kinds in `_SAFE_KINDS` keep subject and text."""
    row = {"at": entry.at, "kind": entry.kind, "level": entry.level}
    return row | {"subject": entry.subject, "text": redacted(entry.text)} if entry.kind in _SAFE_KINDS else row
