"""Ends the handler of a notebook's earlier cell when a later cell redefines it. Otherwise both would get work."""

import inspect
import logging
import weakref
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from fdn.values.imported_modules import is_interactive_session

__all__ = ("declared_subscriptions", "note_declared", "note_handler")

_log = logging.getLogger(__name__)


class _Offer(NamedTuple):
    place: str
    handler: "weakref.ref[Any]"
    owner: "weakref.ref[Any]"
    is_open: Callable[[Any], bool]
    end: Callable[[Any], object]
    node: str


_offers: list[_Offer] = []
# The declared subscriptions of each node that is starting. Only after its join does a node know its cluster.
declared_subscriptions = weakref.WeakKeyDictionary[Any, list[tuple[Any, "weakref.ref[Any]"]]]()


def note_declared(node: Any, declaration: object, subscription: object) -> None:
    """Keep an app's subscription until its node has started."""
    if is_interactive_session():
        declared_subscriptions.setdefault(node, []).append((declaration, weakref.ref(subscription)))


def note_handler(
    place: str,
    handler: Any,
    owner: Any,
    is_open: Callable[[Any], bool],
    end: Callable[[Any], object],
    nodes: Callable[[], Collection[str]],
) -> None:
    """Record a notebook's handler, and end each earlier definition of it that still has this place in the cluster.

    Call it only in an interactive session.

    Args:
        place: The service, task or subscription, with its name.
        owner: The node, service or subscription that runs the handler. It is held weakly.
        is_open: Returns whether `owner` still gets work.
        end: Makes `owner` take no further work for this handler. It may be called on any thread.
        nodes: Returns the ids of the known nodes, first the one through which the handler gets work.
    """
    if inspect.isfunction(handler):  # any other object may run its own `__getattr__`
        handler = inspect.unwrap(handler)
    if not (inspect.isfunction(handler) or inspect.isclass(handler)) or "<locals>" in handler.__qualname__:
        return
    if handler.__module__ != "__main__":
        return
    known = list(nodes())
    _offers[:] = [it for it in _offers if (alive := it.owner()) is not None and it.is_open(alive)]
    for it in [it for it in _offers if it.place == place and it.node in known and _redefines(handler, it.handler())]:
        _offers.remove(it)
        if (alive := it.owner()) is not None:
            _log.info("the new definition of %s replaces the earlier one as %s", handler.__qualname__, place)
            it.end(alive)
    _offers.append(_Offer(place, weakref.ref(handler), weakref.ref(owner), is_open, end, known[0]))


def _redefines(new: Any, old: Any) -> bool:
    """Return whether a later cell has defined the same name, or an equal lambda. A loop reuses one code object."""
    if old is None or old is new or old.__qualname__ != new.__qualname__:
        return False
    if not (inspect.isfunction(new) and inspect.isfunction(old)):
        return True
    return new.__code__ is not old.__code__ and (new.__name__ != "<lambda>" or new.__code__ == old.__code__)
