"""The tasks and threads that iterate over a durable subscription, their requests, and their loops."""

import asyncio
import contextvars
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from fdn.services.streams.consumers.event import DurableEvent

__all__ = (
    "AsyncLoopIterator",
    "Closers",
    "ReadRequest",
    "Reader",
    "has_returned",
    "origin_var",
    "requests_var",
    "thread_var",
)

# in a task that acts for a thread: that thread
thread_var: "contextvars.ContextVar[Reader | None]" = contextvars.ContextVar("fdn_thread", default=None)
# in a thread that has read, and in the tasks that it starts, such as a blocking node's stop: that thread
origin_var: "contextvars.ContextVar[Reader | None]" = contextvars.ContextVar("fdn_origin", default=None)


class Reader(Protocol):
    """A task or thread that iterates over a subscription. The methods are those of `asyncio.Task`."""

    def done(self) -> bool: ...
    def cancelled(self) -> bool: ...
    def exception(self) -> BaseException | None: ...
    def add_done_callback(self, callback: Callable[[Any], object], /) -> None: ...
    def remove_done_callback(self, callback: Callable[[Any], object], /) -> object: ...


class ReadRequest:
    """A task's request for an event. Helper tasks and threads inherit it, and so mark that event and no later one.

    Attributes:
        reader: The reading task, while it holds the event.
        is_taken_over: Whether another owner's request has acknowledged the event, as if the owners took turns.
        is_left: Whether the `async for` loop has ended at this event.
        is_cancelled: Whether a cancellation has ended the `async for` loop at this event.
    """

    __slots__ = ("is_cancelled", "is_left", "is_taken_over", "reader", "subscription")

    def __init__(self, subscription: object) -> None:
        self.subscription = weakref.ref(subscription)
        self.reader: Reader | None = None
        self.is_taken_over = self.is_left = self.is_cancelled = False


class AsyncLoopIterator:
    """The iterator of one `async for` loop. Python frees it before `asyncio.timeout` withdraws its cancellation."""

    def __init__(self, events: Any, task: "asyncio.Task[Any]") -> None:
        self._events = events
        self._task = task
        self._cancellations = task.cancelling()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._events, name)  # programs use the result of `aiter` as the subscription

    def __aenter__(self) -> Any:
        return self._events.__aenter__()

    def __aexit__(self, *details: object) -> Any:
        return self._events.__aexit__(*details)

    def __aiter__(self) -> Any:
        return self._events.__aiter__()

    def __anext__(self) -> Coroutine[Any, Any, DurableEvent[Any]]:
        request: Coroutine[Any, Any, DurableEvent[Any]] = self._events.__anext__()
        return request

    def __del__(self) -> None:
        if request := self._events._held.get(self._task):
            request.is_left = True
            request.is_cancelled |= self._task.cancelling() > self._cancellations


# the last request of this context to each subscription
requests_var: contextvars.ContextVar[tuple[ReadRequest, ...]] = contextvars.ContextVar("fdn_requests", default=())


class Closers:
    """The tasks and threads that wait for a subscription's end. The end must not wait for their events."""

    def __init__(self) -> None:
        self._waiting: set[Reader | None] = set()

    def add(self, caller: Reader | None) -> None:
        """Add the caller, and the readers that have started it."""
        self._waiting.update((caller, origin_var.get(), *(it.reader for it in requests_var.get())))

    def awaits(self, reader: Reader | None, owner: Reader | None) -> bool:
        """Return whether the owner of a reading task's event may still finish it."""
        return owner is not None and not owner.done() and self._waiting.isdisjoint((reader, owner))


def has_returned(task: Reader) -> bool:
    """Return whether a task or thread has ended without an exception."""
    return task.done() and not task.cancelled() and task.exception() is None
