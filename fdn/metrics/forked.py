"""A metric in a forked child reaches no node. It says so once, instead of staying at zero in silence."""

import functools
import logging
from typing import Any

__all__ = ("orphan_class",)

_log = logging.getLogger("fdn.metrics")


@functools.cache
def orphan_class(kind: type) -> type:
    """Return the class that a child gives its inherited metrics of `kind`. The parent's metrics stay as fast."""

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
