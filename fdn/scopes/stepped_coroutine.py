"""Runs a coroutine in its own `contextvars` context, inside the current task.

The alternative, a task for each message, would cost more than a short handler. The module imports nothing heavy, so
clients use it too.
"""

from collections.abc import Callable, Coroutine, Generator
from typing import Any

__all__ = ("SteppedCoroutine",)


class SteppedCoroutine:
    """An awaitable that continues a coroutine which has suspended once, and runs each further step in its context.

    Args:
        waits_for: The value that the first step has yielded, usually a future.

    Attributes:
        closed: Whether the awaiting coroutine is being closed. That does not count as a failure of this coroutine.
    """

    __slots__ = ("_run", "_waits_for", "closed", "coroutine")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], run: Callable[..., Any], waits_for: Any) -> None:
        self.coroutine = coroutine
        self._run = run
        self._waits_for = waits_for
        self.closed = False

    def __await__(self) -> Generator[Any, Any, Any]:
        coroutine, run, waits_for = self.coroutine, self._run, self._waits_for
        while True:
            thrown: BaseException | None = None
            sent: Any = None
            try:
                sent = yield waits_for
            except BaseException as error:  # thrown in by the task: cancellation, or the future's exception
                thrown = error
                self.closed = isinstance(error, GeneratorExit)
            try:
                waits_for = run(coroutine.send, sent) if thrown is None else run(coroutine.throw, thrown)
            except StopIteration as stop:
                return stop.value
