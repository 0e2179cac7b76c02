"""Tracks what the runs of a child start, and lets a run replace the subscriptions of an earlier run.

Nothing ends only because its run has ended. A program may create a subscription, a service or a task at its first use,
and share it with later runs. A run that subscribes again shows that the earlier subscription is not shared.
"""

import asyncio
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from fdn.events.subscriptions import Subscription
from fdn.runner.ownership import Owner, current_owner
from fdn.runtime.diagnostics.call_site import call_site
from fdn.scopes.background import TaskSet
from fdn.transports.task_start import is_guarded

__all__ = ("Leftovers", "track_task")


class _Purpose(NamedTuple):
    """The facts that equal subscriptions share. `reader` identifies the handler, or the line of an iterator."""

    pattern: str
    group: str
    is_durable: bool
    has_handler: bool
    reader: object


class Leftovers(Owner):
    """The resources of a run on the node's loop.

    Args:
        function: The child's function, or None if the node lacks it.
        earlier: The resources of the child's last run on this node.
        closers: Keeps the tasks that end subscriptions.
    """

    def __init__(self, function: object, earlier: "Leftovers | None", closers: TaskSet) -> None:
        super().__init__(earlier.services if earlier else weakref.WeakValueDictionary())
        self._locals_prefix = f"{getattr(function, '__qualname__', '')}.<locals>."
        self._closers = closers
        self._subscriptions: dict[Any, _Purpose] = {}
        self._prune_at = 0  # the size of `_subscriptions` at which the closed ones are dropped
        self._inherited: dict[Any, _Purpose] = (
            _open({**earlier._inherited, **earlier._subscriptions}) if earlier else {}
        )
        self._renewed = weakref.WeakSet[Any]()  # the subscriptions that have replaced an earlier one
        self._earlier_tasks: weakref.WeakSet[asyncio.Task[Any]] = weakref.WeakSet(
            [*earlier._earlier_tasks, *earlier.tasks] if earlier else ()
        )

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left that a later run could replace or repeat."""
        tasks = _running([*self.tasks, *self._earlier_tasks])
        return not (tasks or self.services or _open(self._subscriptions) or _open(self._inherited))

    def receivers(self) -> list[str]:
        """Describe the services and handlers that still take messages."""
        purposes = _open({**self._inherited, **self._subscriptions}).values()
        return [
            *(f"the service {name}" for name in sorted(self.services)),
            *sorted({f"the subscription to {it.pattern}" for it in purposes if it.has_handler}),
        ]

    def add_task(self, task: "asyncio.Task[Any]") -> None:
        """Add a task that the running task has created."""
        if task not in self.tasks:  # a chain of task factories may hold two of fdn's
            self.tasks[task] = None
            task.add_done_callback(self.tasks.pop)

    def repeated_task(self) -> str:
        """Return the name of a coroutine that runs both for this run and for an earlier run, or an empty string."""
        return min(_running(self.tasks) & _running(self._earlier_tasks), default="")

    def add_subscription(self, subscription: Any, group: str, handler: object) -> None:
        """See `Owner.add_subscription`."""
        # Each run defines its nested functions anew. Any other closure or object may be one of several shared ones.
        code = getattr(handler, "__code__", None)
        is_nested = code is not None and code.co_qualname.startswith(self._locals_prefix)
        purpose = _Purpose(
            pattern=subscription.pattern,
            group=group,
            is_durable=not isinstance(subscription, Subscription),
            has_handler=handler is not None,
            reader=call_site() if handler is None else code if is_nested else handler,
        )
        if len(self._subscriptions) >= self._prune_at:
            self._subscriptions = _open(self._subscriptions)
            self._prune_at = 2 * len(self._subscriptions)
        self._subscriptions[subscription] = purpose
        for earlier, its_purpose in self._inherited.items():
            if its_purpose == purpose and not earlier.closed and not earlier._has_live_reader:
                del self._inherited[earlier]
                self._renewed.add(subscription)
                self._end(earlier, purpose)
                return

    def end_renewed(self, *, is_stopped: bool) -> "list[asyncio.Task[None]]":
        """Begin to end the subscriptions that each run makes anew.

        A handler goes on after a failure, and in a consumer group, so that no event is lost before the next run.
        """
        return [
            self._end(subscription, purpose)
            for subscription, purpose in _open(self._subscriptions).items()
            if subscription in self._renewed and not subscription._has_live_reader
            if not purpose.has_handler or (is_stopped and (purpose.is_durable or not purpose.group))
        ]

    def _end(self, subscription: Any, purpose: _Purpose) -> "asyncio.Task[None]":
        """Begin to end a subscription. Its handler finishes the events that have arrived."""
        if not purpose.is_durable:
            subscription._leave()  # at once, so that no event reaches both it and its successor
        return self._closers.spawn(subscription.drain() if purpose.has_handler else subscription.close())


def _open(subscriptions: dict[Any, _Purpose]) -> dict[Any, _Purpose]:
    return {it: purpose for it, purpose in subscriptions.items() if not it.closed}


def _running(tasks: "Iterable[asyncio.Task[Any]]") -> set[str]:
    """Return the coroutine names of the unfinished tasks that the child's code has created."""
    unfinished = [it for it in tasks if not it.done() and not is_guarded(it)]
    return {getattr(it.get_coro(), "__qualname__", it.get_name()) for it in unfinished}


def track_task(factory: "Callable[..., asyncio.Task[Any]]", *arguments: Any, **options: Any) -> "asyncio.Task[Any]":
    """Create a task with a loop's task factory, and add it to the run whose code has asked for it."""
    if not isinstance(owner := current_owner(), Leftovers):
        return factory(*arguments, **options)
    owner.starting += 1
    try:
        task = factory(*arguments, **options)
    finally:
        owner.starting -= 1
    owner.add_task(task)
    return task
