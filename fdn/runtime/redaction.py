"""Removes credentials from log lines, error messages and source lines before they leave the node. Pure."""

import re
from typing import Final

__all__ = ("REDACTED", "redacted", "redacted_source")

REDACTED: Final = "[redacted]"
_NAME: Final = (
    r"(?:passw(?:or)?d|passphrase|pwd|secret|token|credentials?|(?:api|access|private|secret)[_-]?key"
    r"|authorization|cookie)\\?[\"']? ?[=:] ?"
)
# The last group that matches is the secret. A text that was shortened may end inside the secret.
_LITERALS: Final = (
    rf"{_NAME}b?\\?(?:\"((?:[^\"\\\n]|\\.)+)|'((?:[^'\\\n]|\\.)+))"
    r"|://[^/\s:@]*:([^/\s]+(?=@)|[^/\s]+\.\.\.$)"
    r"|\bbearer ([\w.~+/=-]{12,})"
    r"|(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----[^-]*)"
    r"|\b(?-i:((?:eyJ|sk-|sk_live_|ghp_|xox.-|AKIA)[\w.-]{16,}))"
)
_IN_SOURCE: Final = re.compile(_LITERALS, re.IGNORECASE)
_IN_TEXT: Final = re.compile(
    rf"{_LITERALS}|(?:authorization|cookie) ?[=:] ?(.+)"
    rf"|(?!token ?[=:] ?\d{{1,12}}\b(?!-)){_NAME}([^\s&\"']+)",  # a fencing token is a number, and no secret
    re.IGNORECASE,
)


def redacted(text: str) -> str:
    """Replace each credential in a message, and keep the text around it."""
    return _IN_TEXT.sub(_without_secret, text)


def redacted_source(line: str) -> str:
    """Replace each credential that a line of Python holds as a literal."""
    return _IN_SOURCE.sub(_without_secret, line)


def _without_secret(found: re.Match[str]) -> str:
    return found.string[found.start() : found.start(found.lastindex or 0)] + REDACTED
