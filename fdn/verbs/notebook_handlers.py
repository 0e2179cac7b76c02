"""Reports a node's handlers to `fdn.values.redefinitions`, in an interactive session."""

import functools
import weakref
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from fdn.declarations import AppContents
from fdn.values.imported_modules import is_interactive_session
from fdn.values.redefinitions import declared_subscriptions, note_handler

__all__ = ("note_apps", "note_on_node", "note_service")


def note_apps(node: Any, apps: Iterable[AppContents]) -> None:
    """Report the services, subscriptions and tasks of a node that has started."""
    for it, subscription in declared_subscriptions.pop(node, ()):
        note_on_node(node, f"the subscription to {it.pattern}", it.handler, subscription(), lambda it: not it.closed)
    for app in apps if is_interactive_session() else ():
        for service in app.services:
            note_service(node, service.name, service.target)
        for task in app.tasks.values():
            end = functools.partial(_stop_task, task.name)
            note_on_node(node, f"task {task.name}", task.function, node, _is_running, end)


def note_service(node: Any, name: str, target: object) -> None:
    """Report a service, which ends with its node or with its withdrawal."""
    if is_interactive_session() and (service := node._dispatcher.service(name)) is not None:
        served = id(service)  # a reference would keep the node alive

        def is_served(owner: Any) -> bool:
            return _is_running(owner) and id(owner._dispatcher.service(name)) == served

        note_on_node(node, f"service {name}", target, node, is_served, lambda it: it.withdraw(name))


def note_on_node(
    node: Any,
    place: str,
    handler: object,
    owner: object,
    is_open: Callable[[Any], bool],
    end: Callable[[Any], Awaitable[None]] = lambda it: it.drain(),
) -> None:
    """Report one handler. `is_open` returns whether `owner` still gets work, and `end` stops that."""
    if is_interactive_session() and owner is not None:
        weak_node = weakref.ref(node)

        def end_on_loop(it: Any) -> None:
            if (own := weak_node()) is not None and _is_running(own):
                own._loop.call_soon_threadsafe(lambda: is_open(it) and own._removals.spawn(end(it)))

        note_handler(
            place, handler, owner, is_open, end_on_loop, lambda: [node.id, *(it.node for it in node.reachable())]
        )


async def _stop_task(name: str, node: Any) -> None:
    (await node._parts.load("tasks")).stop_pulling(name)


def _is_running(node: Any) -> bool:
    return bool(node._state == "running")
