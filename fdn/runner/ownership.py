"""Records the tasks, subscriptions and services that the run of a supervised child starts, and ends them with the run.

An actor's object has such an owner too; see `fdn.services.actors.object_work`.

Ownership follows the tasks that the child's code creates. A task of fdn or a called handler owns nothing for the child,
even if it has inherited the child's context.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from fdn.errors import Error
from fdn.scopes.background import cancel, done_within, run_all
from fdn.transports.task_start import child_run_var, is_internal

if TYPE_CHECKING:
    from fdn.runner.thread_run import ThreadRun

__all__ = ("OwnedReceiver", "Owner", "current_owner", "owner_var", "track_task")


class OwnedReceiver(NamedTuple):
    """A subscription or a service of a run.

    Attributes:
        is_open: Returns whether the run must still end the receiver.
        drain: Ends the receiver, and waits for the messages that have arrived.
        abort: Cancels the handlers after `drain` has run out of time. None lets `drain` take as long as it needs.
        refuse: Stops accepting messages at once, whereas `drain` first waits for the senders.
    """

    is_open: Callable[[], bool]
    drain: Callable[[], Awaitable[object]]
    abort: Callable[[], Awaitable[object]] | None = None
    refuse: Callable[[], None] | None = None

    async def end(self, timeout_s: float, *, is_abrupt: bool = False) -> None:
        """End the receiver, and give its handlers `timeout_s`. With `is_abrupt`, they get no further message."""
        if not self.is_open():
            return
        if is_abrupt and self.refuse is not None:
            self.refuse()
        with contextlib.suppress(Error):  # a client may have lost its node
            if await done_within(None if self.abort is None else timeout_s, self.drain()):
                return
        if self.abort is not None:
            await self.abort()


class Owner:
    """The resources of one run.

    Attributes:
        main: The task that runs the child's function.
        threads: The calls of `asyncio.to_thread` that still run although their await was cancelled.
    """

    def __init__(self) -> None:
        self.main: asyncio.Task[Any] | None = None
        self.threads: set[ThreadRun] = set()
        self._tasks: dict[asyncio.Task[Any], None] = {}  # an ordered set of the unfinished tasks, with those of fdn
        self._starting = 0  # the tasks that the run is creating; an eager task runs before it is in `_tasks`
        self._receivers: list[OwnedReceiver] = []
        self._prune_at = 0  # the length of `_receivers` at which the closed ones are dropped

    def tasks(self) -> "list[asyncio.Task[Any]]":
        """Return the unfinished tasks of the child's code, the oldest first."""
        return [it for it in self._tasks if not it.done() and not is_internal(it)]

    def is_running(self, task: "asyncio.Task[Any]") -> bool:
        """Return whether the code that runs in `task` belongs to this owner."""
        return task is self.main or self._starting > 0 or (task in self._tasks and not is_internal(task))

    def add(self, receiver: OwnedReceiver) -> None:
        """Record a new subscription or service."""
        if len(self._receivers) >= self._prune_at:
            self._receivers = [it for it in self._receivers if it.is_open()]
            self._prune_at = 2 * len(self._receivers)
        self._receivers.append(receiver)

    def add_task(self, task: "asyncio.Task[Any]") -> None:
        """Record a task until it ends."""
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    async def end(self, timeout_s: float) -> None:
        """Cancel the tasks, end the receivers, and wait for all. Handlers get `timeout_s` to finish.

        What a task starts during its clean-up ends in a further round, so that the clean-up can use it.
        """
        assert self.main is not None
        while (tasks := self.tasks() + [self.main] * (not self.main.done())) or self._receivers:
            receivers, self._receivers = self._receivers, []
            cancel(*(it for it in tasks if not it.cancelling()))  # a second cancellation would interrupt a clean-up
            await run_all(it.end(timeout_s) for it in receivers)
            if tasks:
                await asyncio.wait(tasks)


owner_var: Final = contextvars.ContextVar[Owner | None]("fdn_owner", default=None)


def current_owner() -> Owner | None:
    """Return the owner of what the running code starts, or None if the node owns it."""
    if (run := child_run_var.get()) is not None:
        return run if asyncio._get_running_loop() is run.main.get_loop() else None
    if (owner := owner_var.get()) is None or asyncio._get_running_loop() is None:
        return None
    task = asyncio.current_task()
    return owner if task is not None and owner.is_running(task) else None


def track_task(factory: "Callable[..., asyncio.Task[Any]]", *arguments: Any, **options: Any) -> "asyncio.Task[Any]":
    """Create a task with a loop's task factory, and add it to the run whose code has requested it."""
    if (owner := current_owner()) is None:
        return factory(*arguments, **options)
    owner._starting += 1
    try:
        task = factory(*arguments, **options)
    finally:
        owner._starting -= 1
    if task not in owner._tasks:  # a chain of task factories may hold two of fdn's
        owner.add_task(task)
    return task
