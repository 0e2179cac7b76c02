"""The event loop of a plane: on its own thread, or shared with the caller.

The two planes communicate only by calls that are posted to the other loop, in order, and through immutable snapshots.
They share nothing else, so that the control plane could move into its own process behind the same interface.
"""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from fdn.metrics.interpreter_pauses import WatchingSelector
from fdn.scopes.background import cancel_all, done_within
from fdn.values.monotonic_clock import monotonic

__all__ = ("InlinePlane", "PlaneHost", "PlaneLoop", "PlaneThread", "RealTimeLoop")

_EMPTY = contextvars.Context()


class PlaneHost(Protocol):
    """The event loop that runs a plane, with the methods that reach it from another loop."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    def post(self, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call on the plane's loop, in order, from any thread. It is dropped if the loop has ended."""

    async def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the plane's loop, and await its result."""

    async def call[T](self, function: Callable[[], T]) -> T:
        """Call a plain function on the plane's loop, and await its result."""

    async def close(self, timeout_s: float) -> bool:
        """Stop the loop. Return False after the timeout; its thread is then left running as a daemon."""


class InlinePlane:
    """A `PlaneHost` that shares the caller's loop, for tests and virtual time."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop

    def post(self, function: Callable[..., None], *arguments: Any) -> None:
        if not self.loop.is_closed():
            self.loop.call_soon_threadsafe(function, *arguments)

    async def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await coroutine

    async def call[T](self, function: Callable[[], T]) -> T:
        return function()

    async def close(self, timeout_s: float) -> bool:
        return True


class RealTimeLoop(asyncio.SelectorEventLoop):
    """A loop whose timers also fire while a test has frozen `time.monotonic`."""

    time = staticmethod(monotonic)


class PlaneLoop(RealTimeLoop):
    """The loop of a `PlaneThread`. It runs no user code."""


class PlaneThread:
    """A plane on a thread of its own, with a name that shows in a debugger.

    The thread is a daemon, so that a program that forgets to stop its node can still exit; `Node` stops it at exit.
    """

    def __init__(self, name: str) -> None:
        self._ready = threading.Event()
        self._on_end: Callable[[], object] = lambda: None
        self._loop: asyncio.AbstractEventLoop | None = None
        # An empty context: the plane must not inherit a trace or a deadline from the code that started the node.
        self._thread = threading.Thread(target=_EMPTY.copy().run, args=(self._run,), name=name, daemon=True)
        self._thread.start()
        self._ready.wait()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        assert self._loop is not None
        return self._loop

    def post(self, function: Callable[..., None], *arguments: Any) -> None:
        try:
            self.loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            pass  # the loop is closed, so there is no receiver

    async def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self.loop))

    async def call[T](self, function: Callable[[], T]) -> T:
        async def there() -> T:
            return function()

        return await self.run(there())

    async def close(self, timeout_s: float) -> bool:
        here = asyncio.get_running_loop()
        ended = asyncio.Event()
        self._on_end = lambda: here.call_soon_threadsafe(ended.set)
        self.post(self.loop.stop)
        if self._thread.is_alive():
            if not await done_within(timeout_s, ended.wait()):
                return False
            self._thread.join()  # the thread is about to exit, so this does not block
        return True

    def _run(self) -> None:
        loop = PlaneLoop(WatchingSelector())
        self._loop = loop
        loop.call_soon(self._ready.set)
        try:
            loop.run_forever()
        finally:
            loop.run_until_complete(_cancel_all())
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.close()
            with contextlib.suppress(RuntimeError):  # the caller's loop has closed without waiting
                self._on_end()


async def _cancel_all() -> None:
    await cancel_all(*asyncio.all_tasks() - {asyncio.current_task()})
