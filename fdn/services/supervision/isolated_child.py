"""The code around a child's function in its worker process: it reports the start, and turns SIGINT into a stop."""

import asyncio
import contextlib
import inspect
import signal
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from fdn.workers.child import interrupt_call

__all__ = ("ChildInterruptedError", "IsolatedChild")


class ChildInterruptedError(RuntimeError):
    """An interrupt has ended the function. That is a failure unless the node has stopped the child."""


class IsolatedChild:
    """A picklable wrapper. SIGINT raises `KeyboardInterrupt` in a plain function, and cancels a coroutine.

    Args:
        on_start: Called right before the function's first line.
    """

    def __init__(self, function: Callable[..., Any], on_start: Callable[[], None], *, is_async: bool) -> None:
        self._function = function
        self._on_start = on_start
        self._is_async = is_async

    def __call__(self, /, **arguments: Any) -> Any:
        with contextlib.nullcontext() if self._is_async else self._running(interrupt_call):
            result = self._function(**arguments)
            return self._await(result) if inspect.iscoroutine(result) else result

    async def _await(self, work: Coroutine[Any, Any, Any]) -> Any:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        with self._running(lambda: loop.call_soon_threadsafe(task.cancel)):
            return await work

    @contextlib.contextmanager
    def _running(self, stop: Callable[[], object]) -> Iterator[None]:
        """Let SIGINT call `stop` inside the block. `sys.exit(0)` ends the block as a return does."""
        former = signal.signal(signal.SIGINT, lambda *_: stop())
        self._on_start()
        try:
            yield
        except SystemExit as ending:
            if ending.code not in (None, 0):
                raise
        except (KeyboardInterrupt, asyncio.CancelledError) as interrupt:
            raise ChildInterruptedError(f"the function raised {interrupt!r}") from interrupt
        finally:
            signal.signal(signal.SIGINT, former)
