"""The owner of what one run of a child starts.

Ownership follows the context: a run owns all code that has inherited `child_run_var` on its loop. A handler has the
context of the code that has registered it, so the run owns its own handlers, and none that it only triggers.
"""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any, Final

from fdn.coordination.locks.claim_ticket import ClaimTicket
from fdn.coordination.locks.claims import on_hold_var
from fdn.runner.ownership import Owner, current_owner
from fdn.scopes.background import cancel
from fdn.transports.task_start import child_run_var

__all__ = ("RunOwner", "current_run")

_searched_soon: Final = weakref.WeakSet[asyncio.AbstractEventLoop]()


class RunOwner(Owner):
    """Adds the run's holds and unnamed trees to its tasks and receivers.

    Args:
        is_leaving: Returns whether the node drains or stops. It then ends the run's handlers by itself.

    Attributes:
        path: The child's path, which begins with its tree's name.
        tree_names: The derived names of the trees that the run has spawned.
    """

    def __init__(self, path: str, is_leaving: Callable[[], bool]) -> None:
        super().__init__()
        self.path = path
        self.tree_names: set[str] = set()
        self._is_leaving = is_leaving
        self._branches = weakref.WeakSet[asyncio.Task[Any]]()  # the tasks that descend from the function's task
        self._spares_handlers = False  # whether handlers may still need their tasks
        self._leaves_handlers = False  # whether the handlers, with their tasks and the holds, last until the node stops
        self._tickets: list[ClaimTicket] = []
        self._tickets_prune_at = 0

    def enter(self) -> None:
        """Own the code of the current context."""
        child_run_var.set(self)
        on_hold_var.set(_note_hold)

    def stops_itself(self, tree: str) -> bool:
        """Return whether the stop of `tree` would wait for the running code. It cancels the function at once."""
        return self.path.startswith(f"{tree}/") and asyncio.current_task() is not self.main

    def add_task(self, task: "asyncio.Task[Any]") -> None:
        super().add_task(task)
        if (creator := asyncio.current_task()) is self.main or creator in self._branches:
            self._branches.add(task)

    def tasks(self) -> "list[asyncio.Task[Any]]":
        """See `Owner.tasks`. While the handlers finish, only the function's branches count."""
        return [it for it in super().tasks() if not self._spares_handlers or it in self._branches]

    def cancel_tasks(self) -> None:
        """Cancel the tasks at once, because the run's time is up."""
        self._spares_handlers = self._leaves_handlers
        cancel(*self.tasks())

    async def end(self, timeout_s: float) -> None:
        """End the function's branches and the receivers, and then the other tasks."""
        # Runs that end together share one search.
        if (loop := asyncio.get_running_loop()) not in _searched_soon:
            _searched_soon.add(loop)
            loop.call_soon(_adopt_tasks, loop)
        await asyncio.sleep(0)
        self._spares_handlers = bool(self._receivers)
        self._leaves_handlers = self._spares_handlers and self._is_leaving()
        await super().end(timeout_s)
        self._spares_handlers = self._leaves_handlers
        await super().end(timeout_s)

    def release_after(self, work: "list[asyncio.Future[Any]]") -> None:
        """Release the run's holds when `work` has ended, because it may still act under them."""
        if unfinished := [it for it in work if not it.done()]:
            unfinished[0].add_done_callback(lambda _: self.release_after(unfinished))
        elif not self._leaves_handlers:
            for ticket in filter(_is_held, self._tickets):
                ticket.release_in_background()


def current_run() -> RunOwner | None:
    """Return the run that owns the running code, or None."""
    return owner if isinstance(owner := current_owner(), RunOwner) else None


def _note_hold(ticket: ClaimTicket) -> None:
    if (run := current_run()) is not None:
        if len(run._tickets) >= run._tickets_prune_at:
            run._tickets = [*filter(_is_held, run._tickets)]
            run._tickets_prune_at = 2 * len(run._tickets)
        run._tickets.append(ticket)


def _is_held(ticket: ClaimTicket) -> bool:
    return not (ticket.is_released or ticket.is_over)


def _adopt_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Add each task that `asyncio.Task(...)` has created to its run."""
    _searched_soon.discard(loop)
    for task in asyncio.all_tasks(loop):
        if (run := task.get_context().get(child_run_var)) is not None and task not in run._tasks:
            run.add_task(task)
