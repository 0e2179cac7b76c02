"""Pairs the end of a `with` block with its beginning, when many callers share one object.

A block need not end on the task or thread where it began. A web framework resumes a dependency on any thread, and
asyncio closes an abandoned generator in a new task. But a `with` statement enters and exits from one frame, so the
frame identifies the block.

An exit stack enters and exits from different frames. The block is then found by its task or thread. If that fails too,
the oldest block is taken.
"""

import sys
from typing import Generic, TypeAlias, TypeVar

__all__ = ("BlockPlace", "OpenBlocks", "block_place")

_T = TypeVar("_T")
BlockPlace: TypeAlias = tuple[object, object]  # a frame, and its task or thread


def block_place(user: object) -> BlockPlace:
    """Return the frame that called this function's caller, which runs the `with`, and its task or thread."""
    return sys._getframe(1).f_back, user


class OpenBlocks(Generic[_T]):
    """The holds of the open blocks. Any thread may use it, because each change is one operation of a dict."""

    def __init__(self) -> None:
        self._open: dict[object, tuple[object, object, _T]] = {}

    def count(self, user: object) -> int:
        """Return the number of the blocks that a task has begun."""
        return sum(block[1] == user for block in self._open.values())

    def add(self, place: BlockPlace, hold: _T) -> None:
        """Record the beginning of a block."""
        self._open[object()] = (*place, hold)

    def pop(self, place: BlockPlace) -> _T | None:
        """Return the hold of the block that ends, or None if no block is open. An interrupted call removes none."""
        while blocks := self._open.copy():
            keys = [key for key, block in blocks.items() if block[0] is place[0]]
            keys = keys or [key for key, block in blocks.items() if block[1] == place[1]]
            key = keys[-1] if keys else next(iter(blocks))
            try:
                del self._open[key]  # a signal handler can run after a call such as `pop`, but not after `del`
            except KeyError:
                continue
            return blocks[key][2]
        return None
