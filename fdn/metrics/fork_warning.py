"""Warns once when a forked child changes an inherited metric, because no node reads the child's values."""

import functools
import logging
from typing import Any

__all__ = ("orphan_class",)

_log = logging.getLogger(__name__)


@functools.cache
def orphan_class(kind: type) -> type:
    """Return a subclass of `kind` whose first change logs a warning, and then restores the class `kind`.

    Only the child swaps the class of its metrics, so the parent's metrics pay for no check.
    """

    def warning(name: str) -> Any:
        def method(self: Any, *arguments: Any, **options: Any) -> Any:
            self.__class__ = kind
            _log.warning(
                "%r was changed in a forked process, where no node reads it; "
                "return the figure from the worker, and record it in the node's process",
                self,
            )
            return getattr(self, name)(*arguments, **options)

        return method

    writers = {name: warning(name) for name in ("inc", "set", "observe", "time") if hasattr(kind, name)}
    return type(kind.__name__, (kind,), {"__slots__": (), **writers})
