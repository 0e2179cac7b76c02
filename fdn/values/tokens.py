"""Finds the texts, bytes and extensions in MessagePack, without decoding it.

MessagePack is a flat sequence of tokens, in which a container is only its header. A pattern skips the short tokens, so
Python takes a step only for a token that states its length.
"""

import functools
import re
from collections.abc import Iterator
from typing import Final

__all__ = ("sized_tokens",)

# The tokens that state their length, by first byte: the size of that length, and of the token's whole head.
_SIZED_TOKENS: Final = {
    0xC4: (1, 2),  # bin
    0xC5: (2, 3),
    0xC6: (4, 5),
    0xC7: (1, 3),  # ext
    0xC8: (2, 4),
    0xC9: (4, 6),
    0xD9: (1, 2),  # str
    0xDA: (2, 3),
    0xDB: (4, 5),
}


def sized_tokens(packed: bytes | memoryview) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each token that states its length.

    Raises:
        ValueError: A token is invalid or incomplete.
    """
    skip, start = _short_tokens().match, 0
    while (run := skip(packed, start)) and (start := run.end()) < len(packed):
        if packed[start] not in _SIZED_TOKENS:
            raise ValueError("an invalid token")
        length_bytes, head_bytes = _SIZED_TOKENS[packed[start]]
        end = start + head_bytes + int.from_bytes(packed[start + 1 : start + 1 + length_bytes])
        if end > len(packed):
            raise ValueError("an incomplete token")
        yield start, end
        start = end


@functools.cache
def _short_tokens() -> re.Pattern[bytes]:
    """Return the pattern of a run of tokens whose first byte implies their size."""
    first_bytes = {  # by the number of bytes that follow: numbers, fixed extensions, and heads of containers
        8: rb"\xcb\xcf\xd3",
        0: rb"\x00-\x9f\xc0\xc2\xc3\xe0-\xff",
        1: rb"\xcc\xd0",
        2: rb"\xcd\xd1\xd4\xdc\xde",
        3: rb"\xd5",
        4: rb"\xca\xce\xd2\xdd\xdf",
        5: rb"\xd6",
        9: rb"\xd7",
        17: rb"\xd8",
    }
    tokens = [b"[%s].{%d}" % (first, size) for size, first in first_bytes.items()]
    tokens += [rb"\x%x.{%d}" % (0xA0 + size, size) for size in range(32)]  # short texts
    return re.compile(b"(?:%s)*+" % b"|".join(tokens), re.DOTALL)
