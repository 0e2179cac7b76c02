"""The end of a workflow's code: its cancellation, its unawaited steps, and the clean-up of its other branches.

A *branch* is an asyncio task of the workflow. When the workflow's function has ended, the remaining branches are
cancelled and awaited, as `asyncio.run` does it. All this is part of the pass, so a replay repeats it.

After a cancellation, only *clean-up* goes on: the calls in `except` and `finally` blocks. Any other call raises
`CancelledError` again, so code that swallows the error has no further effect.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

__all__ = ("Ending",)

_REFUSALS_MAX: Final = 3  # for each cancelled branch; code that swallows more cancellations is left behind


class Ending:
    """The state of one pass's end.

    Attributes:
        open_steps: The keys of the steps that the code has called, and whose outcome it has not received.
        lasting: The keys of the steps that were open when the function ended. A cancellation does not interrupt them.
        is_cancelled: Whether the workflow's cancellation or its timeout has reached the code.
        has_returned: Whether the function has returned or raised.
        error: The error that the function has raised.
        calls_before: The number of the pass's calls when the function ended.
        is_draining: Whether the end waits for the unawaited steps, so that no branch may go on.
        is_stuck: Whether a branch has swallowed too many cancellations.
        awaited: A condition, and the future to resolve once it holds while the code is idle.
    """

    __slots__ = (
        "_refusals_left",
        "_spared",
        "awaited",
        "calls_before",
        "error",
        "has_returned",
        "is_cancelled",
        "is_draining",
        "is_stuck",
        "lasting",
        "open_steps",
    )

    def __init__(self) -> None:
        self.open_steps: set[str] = set()
        self.lasting: frozenset[str] = frozenset()
        self.is_cancelled = False
        self.has_returned = False
        self.error: BaseException | None = None
        self.calls_before = 0
        self.is_draining = False
        self.is_stuck = False
        self.awaited: tuple[Callable[[], bool], asyncio.Future[None]] | None = None
        self._spared: set[asyncio.Task[Any]] | None = None  # the tasks that were alive at the first cancellation
        self._refusals_left = 0

    @property
    def has_begun(self) -> bool:
        """Whether some calls must not go on."""
        return self.is_draining or self._spared is not None

    def cancel(self, tasks: "list[asyncio.Task[Any]]", alive: "Iterable[asyncio.Task[Any]]") -> None:
        """Cancel `tasks`. Each task in `alive` goes on until it is cancelled too."""
        self._spared = {*alive} if self._spared is None else self._spared
        self._refusals_left += _REFUSALS_MAX * (1 + len(self._spared))
        self.is_draining = False
        for task in tasks:
            task.cancel()

    async def hold_back(self) -> None:
        """Return if a call that is no clean-up may go on. Otherwise wait for its cancellation, or raise it again."""
        task = asyncio.current_task()
        assert task is not None
        if self._spared is not None and (task.cancelling() or task not in self._spared):
            if self._refusals_left > 0:
                self._refusals_left -= 1
                raise asyncio.CancelledError
            self.is_stuck = True
        elif not self.is_draining or task.cancelling():
            return
        await task.get_loop().create_future()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the code is idle, and a condition holds."""
        self.awaited = condition, (future := asyncio.get_running_loop().create_future())
        try:
            await future
        finally:
            self.awaited = None

    def on_idle(self) -> bool:
        """End the wait of `until` if its condition holds, and return whether it did."""
        if self.awaited is None or self.awaited[1].done() or not self.awaited[0]():
            return False
        self.awaited[1].set_result(None)
        return True
