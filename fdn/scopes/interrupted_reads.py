"""Generators that raise after an interrupted read. A client imports this module, so it must not load asyncio.

Ctrl-C or a cancellation ends a native generator. A second loop over it would then end at once, as if it were complete.
"""

from collections.abc import AsyncGenerator, Generator
from typing import Any, TypeVar

from fdn.errors import Cancelled

__all__ = ("InterruptibleAsyncGenerator", "InterruptibleGenerator")

_T = TypeVar("_T")


class InterruptibleGenerator(Generator[_T]):
    """Wraps a generator. After an interrupted read, each read raises `Cancelled` until `close`."""

    def __init__(self, items: Generator[_T]) -> None:
        self._items = items
        self._is_interrupted = False

    def send(self, value: None = None) -> _T:
        if self._is_interrupted:
            raise _interrupted()
        try:
            return self._items.send(value)
        except BaseException as error:
            self._is_interrupted = not isinstance(error, Exception)
            raise

    __next__ = send

    def throw(self, *error: Any) -> _T:
        self._is_interrupted = False
        return self._items.throw(*error)


class InterruptibleAsyncGenerator(AsyncGenerator[_T]):
    """Wraps an async generator. After a cancelled read, each read raises `Cancelled` until `aclose`."""

    def __init__(self, items: AsyncGenerator[_T]) -> None:
        self._items = items
        self._is_interrupted = False

    async def asend(self, value: None = None) -> _T:
        if self._is_interrupted:
            raise _interrupted()
        try:
            return await self._items.asend(value)
        except BaseException as error:
            self._is_interrupted = not isinstance(error, Exception)
            raise

    __anext__ = asend

    def athrow(self, *error: Any) -> Any:
        self._is_interrupted = False
        return self._items.athrow(*error)

    async def aclose(self) -> None:
        self._is_interrupted = False
        await self._items.aclose()


def _interrupted() -> Cancelled:
    return Cancelled("an interrupted read has ended this iterator before its last item", hint="begin it again")
