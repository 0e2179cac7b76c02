"""`OnThreads`: the driver of a blocking subscription, with the methods that threads read through."""

import contextlib
import functools
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from fdn.receiving.cursor import BatchCursor, Cursor, acquire, finish_readers, read_next, return_own
from fdn.receiving.delivery import EventBatch
from fdn.receiving.on_loop import Marking
from fdn.receiving.source import own_subscription_var
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.interruptions import is_in_signal_handler, start_daemon
from fdn.values.durations import Duration, to_seconds
from fdn.values.monotonic_clock import monotonic

__all__ = ("OnThreads", "run_at_once")

T = TypeVar("T")
E_co = TypeVar("E_co", covariant=True)


class OnThreads(Marking[E_co]):
    """A subscription that threads read. Any thread may close it."""

    _BLOCKS = True
    _clock = staticmethod(monotonic)
    _new_flag = staticmethod(threading.Event)

    if TYPE_CHECKING:
        queue: str

        def _close(self) -> None: ...
        async def _drain(self) -> None: ...

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            return_own(self, error)
        self.close()

    def __iter__(self) -> Iterator[E_co]:
        return _BlockingCursor(Cursor(self))

    def __next__(self) -> E_co:
        if (event := self.next(math.inf)) is None:
            raise StopIteration
        return event

    def next(self, timeout: Duration) -> E_co | None:
        """Return the next event, or None after `timeout` or at the end. Settle it with `with event:` or a mark.

        Raises:
            BadRequest: This thread's previous event is at-least-once, and is neither entered nor marked.
        """
        event: E_co | None = run_at_once(lambda: read_next(self, to_seconds("timeout", timeout, required=True)))
        return event

    def acquire(self, timeout: Duration | None = None) -> E_co | None:
        """Return the next event, or None after `timeout` or at the end. A reader may hold up to 10,000 of them.

        Settle each with `with event:` or its marks, in any thread.
        """
        event: E_co | None = run_at_once(lambda: acquire(self, timeout))
        return event

    def batches(self, size: int, *, within: Duration = 0.1) -> Iterator[EventBatch[E_co]]:
        """Iterate over lists of up to `size` events. Settle each list with `with batch:` or a mark.

        Args:
            within: The longest wait for further events, after a list's first event.
        """
        return _BlockingCursor(BatchCursor(self, size, within))

    def close(self) -> None:
        """End the subscription. Repeated calls are harmless.

        In a consumer group, other threads get 5 s to finish their at-least-once events, and the rest goes to another
        member. So does a thread that a signal handler has interrupted: the signal handler's call only begins the close.
        """
        if self.queue and self._unsettled and self._pid == os.getpid() and own_subscription_var.get() is not self:
            if is_in_signal_handler():
                self._is_stopping = True
                start_daemon("fdn-close", self.close)
                return
            run_at_once(lambda: finish_readers(self))
        self._close()

    def drain(self) -> None:
        """End the subscription without losing events. Return when the members have stopped sending.

        An iterator can still read the queued events. A handler has finished them when this call returns, unless the
        handler itself is the caller.
        """
        run_at_once(self._drain)

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def _later(self, seconds: float, function: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # the interpreter exits
            start_daemon("fdn-left-event", threading.Timer(seconds, function).run)

    def _start_run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._threads.submit(lambda: run_at_once(work))

    @functools.cached_property
    def _threads(self) -> WorkerThreads:
        return WorkerThreads(f"fdn-sync-{self.pattern}")


class _BlockingCursor(Generic[T]):
    def __init__(self, cursor: Cursor[T]) -> None:
        self._cursor = cursor

    def __iter__(self) -> Iterator[T]:
        return self if (cursor := aiter(self._cursor)) is self._cursor else _BlockingCursor(cursor)

    def __next__(self) -> T:
        try:
            return run_at_once(self._cursor.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None


def run_at_once(make: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine on this thread without an event loop, and return its result.

    The coroutine must never suspend: everything that it awaits must block instead.
    """
    coroutine = make()
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError(f"{coroutine!r} waits for an event loop; a handle may await only its port")
