"""`OnLoop`: the driver of a subscription on an event loop, with the methods that asyncio programs read through."""

import math
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Self, TypeVar

from fdn.receiving.cursor import BatchCursor, Cursor, acquire, mark_last, read_next, return_own
from fdn.receiving.delivery import EventBatch, valid_failure
from fdn.receiving.source import EventSource
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    import asyncio

__all__ = ("Marking", "OnLoop")

E_co = TypeVar("E_co", covariant=True)


class Marking(EventSource[E_co]):
    """The marks of a subscription, which both drivers have."""

    def mark_handled(self) -> None:
        """Acknowledge the last event of this task or thread, or of the task that has started this helper.

        Raises:
            BadRequest: Other readers hold events, and the caller has read none. Use the event's own mark.
        """
        mark_last(self, None)

    def mark_failed(self, error: BaseException) -> None:
        """Fail the event that `mark_handled` would acknowledge, as a handler does by raising `error`."""
        mark_last(self, valid_failure(error))


class OnLoop(Marking[E_co]):
    """A subscription that tasks read."""

    if TYPE_CHECKING:

        async def close(self) -> None: ...

    def __init__(self, loop: "asyncio.AbstractEventLoop") -> None:
        import asyncio  # imported late, because a blocking client loads this module

        from fdn.scopes.posted_calls import PostedCalls

        super().__init__()
        self._loop = loop
        self._posted = PostedCalls(loop)
        self._sleep = asyncio.sleep  # type: ignore[assignment, method-assign]
        self._running_loop = asyncio._get_running_loop
        self._clock = loop.time  # type: ignore[method-assign]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            return_own(self, error)
        await self.close()

    def __aiter__(self) -> AsyncIterator[E_co]:
        return Cursor(self)

    def __anext__(self) -> Coroutine[Any, Any, E_co]:
        return _or_stop(read_next(self, math.inf))

    def next(self, timeout: Duration) -> Coroutine[Any, Any, E_co | None]:
        """Await the next event, or None after `timeout` or at the end. Settle it with `with event:` or a mark.

        Raises:
            BadRequest: This task's previous event is at-least-once, and is neither entered nor marked.
        """
        return read_next(self, to_seconds("timeout", timeout, required=True))

    async def acquire(self, timeout: Duration | None = None) -> E_co | None:
        """Return the next event, or None after `timeout` or at the end. A reader may hold up to 10,000 of them.

        Settle each with `with event:` or its marks, in any task or thread.
        """
        event: E_co | None = await acquire(self, timeout)
        return event

    def batches(self, size: int, *, within: Duration = 0.1) -> AsyncIterator[EventBatch[E_co]]:
        """Iterate over lists of up to `size` events. Settle each list with `with batch:` or a mark.

        Args:
            within: The longest wait for further events, after a list's first event.
        """
        return BatchCursor(self, size, within)

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

    def _call(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function on the loop: at once if the caller runs there."""
        if self._running_loop() is self._loop:
            function(*arguments)
        else:
            self._posted.post(function, *arguments)

    def _later(self, seconds: float, function: Callable[[], object]) -> None:
        self._posted.post(self._loop.call_later, seconds, function)


async def _or_stop(read: Coroutine[Any, Any, Any]) -> Any:
    if (event := await read) is None:
        raise StopAsyncIteration
    return event
