"""Paging through a key range, for members, clients and commands alike."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from fdn.coordination.key_value.kv_validation import is_shown
from fdn.errors import BadRequest, Error
from fdn.system_requests.reason_codes import reason_of
from fdn.values.arrays import plain_integer
from fdn.values.raw_values import valid_text

__all__ = ("PAGE_ENTRIES_MAX", "pages")

PAGE_ENTRIES_MAX: Final = 1000  # `MachineLimits.rows_max`: a shorter page is the last one


async def pages(
    read: Callable[[dict[str, Any]], Awaitable[Any]], prefix: str, start: str = "", limit: int = 0
) -> AsyncIterator[dict[str, Any]]:
    """Yield the pages of a listing, without hidden entries. The page size shrinks while a page exceeds a message.

    Args:
        read: Takes the fields of `fdn.kv.get`, and returns the reply.
        prefix: The key prefix.
        start: The first key.
        limit: The maximum number of entries; 0 means no limit.
    """
    limit = plain_integer(limit)
    if type(limit) is not int or limit < 0:
        raise BadRequest(f"limit={limit!r}", hint="expected a number of rows, or 0 for all")
    fields = {"key": valid_text("the prefix", prefix), "prefix": True, "start": valid_text("start", start)}
    left = limit or 2**63
    size = PAGE_ENTRIES_MAX
    while size := min(size, left, PAGE_ENTRIES_MAX):
        try:
            page = await read(fields | {"limit": size})
        except Error as error:
            if size == 1 or reason_of(error) != "too_large":
                raise
            size = max(1, size // 8)
            continue
        shown = [entry for entry in page["rows"] if is_shown(entry["key"], prefix)]
        yield page | {"rows": shown}
        if len(page["rows"]) < size:
            return
        fields["start"] = page["rows"][-1]["key"] + "\0"
        left -= len(shown)
        size += size // 4 + 1
