"""The base classes of the reply streams and subscriptions of `fdn.sync.Client` and `fdn.sync.Node`."""

import functools
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from fdn.client.event_reader import EventReader
from fdn.runner.thread_pool import WorkerThreads
from fdn.sync.blocking import Run, run_at_once

__all__ = ("BlockingReader", "BlockingStream")

T = TypeVar("T")


class BlockingStream(Generic[T]):
    """The blocking form of a streamed reply. `run` runs its coroutines, and `run_close` runs its `aclose`."""

    def __init__(self, stream: Any, run: Run, run_close: Run) -> None:
        self._stream = stream
        self._run = run
        self._run_close = run_close

    def __enter__(self) -> Self:
        self._run(self._stream.__aenter__)
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            item: T = self._run(self._stream.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
        return item

    def close(self) -> None:
        """Close the stream, and stop its handler. Repeated calls are harmless."""
        self._run_close(self._stream.aclose)


class BlockingReader(EventReader[T]):
    """A subscription that a thread reads. Only that thread's `close` reports its last event as handled."""

    _BLOCKS = True
    _reader = 0  # the id of the thread that has read last

    if TYPE_CHECKING:

        def _next(self, timeout: float | None = None) -> T | None: ...
        async def _drain(self) -> None: ...
        def _unsubscribe(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None and self._reader == threading.get_ident():
            self._mark_handled_at_close()
        self.close()

    def __iter__(self) -> Self:
        self._begin_loop()
        return self

    def __next__(self) -> T:
        if (event := self._next()) is None:
            raise StopIteration
        return event

    def close(self) -> None:
        """End the subscription. This thread's last event counts as handled, unless an exception is being handled."""
        if sys.exception() is None and self._reader == threading.get_ident():
            self._mark_handled_at_close()
        self._unsubscribe()

    def drain(self) -> None:
        """End the subscription without losing events. Return when the members have stopped sending.

        An iterator can still read the queued events. A handler has finished them when this call returns, unless the
        handler itself is the caller.
        """
        run_at_once(self._drain)

    async def _read(self) -> T | None:
        return self._next()

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._threads.submit(functools.partial(run_at_once, work))

    @functools.cached_property
    def _threads(self) -> WorkerThreads:
        return WorkerThreads(f"fdn-sync-{self.pattern}")

    def _on_loop_ended(self) -> None:
        self._threads.end()
        super()._on_loop_ended()

    def _current_runner(self) -> int:
        return threading.get_ident()

    def _new_flag(self) -> threading.Event:
        return threading.Event()

    def _ends_task(self, error: BaseException) -> bool:
        return False  # no signal and no cancellation reaches a handler's thread
