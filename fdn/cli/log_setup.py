"""Logging setup for commands that run a node or bridge: console lines or JSON, on standard error.

The library only emits records through the standard `logging`. Handlers are installed only in processes that fdn itself
runs, so an application keeps its own logging configuration.
"""

import contextlib
import logging
import sys
from collections.abc import Iterator
from typing import TextIO

from fdn.hosting.log_format import LineFormatter, adopt_handler
from fdn.runtime.diagnostics.log_limit import LogLimit
from fdn.settings import LogSettings

__all__ = ("configure", "yielding_to_basic_config")


def configure(settings: LogSettings, stream: TextIO | None = None) -> None:
    """Send every log record of this process to one stream. A later call replaces the configuration.

    Args:
        settings: Level and format. The level applies to fdn's packages; other loggers stay at warning or above.
        stream: The destination; standard error by default.
    """
    target = stream or sys.stderr
    handler = logging.StreamHandler(target)
    handler.addFilter(LogLimit())
    handler.setFormatter(LineFormatter(is_json=settings.format == "json", is_colored=target.isatty()))
    level = logging.getLevelNamesMapping()[settings.level.upper()]
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(level, logging.WARNING))
    logging.getLogger("fdn").setLevel(level)
    logging.captureWarnings(True)


@contextlib.contextmanager
def yielding_to_basic_config(settings: LogSettings, *, forces_format: bool) -> Iterator[None]:
    """Call `configure`, but let `logging.basicConfig` in the block replace fdn's handler, or add a file.

    Args:
        forces_format: Whether the format of `settings` also replaces a format string of the block.
    """
    configure(settings)
    root = logging.getLogger()
    (own,) = root.handlers
    was_seen_empty = False

    class Handlers(list[logging.Handler]):
        """The root logger's handlers. `basicConfig` acts only at the length 0, so the length leaves fdn's handler out.

        That handler stays in the list, so a program that filters the existing handlers, or tests for one, finds it.
        """

        def __len__(self) -> int:
            nonlocal was_seen_empty
            count = sum(it is not own for it in self)
            was_seen_empty |= not count
            return count

        def __bool__(self) -> bool:
            return super().__len__() > 0

        def copy(self) -> "Handlers":  # `removeHandler` replaces the list by its copy
            return Handlers(self[:])

        def append(self, handler: logging.Handler) -> None:
            super().append(handler)
            if was_seen_empty and not handler.name:  # `dictConfig` names its handlers, and they stay as they are
                adopt_handler(handler, settings, forces_format=forces_format)
                handler.filters += [it for it in own.filters if not isinstance(it, LogLimit)]
                if own in self and not isinstance(handler, logging.FileHandler):
                    self.remove(own)

    root.handlers = Handlers([own])
    try:
        yield
    finally:
        root.handlers = root.handlers[:]
