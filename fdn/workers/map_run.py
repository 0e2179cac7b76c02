"""`node.map`: it reads items as workers need them, groups them into chunks, and yields the results.

A *slot* is one worker of the function in the cluster. The running and the buffered chunks are limited per slot, so a
slow consumer also slows the reading of the input. `fdn.workers.chunk_scheduler` runs each chunk on a node.

The input is read in one of two ways:

- The consumer reads a synchronous input itself, so in `blocking_results` a slow iterator never blocks the node's loop.
  Each `_step` returns finished outcomes, and the number of items to read. The consumer passes those items to the next
  `_step`.
- The task `_pump` reads an asynchronous input, and starts the chunks itself. `_step` then only returns outcomes.
"""

import asyncio
import collections
import contextlib
import itertools
import sys
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Sized,
)
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest
from fdn.scopes.background import start_task
from fdn.values.monotonic_clock import monotonic
from fdn.values.units import format_duration
from fdn.workers.chunk_scheduler import ChunkScheduler, ItemFailure, registered
from fdn.workers.snapshots import snapshot

if TYPE_CHECKING:
    from fdn.workers.map_node import MapNode

__all__ = ("MapRun",)

_RUNNING_PER_SLOT: Final = 2  # chunks in flight
_HELD_PER_SLOT: Final = 8  # chunks in flight, plus finished chunks whose results are not yielded yet
_READ_S: Final = 0.005  # the longest wait for the input to fill a chunk
_BAR_CELLS: Final = 24


