"""Logging setup for commands that run a node or bridge: console lines or JSON, on standard error.

The library only emits records through the standard `logging`. Handlers are installed only in processes that fdn itself
runs, so an application keeps its own logging configuration.
"""

import logging
import sys
from typing import TextIO

from fdn.hosting.log_format import LineFormatter
from fdn.runtime.diagnostics.log_limit import LogLimit
from fdn.settings import LogSettings

__all__ = ("configure",)


def configure(settings: LogSettings, stream: TextIO | None = None, color: bool | None = None) -> None:
    """Send every log record of this process to one stream. A later call replaces the configuration.

    Args:
        settings: Level and format. The level applies to fdn's packages; other loggers stay at warning or above.
        stream: The destination; standard error by default.
        color: Whether console lines have colour. With None, they do if the stream is a terminal.
    """
    target = stream or sys.stderr
    handler = logging.StreamHandler(target)
    handler.addFilter(LogLimit())
    is_colored = target.isatty() if color is None else color
    handler.setFormatter(LineFormatter(is_json=settings.format == "json", is_colored=is_colored))
    level = logging.getLevelNamesMapping()[settings.level.upper()]
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(level, logging.WARNING))
    logging.getLogger("fdn").setLevel(level)
    logging.captureWarnings(True)
