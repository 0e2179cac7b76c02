"""The interface between the partitions and a tenant: its table, the outbox, and the object that it must provide.

A tenant is a part that stores its rows in the partitions, as tasks and actors do. It has the method
`lead(table) -> Tenant`. The leader of a partition loads that part when needed.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import Final, Protocol

import msgspec

from fdn.errors import Error
from fdn.services.log.reply_cache import LogReplyCache

__all__ = ("PARTITIONS", "REPLY_CACHE_PREFIX", "OutboxEntry", "Table", "Tenant", "partition_of", "scan_in_pages")

PARTITIONS: Final = 8
# the key prefix of a tenant's cached replies
REPLY_CACHE_PREFIX: Final = "order/\x01"
_PAGE_ROWS: Final = 32


def scan_in_pages(
    scan: Callable[[str, str, int], list[tuple[str, bytes]]], start: str, end: str, limit: int
) -> Iterator[tuple[str, bytes]]:
    """Yield the first `limit` rows of a range, and hold only a few at a time: a row may have half a megabyte."""
    while limit > 0 and start < end:
        count = min(limit, _PAGE_ROWS)
        rows = scan(start, end, count)
        yield from rows
        if len(rows) < count:
            return
        limit -= count
        start = rows[-1][0] + "\0"


def partition_of(key: str) -> int:
    """Return the partition of a key. Stored rows depend on the result, so it never changes."""
    mixed = zlib.crc32(key.encode(errors="surrogatepass")) * 0x9E3779B1 & 0xFFFFFFFF  # a CRC alone is linear
    return mixed * PARTITIONS >> 32


class OutboxEntry(msgspec.Struct, frozen=True):
    """A request that commits with a write, and is then delivered at least once.

    The entries of one partition for one target start in order. The target's `BadRequest`, `Conflict` or `NotFound`
    drops an entry with a logged error. After any other error the entry is retried, and later entries may overtake it.
    """

    partition: int
    tenant: str
    request: bytes


class Table(Protocol):
    """One tenant's rows in one partition, for one leadership. Keys are ordered by code point.

    Reads see every earlier write at once, also an uncommitted one. Await `write({})` before you report what you read.

    Attributes:
        number: The partition.
        epoch: Rises with each leadership.
    """

    number: int
    epoch: int

    @property
    def refusal(self) -> Error | None:
        """The error to raise for new work while disks are full or far behind. `write` still works."""

    @property
    def reply_cache(self) -> LogReplyCache:
        """The cached replies to the tenant's latest idempotent requests. The first use loads them."""

    def get(self, key: str) -> bytes | None:
        """Return a row's value."""

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        """Return the first `limit` rows with `start <= key < end`; with `reverse` the last, descending."""

    def write(self, changes: Mapping[str, bytes | None], outbox: Iterable[OutboxEntry] = ()) -> asyncio.Future[None]:
        """Change rows atomically; None deletes a row. The future need not be awaited.

        The future ends when a majority of the replicas has this write and all earlier ones. It raises `Unreachable` if
        the leadership ends first.

        Raises:
            BadRequest: The write exceeds 32 MiB, or a key is not valid Unicode. Nothing has changed.
        """


class Tenant(Protocol):
    """A tenant's logic for one partition, on that partition's leader."""

    def handle_request(self, sender: str, request: bytes) -> Awaitable[bytes]:
        """Handle a request of the node `sender`, which may retry it. The end of the leadership cancels the result."""

    def on_members(self, alive: frozenset[str]) -> None:
        """Handle a change of the members that are not dead. A restarted member is first missing, and then present."""

    def holders(self) -> Collection[str]:
        """Return the ids of the nodes whose work would run twice if they were wrongly taken for dead."""

    def close(self) -> None:
        """Stop all work, because the leadership has ended."""