class MapRun:
    """One call of `node.map`, which describes the arguments. Iterate once over `results` or `blocking_results`.

    Raises:
        BadRequest: `function` is not registered, or `items` is not iterable.
    """

    def __init__(
        self,
        node: "MapNode",
        function: Callable[..., Any] | str,
        items: Iterable[Any] | AsyncIterable[Any],
        *,
        ordered: bool,
        return_exceptions: bool,
        progress: bool | Callable[[int, int | None], object],
    ) -> None:
        self._node, self._function = node, registered(function)
        try:
            self._items = aiter(items) if isinstance(items, AsyncIterable) else iter(items)
        except TypeError:
            raise BadRequest(f"items={items!r:.80} is not iterable", hint="write node.map(function, items)") from None
        self._is_ordered, self._returns_exceptions = ordered, return_exceptions
        self._total = len(items) if isinstance(items, Sized) else None
        self._bar = _ProgressBar(self._function.name) if progress and not callable(progress) else None
        self._report = progress if callable(progress) else self._bar
        # the number of finished items that the progress has counted
        self._done = 0
        self._scheduler: ChunkScheduler | None = None
        # the running chunks and the finished ones that are not yielded yet, in input order
        self._chunks: collections.deque[asyncio.Future[list[Any]]] = collections.deque()
        self._running = 0
        # for an asynchronous input: `_pump` reads it, and `_gathered` holds the items of its next chunk
        self._gathered: list[Any] = []
        self._pump: asyncio.Task[None] | None = None
        self._is_input_exhausted = False
        # raised only after the results of all earlier items
        self._input_error: Exception | None = None
        # `_changed` wakes `_step`, and `_has_capacity` wakes `_pump`
        self._changed, self._has_capacity = asyncio.Event(), asyncio.Event()

    async def results(self) -> AsyncGenerator[Any]:
        """Yield the results on the node's loop."""
        try:
            items: list[Any] = []
            while (step := await self._step(items)) is not None:
                for result in self._delivered(step[0]):
                    yield result
                items = self._read(step[1])
        finally:
            await self._close()

    def blocking_results(self, run: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]) -> Generator[Any]:
        """Yield the results on the caller's thread, which also reads the items.

        Args:
            run: Runs a coroutine function on the node's loop, and returns its result.
        """
        try:
            items: list[Any] = []
            while (step := run(lambda: self._step(items))) is not None:  # noqa: B023  (it runs at once)
                yield from self._delivered(step[0])
                items = self._read(step[1])
        finally:
            with contextlib.suppress(Exception):  # a stopped node has cancelled everything
                run(self._close)

    # -- on the consumer's thread

    def _read(self, count: int) -> list[Any]:
        """Read up to `count` items from a synchronous input, for about `_READ_S` at most."""
        items: list[Any] = []
        if count and isinstance(self._items, Iterator):
            ends_at = monotonic() + _READ_S
            try:
                for item in self._items:
                    items.append(snapshot(item))
                    if len(items) == count or monotonic() > ends_at:
                        return items
            except Exception as error:
                self._input_error = error
            self._is_input_exhausted = True
        return items

    def _delivered(self, outcomes: list[Any]) -> Iterator[Any]:
        """Report the progress, and yield a chunk's results. Raise a failure, unless exceptions are returned."""
        if outcomes and self._report is not None:
            self._done += len(outcomes)
            self._report(self._done, self._total)
        for outcome in outcomes:
            if type(outcome) is not ItemFailure:
                yield outcome
            elif self._returns_exceptions:
                yield outcome.error
            else:
                raise outcome.error

    # -- on the node's loop

    async def _step(self, items: list[Any]) -> tuple[list[Any], int] | None:
        """Start a chunk. Return the next outcomes and the number of items to read, or None at the end."""
        if self._scheduler is None:
            self._scheduler = ChunkScheduler(self._node, self._function)
            self._scheduler.on_slots = self._wake
            if isinstance(self._items, AsyncIterator):
                self._pump = start_task(self._read_async(self._items))
        self._start(items)
        while True:
            # in order, only the oldest chunk may be yielded
            candidates = itertools.islice(self._chunks, 1 if self._is_ordered else None)
            if (ended := next((chunk for chunk in candidates if chunk.done()), None)) is not None:
                self._chunks.remove(ended)
                self._has_capacity.set()
            chunk_size = self._next_chunk_size() if self._pump is None and not self._is_input_exhausted else 0
            if ended is not None or chunk_size:
                return [] if ended is None else ended.result(), chunk_size
            if self._is_input_exhausted and not self._chunks:
                if self._input_error is not None:
                    raise self._input_error
                return None
            self._changed.clear()
            await self._changed.wait()

    def _next_chunk_size(self) -> int:
        """Return the size of the next chunk, or 0 while too many chunks are running or buffered."""
        assert self._scheduler is not None
        slots = self._scheduler.slots
        is_full = self._running >= _RUNNING_PER_SLOT * slots or len(self._chunks) >= _HELD_PER_SLOT * slots
        return 0 if is_full else self._scheduler.chunk_items

    def _start(self, items: list[Any]) -> None:
        assert self._scheduler is not None
        if items:
            calls = [self._function.call((item,), {}) for item in items]
            self._chunks.append(chunk := start_task(self._scheduler.run(calls)))
            self._running += 1
            chunk.add_done_callback(self._on_chunk_done)
            # `_read_async` and its timers share this list, so it is emptied in place
            items.clear()

    def _on_chunk_done(self, chunk: "asyncio.Future[list[Any]]") -> None:
        self._running -= 1
        if not chunk.cancelled():
            chunk.exception()  # mark it as retrieved: the consumer may stop before this chunk
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._has_capacity.set()

    async def _read_async(self, items: AsyncIterator[Any]) -> None:
        """Read an asynchronous input, and start each chunk when it is full or `_READ_S` has passed."""
        try:
            async for item in items:
                taken = snapshot(item)
                while not (chunk_size := self._next_chunk_size()):
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
                self._gathered.append(taken)
                if len(self._gathered) >= chunk_size:
                    self._start(self._gathered)
                elif len(self._gathered) == 1:
                    asyncio.get_running_loop().call_later(_READ_S, self._start, self._gathered)
        except Exception as error:
            self._input_error = error
        self._start(self._gathered)
        self._is_input_exhausted = True
        self._wake()

    async def _close(self) -> None:
        self._gathered.clear()
        if self._bar is not None:
            self._bar.end()
        if self._scheduler is not None:
            self._scheduler.close()
        # cancel all tasks, and wait for those that were still running
        if tasks := [task for task in (self._pump, *self._chunks) if task is not None and task.cancel()]:
            await asyncio.wait(tasks)


class _ProgressBar:
    """Draws progress on stderr: in place on a terminal or in a notebook, and otherwise as a line every 10 s."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._began = self._drawn_at = monotonic()
        self._is_live = sys.stderr.isatty() or "ipykernel" in sys.modules
        self._state: tuple[int, int | None] | None = None

    def __call__(self, done: int, total: int | None) -> None:
        self._state = done, total
        if monotonic() - self._drawn_at >= (0.1 if self._is_live else 10.0):
            self._draw(is_last=False)

    def end(self) -> None:
        self._draw(is_last=True)

    def _draw(self, *, is_last: bool) -> None:
        if self._state is None:
            return
        (done, total), self._drawn_at = self._state, monotonic()
        elapsed_s = max(self._drawn_at - self._began, 1e-6)
        amount, times = str(done), f"in {format_duration(elapsed_s)}"
        if total:
            amount = f"[{'#' * (_BAR_CELLS * done // total):<{_BAR_CELLS}}] {done}/{total} {100 * done // total}%"
            times = times if is_last else f"{format_duration(max(0, round(elapsed_s * (total - done) / done)))} left"
        line = f"{self._name} {amount} {done / elapsed_s:.1f}/s {times}"
        # the padding erases the rest of a longer previous line
        sys.stderr.write((f"\r{line:<79}" if self._is_live else line) + ("\n" if is_last or not self._is_live else ""))
        sys.stderr.flush()
