"""The iterator of a watch, which survives a cancelled read. A client imports it, so it must not load asyncio."""

from collections.abc import AsyncGenerator, Callable
from typing import Any, TypeVar

__all__ = ("WatchIterator",)

_T = TypeVar("_T")


class WatchIterator(AsyncGenerator[_T]):
    """An async generator that goes on after a timeout of `asyncio.wait_for`, which ends a native generator.

    Args:
        make: Returns a native generator. It keeps its position outside, so that the next generator continues there.
        is_closed: Whether the client is closed. A new generator would reopen it, so the watch ends instead.
    """

    def __init__(self, make: Callable[[], AsyncGenerator[_T]], is_closed: Callable[[], bool] = bool) -> None:
        self._make = make
        self._is_closed = is_closed
        self._items = make()
        self._was_cancelled = False

    async def wait_started(self) -> None:
        """Wait until the watch has fixed its starting point. The blocking forms do so before they return it."""

    def __anext__(self) -> Any:
        return self.asend(None)

    async def asend(self, value: None) -> _T:
        if self._was_cancelled and not self._is_closed():
            self._items = self._make()
        self._was_cancelled = False
        try:
            return await self._items.asend(value)
        except Exception:
            raise
        except BaseException:
            self._was_cancelled = True
            raise

    def athrow(self, *error: Any) -> Any:
        self._was_cancelled = False
        return self._items.athrow(*error)

    async def aclose(self) -> None:
        self._was_cancelled = False
        await self._items.aclose()
