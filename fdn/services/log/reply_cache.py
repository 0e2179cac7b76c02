"""Deduplication of idempotent requests: the replies to a log's latest requests, stored with their effects. Pure.

A second run of some requests, such as a cancellation, would differ from the first. Their sender gives them a request
id. A leader that finds the id returns the first reply, and changes nothing. The cache is limited only by size, and
never by time.
"""

import collections
import contextlib
import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from fdn.errors import Conflict, NotFound, from_wire, to_wire

__all__ = ("LogReplyCache",)

_DIGEST_BYTES: Final = 16
_KEY_BYTES: Final = 32  # the size that is counted for a key
_REFUSED: Final = "refused/"  # before the id of a refused request


class LogReplyCache:
    """The stored replies of one leader. A key is `prefix` and a number; a value is a request id's digest and a reply.

    Args:
        entries: The stored entries with that prefix.
        bytes_max: The size above which the oldest replies are evicted. The newest reply always stays.
    """

    def __init__(self, prefix: str, entries: Iterable[tuple[str, bytes]], bytes_max: int) -> None:
        self._prefix = prefix
        self._bytes_max = bytes_max
        self._entries = collections.deque(sorted(entries))
        self._replies = {value[:_DIGEST_BYTES]: value for _, value in self._entries}
        self._size = sum(_KEY_BYTES + len(value) for _, value in self._entries)

    def find(self, request_id: str) -> bytes | None:
        """Return the first reply to a request id, or None. It may be uncommitted, like anything that a leader reads."""
        value = self._replies.get(_digest(request_id))
        return None if value is None else value[_DIGEST_BYTES:]

    def store(self, request_id: str, reply: bytes) -> dict[str, bytes | None]:
        """Cache a reply, and return the changes that store it and evict old ones.

        Write the changes in the same turn of the event loop as the request's effect.
        """
        number = int(self._entries[-1][0].removeprefix(self._prefix), 16) + 1 if self._entries else 0
        key = f"{self._prefix}{number:012x}"
        value = _digest(request_id) + reply
        changes: dict[str, bytes | None] = {key: value}
        self._size += _KEY_BYTES + len(value)
        while self._entries and self._size > self._bytes_max:
            old_key, old_value = self._entries.popleft()
            self._replies.pop(old_value[:_DIGEST_BYTES], None)
            self._size -= _KEY_BYTES + len(old_value)
            changes[old_key] = None
        self._entries.append((key, value))
        self._replies[value[:_DIGEST_BYTES]] = value
        return changes

    @contextlib.contextmanager
    def keeping_refusal(self, request_id: str, write: Callable[[dict[str, bytes | None]], object]) -> Iterator[None]:
        """Raise a request's earlier refusal, or store the one that the block raises. An empty id stores nothing.

        Otherwise a late copy of a refused request would act, as soon as the state allows that.
        """
        if request_id and (refusal := self.find(_REFUSED + request_id)) is not None:
            raise from_wire(msgspec.msgpack.decode(refusal))
        try:
            yield
        except (Conflict, NotFound) as error:
            if request_id:
                write(self.store(_REFUSED + request_id, msgspec.msgpack.encode(to_wire(error))))
            raise


def _digest(request_id: str) -> bytes:
    return hashlib.blake2b(request_id.encode(), digest_size=_DIGEST_BYTES).digest()
