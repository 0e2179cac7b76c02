"""Ties a client's subscription or service to the run of the supervised child that has started it."""

from collections.abc import Callable
from typing import Any

from fdn.values.imported_modules import imported

__all__ = ("end_with_child",)


def end_with_child(is_open: Callable[[], bool], drain: Any, abort: Any) -> None:
    """Add an `OwnedReceiver` to the calling child's run, if there is one. Only a node imports that class's module."""
    ownership = imported("fdn.runner.ownership")
    if ownership is not None and (owner := ownership.current_owner()) is not None:
        owner.add(ownership.OwnedReceiver(is_open, drain, abort))
