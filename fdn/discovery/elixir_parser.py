"""A parser for the literals in an Elixir file: lists, tuples, maps, atoms, strings and numbers. It runs nothing.

`fdn.discovery.libcluster` reads libcluster's configuration with it. An expression that would have to be evaluated, such
as `System.get_env("HOST")`, is kept as source text, so that the caller can report it.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

__all__ = ("Atom", "ElixirExpression", "ShadowedKey", "keep_repeated", "read_values")

_TOKEN: Final = re.compile(
    r"""
      (?P<blank>   (?: \s | \#[^\n]* )+ )
    | (?P<key>     (?: [a-zA-Z_][\w@]*[?!]? | "(?:\\.|[^"\\])*" ) : (?= \s ) )
    | (?P<string>  "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*' )
    | (?P<atom>    : (?: [a-zA-Z_][\w@]*[?!]? | "(?:\\.|[^"\\])*" ) )
    | (?P<alias>   [A-Z]\w* (?: \.[A-Z]\w* )* )
    | (?P<number>  -?[0-9][0-9_]* (?: \.[0-9]+ )? (?! \w ) )
    | (?P<word>    [a-z_]\w*[?!]? )
    | (?P<open>    %\{ | [\[{(] )
    | (?P<close>   [\]})] )
    | (?P<arrow>   => )
    | (?P<other>   . )
    """,
    re.VERBOSE | re.DOTALL,
)
_WORDS: Final = {"true": True, "false": False, "nil": None}
_DEPTH_MAX: Final = 32


class Atom(str):
    """An atom or the name of a module, without its colon."""

    __slots__ = ()


class ElixirExpression(str):
    """The source text of an expression that would have to be evaluated."""

    __slots__ = ()


class ShadowedKey(str):
    """A key whose value is replaced by a later one of the same name. It equals no other key."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


def keep_repeated(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Build a dict in which the last value of a key wins, and each earlier value stays under a `ShadowedKey` key."""
    kept: dict[Any, Any] = {}
    for written, value in pairs:
        key = written if isinstance(written, str | int) else str(written)
        if key in kept:
            kept[ShadowedKey(key)] = kept.pop(key)
        kept[key] = value
    return kept


def read_values(text: str, name: str) -> Iterator[Any]:
    """Yield the value that follows each `name: `, `name = ` or `:name, ` in a file, in order.

    Keyword lists and maps become dicts. Other lists and tuples keep their type.

    Raises:
        ValueError: A collection is not closed, or is nested too deeply. The message names the line.
    """
    tokens = [match for match in _TOKEN.finditer(text) if match.lastgroup != "blank"]
    for position, token in enumerate(tokens[:-1]):
        after = tokens[position + 1].group()
        if (
            token.group() == f"{name}:"
            or (token.group() == name and after == "=")
            or (token.group() == f":{name}" and after == ",")
        ):
            reader = _Reader(text, tokens, position + (1 if token.lastgroup == "key" else 2))
            yield reader.value(0)


class _Reader:
    """A recursive-descent parser of one value, which starts at a given token."""

    def __init__(self, text: str, tokens: "list[re.Match[str]]", position: int) -> None:
        self._text = text
        self._tokens = tokens
        self._position = position

    def value(self, depth: int) -> Any:
        """Parse the value at the current position, and advance past it."""
        begin = self._token()
        if depth > _DEPTH_MAX:
            raise ValueError(f"line {self._line(begin)}: nested too deeply")
        # `known` is false if the token is no literal, such as a call or a string with interpolation.
        known, value = True, None
        match begin.lastgroup:
            case "open" if begin.group() != "(":
                value = self._collection(begin, depth)
            case "string":
                value = _unquoted(begin.group())
                known = "#{" not in begin.group()
            case "atom":
                value = Atom(_unquoted(begin.group()[1:]))
            case "alias":
                value = Atom(begin.group())
            case "number":
                written = begin.group().replace("_", "")
                value = float(written) if "." in written else int(written)
            case "word" if begin.group() in _WORDS:
                value = _WORDS[begin.group()]
            case _:
                known = False
        # Inside a collection, a literal that more tokens follow, as in `1 + 2`, is the start of an expression.
        if known and (depth == 0 or self._at_end()):
            return value
        return self._code(begin, inside=begin.group() == "(")

    def _collection(self, begin: "re.Match[str]", depth: int) -> Any:
        """Parse the list, tuple or map that `begin` opens."""
        closing = "]" if begin.group() == "[" else "}"
        pairs: list[tuple[Any, Any]] = []
        plain: list[Any] = []
        while True:
            token = self._token(begin)
            if token.group() == closing:
                break
            if token.group() == ",":
                continue
            if token.lastgroup == "close":
                raise ValueError(f"line {self._line(token)}: {token.group()} does not end {begin.group()}")
            if token.lastgroup == "key":
                pairs.append((Atom(_unquoted(token.group()[:-1])), self.value(depth + 1)))
                continue
            # Put the token back, because it begins a value.
            self._position -= 1
            value = self.value(depth + 1)
            if self._position < len(self._tokens) and self._tokens[self._position].lastgroup == "arrow":
                self._position += 1
                pairs.append((value, self.value(depth + 1)))
            else:
                plain.append(value)
        keyed = keep_repeated(pairs)
        if begin.group() == "{":
            # Keyword pairs in a tuple become one dict, its last element.
            return (*plain, *([keyed] if keyed else []))
        if (
            plain
            and not keyed
            and all(isinstance(one, tuple) and len(one) == 2 and type(one[0]) is Atom for one in plain)
        ):
            return keep_repeated(plain)  # [{:key, value}] is the same as [key: value]
        # A list that mixes plain values and pairs keeps only the plain values. An empty map is {}, and an empty list
        # [].
        return plain or (keyed if keyed or begin.group() == "%{" else [])

    def _code(self, begin: "re.Match[str]", *, inside: bool) -> ElixirExpression:
        """Consume an expression up to the next comma or closing bracket of this level, and return its source."""
        # `inside` means that `begin` is an opening parenthesis, which is still to be closed.
        depth, end = int(inside), begin.end()
        while self._position < len(self._tokens):
            token = self._tokens[self._position]
            if depth == 0 and (token.group() == "," or token.lastgroup in ("close", "arrow")):
                break
            # an opening bracket adds 1, and a closing bracket subtracts 1
            depth += (token.lastgroup == "open") - (token.lastgroup == "close")
            end = max(end, token.end())
            self._position += 1
        return ElixirExpression(" ".join(self._text[begin.start() : end].split()))

    def _at_end(self) -> bool:
        if self._position >= len(self._tokens):
            return True
        token = self._tokens[self._position]
        return token.group() == "," or token.lastgroup in ("close", "arrow")

    def _token(self, begin: "re.Match[str] | None" = None) -> "re.Match[str]":
        """Consume the next token. `begin` is the unclosed bracket to name in the error if the file ends."""
        if self._position >= len(self._tokens):
            where = f"line {self._line(begin)}: {begin.group()} has no end" if begin else "the file ends too early"
            raise ValueError(where)
        self._position += 1
        return self._tokens[self._position - 1]

    def _line(self, token: "re.Match[str]") -> int:
        return self._text.count("\n", 0, token.start()) + 1


def _unquoted(written: str) -> str:
    return re.sub(r"\\(.)", r"\1", written[1:-1]) if written[:1] in ("'", '"') else written
