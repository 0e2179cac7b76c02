"""Detection of the ids in subjects, which limits the cardinality of metrics. Pure.

`user.4711.seen` and `user.4712.seen` *fold* into one *shape*, `user.*.seen`, and count together. A token that looks
like an id folds at once. Any other token folds when many subjects, a *family*, differ only there. A token with a digit
needs a few dozen such subjects. A word folds only once the table of meters is full.
"""

import collections
import functools
import re
from collections.abc import Collection, Mapping
from typing import Final

__all__ = ("SubjectShapes", "has_digit", "without_ids")

_SIBLINGS_MAX: Final = 24
_SHAPES_MAX: Final = 256
_BUSY_FACTOR: Final = 20  # a subject with this many times the median's messages is a name among ids
# A token with four digits in a row, an e-mail address, a hexadecimal id or UUID, or a long alphanumeric id like a ULID.
_ID: Final = (
    r"(?s:.*?)(?:\d{4}|@)|(?i:(?=[^0-9]*+[0-9])(?=[^a-f]*+[a-f])[0-9a-f-]{12,}+|(?=(?:\D*+\d){3})[0-9a-z]{20,}+)\Z"
)
_DIGIT: Final = re.compile(r"\d")


def has_digit(text: str) -> bool:
    """Whether a subject or token holds a digit."""
    return _DIGIT.search(text) is not None


def without_ids(name: str, separators: str = ".") -> str:
    """Replace by `*` each token with four digits in a row, and each UUID, hash, ULID or e-mail address."""
    if separators != ".":
        return re.sub(f"[^{separators}]+", lambda token: without_ids(token[0]), name)
    return ".".join([it if it.isalpha() or not _id_pattern().match(it) else "*" for it in name.split(".")])


@functools.cache
def _id_pattern() -> re.Pattern[str]:
    return re.compile(_ID)


class SubjectShapes:
    """The shapes that one table of subjects has learned."""

    def __init__(self) -> None:
        self._expressions: dict[str, str] = {}  # by shape, the newest first
        self._matcher = re.compile("(?!)"), list[str]()  # replaced whole, for readers on other threads

    def fold(self, subject: str) -> str:
        """Return the name under which a subject counts."""
        matcher, shapes = self._matcher
        if found := matcher.fullmatch(subject):
            # The matcher has one group for each shape, in the order of `shapes`.
            return shapes[(found.lastindex or 1) - 1]
        return without_ids(subject)

    def learn_numbers(self, subject: str, names: Collection[str]) -> list[str]:
        """Learn a shape if `names` show that the tokens of `subject` with digits are ids.

        Return the candidates to merge.

        Either of two findings is enough:

        - `_SIBLINGS_MAX` names differ from `subject` only in tokens with digits, such as `room.1.open` and
          `room.2.open`.
        - One name already has `*` wherever it differs. `user.4711.seen` has folded to `user.*.seen`, so `user.7.seen`
          joins it.

        The `*` of such a shape matches only a token with a digit, `*` or `@`. So `room.lobby.open` keeps its name.
        """
        tokens = subject.split(".")
        digits = re.compile(_expression(["*" if it == "*" or has_digit(it) else it for it in tokens], numbers=True))
        family = [name for name in names if digits.fullmatch(name)] if has_digit(subject) else []
        if len(family) < _SIBLINGS_MAX:  # few subjects vary, so only a known id in the same place counts
            family = [name for name in family if "*" in name and _differs_in_ids(name, tokens)][:1]
        if not family:
            return []
        columns = list(zip(tokens, *(name.split(".") for name in family), strict=True))
        shape = [column[0] if len(set(column)) == 1 else "*" for column in columns]
        is_learned = self._learn(shape, numbers=True)
        return [name for name in names if digits.fullmatch(name)] if is_learned else []

    def learn_words(self, counts: Mapping[str, int]) -> list[str]:
        """Learn the shape of the largest family in a full table of messages by subject. Return the names to merge.

        A token stays in the shape if `_SIBLINGS_MAX` subjects of the same length have it at that position. Any other
        token becomes `*`, so many subjects such as `user.ann.seen` give `user.*.seen`. A much busier member of the
        family is not returned, and so keeps its own meter.
        """
        split = {name: name.split(".") for name in counts}
        uses = collections.Counter((len(tokens), *each) for tokens in split.values() for each in enumerate(tokens))
        families = collections.defaultdict(list)
        for name, tokens in split.items():
            shape = tuple(it if uses[len(tokens), at, it] >= _SIBLINGS_MAX else "*" for at, it in enumerate(tokens))
            if set(shape) != {"*"}:
                families[shape].append(name)
        shape, family = max(families.items(), key=lambda it: len(it[1]), default=((), []))
        if len(family) < _SIBLINGS_MAX or not self._learn(list(shape), numbers=False):
            return []
        median = sorted(counts[name] for name in family)[len(family) // 2]
        return [name for name in family if counts[name] <= _BUSY_FACTOR * max(1, median)]

    def _learn(self, shape: list[str], *, numbers: bool) -> bool:
        if len(self._expressions) >= _SHAPES_MAX:
            return False
        expression = _expression(shape, numbers=numbers)
        older = {name: it for name, it in self._expressions.items() if not re.fullmatch(expression, name)}
        self._expressions = {".".join(shape): expression} | older
        self._matcher = re.compile("|".join(f"({it})" for it in self._expressions.values())), list(self._expressions)
        return True


def _differs_in_ids(shape: str, tokens: list[str]) -> bool:
    return all(it in ("*", token) for it, token in zip(shape.split("."), tokens, strict=True))


def _expression(shape: list[str], *, numbers: bool) -> str:
    wildcard = r"[^.\d*@]*+[\d*@][^.]*+" if numbers else r"[^.]++"
    return r"\.".join(wildcard if token == "*" else re.escape(token) for token in shape)
