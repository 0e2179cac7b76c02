"""Detects a loop that collects durable events for later work, although each read acknowledges the previous event.

An event cannot be weakly referenced, so its reference count shows whether the program has kept it. The result only
selects a warning.
"""

import enum
import sys
from typing import Any

import msgspec

from fdn.services.streams.consumers.event import DurableEvent

__all__ = ("BatchDetector",)


class BatchDetector:
    """Remembers an iterator's last two events. A loop's variable refers only to the later one."""

    def __init__(self) -> None:
        self._previous: DurableEvent[Any] | None = None
        self._latest: DurableEvent[Any] | None = None

    def on_read(self, event: DurableEvent[Any]) -> None:
        self._previous = self._latest
        self._latest = event

    def on_marked(self) -> None:
        """Forget the latest event, because the program itself has stated its outcome."""
        self._latest = None

    def is_collecting(self) -> bool:
        """Return whether the program still refers to the previous event, or to its payload."""
        if self._previous is None:
            return False
        # Each count includes one attribute and the argument. Python shares scalars, so their counts mean nothing.
        if sys.getrefcount(self._previous) > 2:
            return True
        kind = type(self._previous.payload)
        is_structured = issubclass(kind, dict | list | msgspec.Struct) or hasattr(kind, "__annotations__")
        return is_structured and not issubclass(kind, enum.Enum) and sys.getrefcount(self._previous.payload) > 2
