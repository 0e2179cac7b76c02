"""Tracks the tasks of a child's run, and ends what the run leaves behind.

Subscriptions, services and the other branches of a failed `asyncio.gather` end with the run. Any other task goes on,
because it may belong to a shared object, such as a connection pool that the run has used first.
"""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any

from fdn.runner.ownership import Owner, current_owner
from fdn.scopes.background import TaskSet
from fdn.transports.task_start import is_guarded

__all__ = ("Leftovers", "track_task")


class Leftovers(Owner):
    """The resources of a run on the node's loop."""

    def __init__(self) -> None:
        super().__init__()
        self._gathers = weakref.WeakKeyDictionary[Any, None]()  # an unfinished branch refers to its gather
        self._closers = TaskSet("fdn-child-clean-up")

    def add_task(self, task: "asyncio.Task[Any]") -> None:
        """Add a task that the running task has created."""
        creator = asyncio.current_task()

        # This callback precedes that of a gather, so the creator still awaits that gather.
        def on_done(_: object) -> None:
            del self.tasks[task]
            # asyncio has no public way to the future that a task awaits, or to the branches of a gather.
            awaited = getattr(creator, "_fut_waiter", None)
            if hasattr(awaited, "_children"):
                self._gathers[awaited] = None

        self.tasks[task] = None
        task.add_done_callback(on_done)

    def background_tasks(self) -> "list[asyncio.Task[Any]]":
        """Return the unfinished tasks that the child's code has created."""
        return [task for task in self.tasks if not is_guarded(task)]

    def cancel_branches(self) -> "list[asyncio.Future[Any]]":
        """Cancel and return the unfinished branches of each gather that has raised."""
        gathers = [it for it in self._gathers if it.done()]
        branches = [it for gather in gathers for it in gather._children if it in self.tasks]
        for branch in branches:
            if not branch.cancelling():
                branch.cancel()
        return branches

    def close_subscriptions(self) -> "list[asyncio.Future[Any]]":
        """Begin to end the subscriptions. A handler first finishes the events that have arrived."""
        return [
            self._closers.spawn(subscription.drain() if has_handler else subscription.close())
            for subscription, has_handler in list(self.subscriptions.items())
        ]

    def withdraw_services(self, timeout_s: float) -> "list[asyncio.Future[Any]]":
        """Begin to withdraw the services. Their running calls may take `timeout_s`."""
        return [self._closers.spawn(withdraw(timeout_s)) for withdraw in self.services.values()]


def track_task(create_task: "Callable[..., asyncio.Task[Any]]", *arguments: Any, **options: Any) -> "asyncio.Task[Any]":
    """Wrap a loop's `create_task`, and add each new task to the run that has created it."""
    task = create_task(*arguments, **options)
    if isinstance(owner := current_owner(), Leftovers):
        owner.add_task(task)
    return task
