"""Records what the run of a supervised child has started, so that the end of the run can end it.

Ownership follows the tasks that the child's code creates. A task of fdn or a called handler owns nothing for the child,
even if it has inherited the child's context.
"""

import asyncio
import contextvars
import weakref
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

from fdn.transports.task_start import is_guarded

if TYPE_CHECKING:
    from fdn.runner.thread_run import ThreadRun

__all__ = ("Owner", "current_owner", "owner_var")


class Owner:
    """The resources of one run.

    Attributes:
        main: The task that runs the child's function.
        tasks: The unfinished tasks that the run has created, directly or through such a task.
        threads: The calls of `asyncio.to_thread` that still run although their await was cancelled.
        subscriptions: The run's subscriptions. The node refers to each open one.
        services: By name, a function that withdraws the service. It takes the seconds that running calls may take.
    """

    def __init__(self) -> None:
        self.main: asyncio.Task[Any] | None = None
        self.tasks: dict[asyncio.Task[Any], None] = {}  # a dict as an ordered set
        self.threads: set[ThreadRun] = set()
        self.subscriptions = weakref.WeakKeyDictionary[Any, bool]()  # the value says whether it has a handler
        self.services: dict[str, Callable[[float], Coroutine[Any, Any, None]]] = {}


owner_var: Final = contextvars.ContextVar[Owner | None]("fdn_owner", default=None)


def current_owner() -> Owner | None:
    """Return the owner of what the running code starts, or None if the node owns it."""
    if (owner := owner_var.get()) is None or asyncio._get_running_loop() is None:
        return None
    task = asyncio.current_task()
    return owner if task is owner.main or (task in owner.tasks and not is_guarded(task)) else None
