"""Records what the run of a supervised child has started, so that a later run can replace it.

Ownership follows the tasks that the child's code creates. A task of fdn or a called handler owns nothing for the child,
even if it has inherited the child's context.
"""

import abc
import asyncio
import contextvars
import weakref
from typing import TYPE_CHECKING, Any, Final

from fdn.transports.task_start import is_guarded

if TYPE_CHECKING:
    from fdn.runner.thread_run import ThreadRun

__all__ = ("Owner", "current_owner", "owner_var")


class Owner(abc.ABC):
    """The resources of one run.

    Attributes:
        main: The task that runs the child's function.
        tasks: The unfinished tasks that the run has created, directly or through such a task.
        starting: The number of tasks that the run is creating. An eager task runs before it is in `tasks`.
        threads: The calls of `asyncio.to_thread` that still run although their await was cancelled.
        services: By name, the workers of each service that this run or an earlier run has begun.
    """

    def __init__(self, services: "weakref.WeakValueDictionary[str, Any]") -> None:
        self.main: asyncio.Task[Any] | None = None
        self.tasks: dict[asyncio.Task[Any], None] = {}  # a dict as an ordered set
        self.starting = 0
        self.threads: set[ThreadRun] = set()
        self.services = services
        self.served: set[str] = set()  # the names that this run has served

    @abc.abstractmethod
    def add_subscription(self, subscription: Any, group: str, handler: object) -> None:
        """Record a new subscription, and end an equal one of an earlier run."""


owner_var: Final = contextvars.ContextVar[Owner | None]("fdn_owner", default=None)


def current_owner() -> Owner | None:
    """Return the owner of what the running code starts, or None if the node owns it."""
    if (owner := owner_var.get()) is None or asyncio._get_running_loop() is None:
        return None
    task = asyncio.current_task()
    is_own = task is owner.main or owner.starting or (task in owner.tasks and not is_guarded(task))
    return owner if is_own else None
