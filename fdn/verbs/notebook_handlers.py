"""Reports a node's handlers to `fdn.warnings.rerun_cells`, which only an interactive session imports."""

from collections.abc import Callable, Iterable
from typing import Any

from fdn.declarations import AppContents
from fdn.values.imported_modules import is_interactive_session

__all__ = ("note_apps", "note_on_node", "note_service")


def note_apps(node: Any, apps: Iterable[AppContents]) -> None:
    """Report the services, subscriptions and tasks of a node that has started."""
    for app in apps if is_interactive_session() else ():
        for service in app.services:
            note_service(node, service.name, service.target)
        for subscription in app.subscriptions:
            note_on_node(node, f"the subscription to {subscription.pattern}", subscription.handler, node, _is_running)
        for task in app.tasks.values():
            note_on_node(node, f"task {task.name}", task.function, node, _is_running)


def note_service(node: Any, name: str, target: object) -> None:
    """Report a service, which ends with its node or with its withdrawal."""
    if is_interactive_session() and (service := node._dispatcher.service(name)) is not None:
        served = id(service)  # a reference would keep the node alive

        def is_served(owner: Any) -> bool:
            return _is_running(owner) and id(owner._dispatcher.service(name)) == served

        note_on_node(node, f"service {name}", target, node, is_served)


def note_on_node(node: Any, place: str, handler: object, owner: object, is_open: Callable[[Any], bool]) -> None:
    """Report one handler. `is_open` returns whether `owner` still gets work."""
    if is_interactive_session():
        from fdn.warnings.rerun_cells import note_handler

        note_handler(
            node._warnings.warn,
            place,
            handler,
            owner,
            is_open,
            lambda: [node.id, *(it.node for it in node.reachable())],
        )


def _is_running(node: Any) -> bool:
    return bool(node._state == "running")
