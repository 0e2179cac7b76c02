"""The end of a workflow's code: its cancellation, its unawaited steps, and the clean-up of its other branches.

A *branch* is an asyncio task of the workflow. When the workflow's function has ended, the remaining branches are
cancelled and awaited, as `asyncio.run` does it. All this is part of the pass, so a replay repeats it.

*Clean-up* is what the code calls in its `except` and `finally` blocks. Code that swallows its cancellation may run
further steps, as in plain asyncio. But each wait outside a clean-up is cancelled again, so that the workflow ends.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from typing import Any, Final

__all__ = ("Ending",)

_REFUSALS_MAX: Final = 3  # for each cancelled branch; code that swallows more cancellations is left behind
_LATE_STEPS_MAX: Final = 20  # of the branches that swallow their cancellation after the function's end


class Ending:
    """The state of one pass's end.

    Attributes:
        open_steps: The keys of the steps that the code has called, and whose outcome it has not received.
        lasting: The keys of the steps that were open when the function ended. A cancellation does not interrupt them.
        limits: The task and the due time of each time limit that was pending then.
        is_cancelled: Whether the workflow's cancellation or its timeout has reached the code.
        children: The keys of the children that the workflow had started by then. Its clean-up waits for their ends.
        has_returned: Whether the function has returned or raised.
        error: The error that the function has raised.
        calls_before: The number of the pass's calls when the function ended.
        is_draining: Whether the end waits for the unawaited steps, so that no branch may go on.
        is_stuck: Whether a branch has swallowed too many cancellations.
        awaited: A condition, and the future to resolve once it holds while the code is idle.
    """

    __slots__ = (
        "_late_steps",
        "_refusals_left",
        "_spared",
        "_victims",
        "awaited",
        "calls_before",
        "children",
        "error",
        "has_returned",
        "is_cancelled",
        "is_draining",
        "is_stuck",
        "lasting",
        "limits",
        "open_steps",
    )

    def __init__(self) -> None:
        self.open_steps: set[str] = set()
        self.lasting: frozenset[str] = frozenset()
        self.limits: list[tuple[object, float]] = []
        self.is_cancelled = False
        self.children: list[str] = []
        self.has_returned = False
        self.error: BaseException | None = None
        self.calls_before = 0
        self.is_draining = False
        self.is_stuck = False
        self.awaited: tuple[Callable[[], bool], asyncio.Future[None]] | None = None
        self._spared: set[asyncio.Task[Any]] | None = None  # the tasks that were alive at the first cancellation
        self._refusals_left = 0
        self._late_steps = 0
        self._victims: list[asyncio.Task[Any]] = []  # the tasks that are yet to be cancelled, the oldest last

    @property
    def has_begun(self) -> bool:
        """Whether some calls must not go on."""
        return self._spared is not None

    def cancel(self, tasks: "list[asyncio.Task[Any]]", alive: "Iterable[asyncio.Task[Any]]") -> None:
        """Cancel `tasks` in their order. Each task in `alive` goes on until it is cancelled too.

        The code becomes idle after each. So a task that its parent has cancelled meanwhile keeps its clean-up.
        """
        self._spared = {*alive} if self._spared is None else self._spared
        self._refusals_left += _REFUSALS_MAX * (1 + len(self._spared))
        self.is_draining = False
        self._victims = tasks[::-1]

    def cancel_again(self, task: "asyncio.Task[Any]") -> bool:
        """Cancel a task that has swallowed its cancellation, unless it has done that too often."""
        self._refusals_left -= 1
        return self._refusals_left >= 0 and task.cancel()

    async def hold_back(self, *, is_work: bool = False) -> None:
        """Return if a call that is no clean-up may go on. Otherwise wait for its cancellation, or raise it again.

        `is_work` means a step or a child.
        """
        task = asyncio.current_task()
        assert task is not None
        if self._spared is not None and self._is_swallowing(task):
            self._late_steps += is_work and self.has_returned
            if is_work and self._late_steps <= _LATE_STEPS_MAX:
                return
            if self._refusals_left > 0:
                self._refusals_left -= 1
                raise asyncio.CancelledError
            self.is_stuck = True
        elif not self.is_draining:
            return
        await task.get_loop().create_future()

    @property
    def has_work(self) -> bool:
        """Whether `on_idle` must come before any new call starts."""
        return bool(self.awaited or self._victims)

    async def hold_outcome(self) -> None:
        """Keep an unawaited step's outcome from its branch until that is cancelled, unless it already was."""
        if not self._is_swallowing(asyncio.current_task()):
            await asyncio.get_running_loop().create_future()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the code is idle, and a condition holds."""
        self.awaited = condition, (future := asyncio.get_running_loop().create_future())
        try:
            await future
        finally:
            self.awaited = None

    def limit_at(self) -> float:
        """Return when a limit around the calling task's lasting step would have expired, or infinity."""
        task: Any = asyncio.current_task()
        family = set()
        while task is not None:
            family.add(task)
            task = getattr(task, "parent", None)
        return min((due_at for owner, due_at in self.limits if owner in family), default=math.inf)

    def _is_swallowing(self, task: Any) -> bool:
        """Whether a task is cancelled, or a cancelled task has started it since."""
        while task is not None and not task.cancelling() and task not in (self._spared or ()):
            task = getattr(task, "parent", None)
        return task is not None and bool(task.cancelling())

    def on_idle(self) -> bool:
        """Cancel the next task, or end the wait of `until` if its condition holds. Return whether either happened."""
        while self._victims:
            if not (task := self._victims.pop()).cancelling() and task.cancel():
                return True
        if self.awaited is None or self.awaited[1].done() or not self.awaited[0]():
            return False
        self.awaited[1].set_result(None)
        return True
