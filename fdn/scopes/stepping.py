"""Runs a coroutine in a context of its own, inside the current task.

A task for each message would cost more than a short handler. The module imports nothing heavy, so clients use it too.
"""

from collections.abc import Callable, Coroutine, Generator
from typing import Any

__all__ = ("SteppedCoroutine",)


class SteppedCoroutine:
    """The rest of a coroutine that has begun to wait. Awaiting it runs each further step through `run`.

    Args:
        run: The method `run` of the coroutine's context.
        waits_for: What the coroutine's first step has yielded.

    Attributes:
        closed: Whether the awaiting coroutine is being closed, which is no failure of this coroutine.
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
