"""Removes credentials from text that leaves the node: logs, errors, source lines, journal, pages, exports. Pure."""

import functools
import re
from typing import Any, Final

__all__ = ("REDACTED", "SECRET_WORDS", "is_secret_name", "redacted", "redacted_source", "redacted_tree")

REDACTED: Final = "[redacted]"
# The words in the name of a field, a key or a setting that suggest a secret.
SECRET_WORDS: Final = (
    r"passw|passphrase|pwd|secret|token|credential|cookie|session|authoriz|signature|(api|access|private).?key"
    r"|card.?n|credit.?card|(?<![a-z])(pass|auth|key|pin|otp|jwt|card|cvv|cvc|ssn|iban|dsn)(?![a-z])"
)
# Each pattern below contains one of these words. Most text has none of them, and skips the regular expressions.
_CUES: Final = (
    *("pass", "pwd", "secret", "token", "credential", "key", "authorization", "cookie"),
    *("bearer ", "eyj", "sk-", "sk_live_", "ghp_", "xox", "akia", "input_value="),
)
_WORD: Final = r"(?:passw(?:or)?d|passphrase|pwd|secret|token|credentials?|(?:api|access|private|secret)[_-]?key)"
_NAME: Final = rf"(?:{_WORD}|authorization|cookie)\\?[\"']? ?[=:] ?"
_OPTION: Final = rf"--[a-z-]{{0,20}}{_WORD}"  # of a command, such as `--db-password`
# The password of a URL. One with a slash differs from a port and a path by its start, and ends before the next URL.
_URL_PASSWORD: Final = (
    r"[^/\s]+(?=@)|[^/\s]+\.\.\.$|(?!\d{1,5}[/?#,;\"')])(?:(?!://)[^\s@])+(?:(?:@[^/\s]*)?(?=@)|(?<=\.\.\.)$)"
)
# The last group that matches is the secret. A text that was shortened may end inside the secret.
_LITERALS: Final = (
    rf"(?:{_NAME}|{_OPTION}(?:\\?[\"'], ?| ))b?\\?(?:\"((?:[^\"\\\n]|\\.)+)|'((?:[^'\\\n]|\\.)+))"
    rf"|://(?!\[[\da-f:.]{{2,45}}\])[^/\s:]*:({_URL_PASSWORD})"
    r"|\bbearer ([\w.~+/=-]{12,})"
    r"|(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----[^-]*)"
    r"|\b(?-i:((?:eyJ|sk-|sk_live_|ghp_|xox.-|AKIA)[\w.-]{16,}))"
)
_IN_TEXT: Final = (
    rf"{_LITERALS}|(?:authorization|cookie) ?[=:] ?(.+)"
    rf"|(?!token ?[=:] ?\d{{1,12}}\b(?!-)){_NAME}([^\s&\"']+)"  # a fencing token is a number, and no secret
    rf"|{_OPTION} (?!-)([^\s\"'`]+)"
    # pydantic quotes a refused input, and may shorten it so that no name remains.
    r"|\[type=[\w.]{1,64}, input_value=((?:(?!, input_type=).)+)"
)
_NAME_CHARACTERS_MAX: Final = 1024
_PROSE: Final = r"""(["'])((?:\\.|(?!\1).)*)(\1?)|(#)(.*)()"""  # a string literal or a comment


def redacted(text: str, *, is_source: bool = False) -> str:
    """Replace each credential, and keep the text around it.

    Args:
        is_source: Whether the text is Python, where `token=token` names a variable unless a string holds it.
    """
    lowered = text.lower()
    # A plain address, as in a node's first log line, must not cost the compilation of the patterns.
    may_have_login = "://" in text and ("@" in text or "..." in text)
    if not may_have_login and not any(cue in lowered for cue in _CUES):
        return text
    if not is_source:
        return _compiled(_IN_TEXT).sub(_without_secret, text)
    return _compiled(_PROSE).sub(_redacted_prose, _compiled(_LITERALS).sub(_without_secret, text))


def is_secret_name(name: str) -> bool:
    """Return whether the name of a field, a key or a setting suggests that its value is a secret."""
    # split camelCase first, so that a short word such as "key" is found in `userKey`
    return _compiled(SECRET_WORDS).search(re.sub("(?<=[a-z])(?=[A-Z])", "_", name[:_NAME_CHARACTERS_MAX])) is not None


def redacted_source(line: str) -> str:
    """Redact a line of Python."""
    return redacted(line, is_source=True)


def redacted_tree(value: Any) -> Any:
    """Redact every string in nested lists and in the values of nested dictionaries."""
    if isinstance(value, str):
        return redacted(value)
    if isinstance(value, dict):
        return {key: redacted_tree(each) for key, each in value.items()}
    return [redacted_tree(each) for each in value] if isinstance(value, list | tuple) else value


@functools.cache
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern, re.IGNORECASE)


def _redacted_prose(found: re.Match[str]) -> str:
    opening, text, closing = found.group(1, 2, 3) if found[1] else found.group(4, 5, 6)
    return f"{opening}{redacted(text)}{closing}"


def _without_secret(found: re.Match[str]) -> str:
    return found.string[found.start() : found.start(found.lastindex or 0)] + REDACTED
