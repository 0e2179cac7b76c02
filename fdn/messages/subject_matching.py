"""Subjects and patterns: the names of events, and the wildcards that select them.

A subject is tokens joined by dots: `orders.eu.created`. In a pattern, `*` stands for exactly one token, and `>` at the
end for the rest, at least one. Subjects that begin with `fdn.` are the system's: a leading wildcard does not match
them, so a subscriber to everything gets only users' events.
"""

import re
from collections.abc import Iterable
from typing import Final, Generic, TypeVar

from fdn.errors import BadRequest, ConfigError
from fdn.values.wildcards import has_mqtt_wildcard

__all__ = (
    "PatternTrie",
    "is_pattern",
    "valid_event_id",
    "valid_pattern",
    "valid_queue",
    "valid_subject",
    "valid_subscription",
)

T = TypeVar("T")

_CHARACTERS_MAX: Final = 256
_TOKEN: Final = r"[^\s.*>\x00-\x1f\x7f-\x9f]++"
_ASCII_TOKEN: Final = r"[!-)+,\-/-=?-~]++"  # `_TOKEN` within ASCII, which matches much faster
_USUAL_SUBJECT: Final = re.compile(rf"(?!fdn\b){_ASCII_TOKEN}(?:\.{_ASCII_TOKEN})*+")
# Few programs need these three, so `re` compiles them at their first use.
_SUBJECT: Final = rf"{_TOKEN}(\.{_TOKEN})*"
_PATTERN: Final = rf"((\*|{_TOKEN})\.)*(\*|>|{_TOKEN})"
_QUEUE: Final = r"[A-Za-z0-9._-]{1,100}"
_SYSTEM: Final = "fdn"


def valid_subject(subject: str) -> str:
    """Return `subject` if users may publish to it.

    Raises:
        BadRequest: It is not a subject, or it is reserved for the system.
    """
    if len(subject) <= _CHARACTERS_MAX and _USUAL_SUBJECT.fullmatch(subject):
        return subject
    if len(subject) > _CHARACTERS_MAX or not re.fullmatch(_SUBJECT, subject) or not _has_utf8(subject):
        raise BadRequest(
            f"{subject[: 2 * _CHARACTERS_MAX]!r} is not a subject",
            hint=f"use tokens joined by dots, without spaces, * and >, at most {_CHARACTERS_MAX} characters",
        )
    if _is_system(subject):
        raise BadRequest(f"subject {subject!r} is the system's: it begins with fdn", hint="choose another first token")
    return subject


def valid_pattern(pattern: str) -> str:
    """Return `pattern` if users may subscribe to it.

    Raises:
        ConfigError: It is not a pattern, or it is reserved for the system.
    """
    if not is_pattern(pattern):
        raise ConfigError(
            f"{pattern[: 2 * _CHARACTERS_MAX]!r} is not a subject or pattern",
            hint="use tokens joined by dots; * is one token, > at the end is the rest; "
            f"at most {_CHARACTERS_MAX} characters",
        )
    if _is_system(pattern):
        raise ConfigError(f"pattern {pattern!r} is the system's: it begins with fdn", hint="choose another first token")
    return pattern


def valid_subscription(pattern: str) -> str:
    """Return `pattern` if a new subscription may have it. A stored pattern needs only `valid_pattern`.

    Raises:
        ConfigError: `valid_pattern` refuses it, or it has a wildcard of MQTT.
    """
    if has_mqtt_wildcard(valid_pattern(pattern)):
        raise ConfigError(
            f"pattern {pattern!r} has a wildcard of MQTT",
            hint="join the tokens by dots, and write * for one token, or > for the rest",
        )
    return pattern


def valid_event_id(id: object) -> str:
    """Return `id`, if a stream can deduplicate events by it.

    Raises:
        BadRequest: It is not printable text of a valid length.
    """
    if not isinstance(id, str) or not 0 < len(id) <= _CHARACTERS_MAX or not id.isprintable():
        raise BadRequest(
            f"id={id!r:.300}", hint=f"expected 1 to {_CHARACTERS_MAX} printable characters: write id=str(value)"
        )
    # This turns a subclass of `str`, such as an enum member, into its plain text.
    return str.__str__(id)


def valid_queue(queue: object) -> str:
    """Return `queue` if it is a valid name of a queue group. For an empty name or None, return "": no group.

    Raises:
        ConfigError: The name is invalid.
    """
    if not queue:
        return ""
    if not isinstance(queue, str) or not re.fullmatch(_QUEUE, queue):
        raise ConfigError(f"queue={queue!r}", hint="use 1 to 100 of A-Z a-z 0-9 . _ -")
    return queue


