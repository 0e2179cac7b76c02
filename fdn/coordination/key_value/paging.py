"""Paging through a key range, for members, clients and commands alike."""

from collections.abc import Sequence
from typing import Any, Final

from fdn.coordination.key_value.rows import is_shown
from fdn.errors import BadRequest, Error
from fdn.values.raw_values import valid_text

__all__ = ("Pager", "is_oversized")

_ROWS_MAX: Final = 1000  # `MachineLimits.rows_max`: a shorter page is the last one


class Pager:
    """Decides which page to read next. Pages shrink while they exceed one message.

    Args:
        start: The first key of interest.
        limit: Number of rows wanted; 0 for all.

    Attributes:
        start: The first key of the next page.
        size: Rows to ask for in the next page; 0 when the listing is complete.
    """

    def __init__(self, start: str = "", limit: int = 0) -> None:
        if type(limit) is not int or limit < 0:
            raise BadRequest(f"limit={limit!r}", hint="expected a number of rows, or 0 for all")
        self._left = limit or 2**63
        self.start = valid_text("start", start)
        self.size = min(self._left, _ROWS_MAX)

    def on_page(self, rows: int, last_key: str) -> None:
        """Advance past a page of `rows` rows."""
        self._left -= rows
        self.start = f"{last_key}\0"
        self.size = 0 if rows < self.size else min(self._left, self.size + self.size // 4 + 1, _ROWS_MAX)

    def on_rows(self, page: Sequence[Any], prefix: str) -> list[Any]:
        """Advance past a page of a listing of `prefix`, and return the rows that the listing shows."""
        shown = [row for row in page if is_shown(row["key"], prefix)]
        self._left += len(page) - len(shown)
        self.on_page(len(page), page[-1]["key"] if page else "")
        return shown

    def on_error(self, error: Error) -> None:
        """Shrink the page if it was too large, and else raise `error`."""
        if self.size == 1 or not is_oversized(error):
            raise error
        self.size = max(1, self.size // 8)


def is_oversized(error: Error) -> bool:
    """Whether a request was carried out, but its answer exceeded one message. Older nodes say so only in text."""
    return error.message.startswith("too much for one answer") or "frame_bytes_max leaves" in error.message
