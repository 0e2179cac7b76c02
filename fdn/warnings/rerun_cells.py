"""Notices a notebook's cell that runs again while the handlers of its earlier run still get work.

fdn cannot end those handlers, because a program may want both.
"""

import inspect
import weakref
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from fdn.warnings.kinds import Warn
from fdn.warnings.messages import OLD_HANDLER_RUNS

__all__ = ("note_handler",)


class _Offer(NamedTuple):
    place: str
    handler: "weakref.ref[Any]"
    owner: "weakref.ref[Any]"
    is_open: Callable[[Any], bool]
    node: str


_offers: list[_Offer] = []


def note_handler(
    warn: Warn,
    place: str,
    handler: Any,
    owner: Any,
    is_open: Callable[[Any], bool],
    nodes: Callable[[], Collection[str]],
) -> None:
    """Record a notebook's handler, and warn if an earlier definition of it still has this place in the cluster.

    Call it only in an interactive session.

    Args:
        place: The service, task or subscription, with its name.
        owner: The node, service or subscription that runs the handler. It is held weakly.
        is_open: Returns whether `owner` still gets work.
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
    if any(it.place == place and it.node in known and _redefines(handler, it.handler()) for it in _offers):
        warn(OLD_HANDLER_RUNS, place, f"an earlier definition of {handler.__qualname__} still gets work")
    _offers.append(_Offer(place, weakref.ref(handler), weakref.ref(owner), is_open, known[0]))


def _redefines(new: Any, old: Any) -> bool:
    """Return whether a later cell has defined the same name, or an equal lambda. A loop reuses one code object."""
    if old is None or old is new or old.__qualname__ != new.__qualname__:
        return False
    if not (inspect.isfunction(new) and inspect.isfunction(old)):
        return True
    return new.__code__ is not old.__code__ and (new.__name__ != "<lambda>" or new.__code__ == old.__code__)