def is_pattern(pattern: str) -> bool:
    """Return whether a text is a valid subject or pattern, including the system's."""
    return len(pattern) <= _CHARACTERS_MAX and re.fullmatch(_PATTERN, pattern) is not None and _has_utf8(pattern)


def _has_utf8(text: str) -> bool:
    """Return whether a text has no lone surrogate. Compiling their range would add 2 ms to each import."""
    return text.isascii() or re.search(r"[\ud800-\udfff]", text) is None


def _is_system(name: str) -> bool:
    return name.partition(".")[0] == _SYSTEM


class _Branch(Generic[T]):
    """A node of the trie: the patterns that share the tokens up to here."""

    __slots__ = ("any", "ends", "named", "rest")

    def __init__(self) -> None:
        self.named: dict[str, _Branch[T]] = {}  # by the next token
        self.any: _Branch[T] | None = None  # `*` follows
        self.ends: list[T] = []  # values of patterns that end here
        self.rest: list[T] = []  # values of patterns that end with `>` here

    @property
    def empty(self) -> bool:
        return not (self.named or self.any or self.ends or self.rest)

    def under(self, token: str) -> "list[_Branch[T]]":
        """Return the child branches that overlap with a token or a wildcard."""
        named = self.named.values() if token in ("*", ">") else (self.named.get(token),)
        return [it for it in (*named, self.any) if it is not None]


class PatternTrie(Generic[T]):
    """A multimap from patterns to values, which is searched by subject.

    It is a trie of tokens, so a look-up visits only the patterns that share tokens with the subject.
    """

    def __init__(self) -> None:
        self._root: _Branch[T] = _Branch()

    def add(self, pattern: str, value: T) -> None:
        """Add a value under a pattern, which must satisfy `is_pattern`."""
        branch = self._root
        *tokens, last = pattern.split(".")
        for token in tokens if last == ">" else [*tokens, last]:
            if token == "*":
                branch.any = branch.any or _Branch()
                branch = branch.any
            else:
                branch = branch.named.setdefault(token, _Branch())
        (branch.rest if last == ">" else branch.ends).append(value)

    def discard(self, pattern: str, value: T) -> None:
        """Remove a value that was added under this pattern, if it is present."""
        path: list[tuple[_Branch[T], str]] = []
        branch = self._root
        *tokens, last = pattern.split(".")
        for token in tokens if last == ">" else [*tokens, last]:
            below = branch.any if token == "*" else branch.named.get(token)
            if below is None:
                return
            path.append((branch, token))
            branch = below
        values = branch.rest if last == ">" else branch.ends
        if value not in values:
            return
        values.remove(value)
        for above, token in reversed(path):  # prune empty branches, or short-lived patterns would fill the memory
            below = above.any if token == "*" else above.named[token]
            if below is None or not below.empty:
                return
            if token == "*":
                above.any = None
            else:
                del above.named[token]

    def matching(self, subject: str) -> list[T]:
        """Return the values of all patterns that match a subject, once for each time that they were added."""
        found: list[T] = []
        tokens = iter(subject.split("."))
        branch = self._root
        if subject.startswith(_SYSTEM) and _is_system(subject):  # no wildcard matches its first token
            branch = branch.named.get(next(tokens)) or _Branch()
        for token in tokens:
            if branch.rest:
                found += branch.rest
            below = branch.named.get(token, branch.any)
            if below is None:
                return found
            if branch.any is not None and below is not branch.any:
                return found + _matching_below([below, branch.any], tokens)
            branch = below
        return found + branch.ends

    def overlapping(self, pattern: str) -> list[T]:
        """The values of all patterns that share a subject with `pattern`. Wildcards cover system subjects here."""
        found: list[T] = []
        reached = [self._root]
        for token in pattern.split("."):
            found += [value for branch in reached for value in branch.rest]
            reached = [below for branch in reached for below in branch.under(token)]
            if token == ">":
                while reached:
                    found += [value for branch in reached for value in (*branch.ends, *branch.rest)]
                    reached = [below for branch in reached for below in branch.under(token)]
        return found + [value for branch in reached for value in branch.ends]


def _matching_below(reached: list[_Branch[T]], tokens: Iterable[str]) -> list[T]:
    """Finish `PatternTrie.matching` for a subject that has reached several branches, and has `tokens` left."""
    found: list[T] = []
    for token in tokens:
        above, reached = reached, []
        for branch in above:
            found += branch.rest
            if token in branch.named:
                reached.append(branch.named[token])
            if branch.any is not None:
                reached.append(branch.any)
    for branch in reached:
        found += branch.ends
    return found
