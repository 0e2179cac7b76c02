"""Logging setup for commands that run a node or bridge: console lines or JSON, on standard error.

The library only emits records through the standard `logging`. Handlers are installed only in processes that fdn itself
runs, so an application keeps its own logging configuration.
"""

import contextlib
import logging
import sys
from collections.abc import Callable, Iterator
from typing import TextIO

from fdn.hosting.log_format import LineFormatter
from fdn.runtime.diagnostics.log_limit import LogLimit
from fdn.settings import LogSettings
from fdn.values.process_hooks import ProcessHooks
from fdn.values.redaction import redacted

__all__ = ("configure", "configuring_after")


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


@contextlib.contextmanager
def configuring_after(settings: LogSettings, *, forces_format: bool) -> Iterator[None]:
    """Call `configure`, but let the block configure the root logger first. Its lines come out as later ones do.

    Args:
        forces_format: Whether the format of `settings` also replaces a format string of the block.
    """
    configure(settings)
    root = logging.getLogger()
    own = root.handlers.pop()  # any handler there would disable `logging.basicConfig`

    def adopt_handlers() -> bool:
        """Adapt the block's handlers, and return whether one of them replaces fdn's."""
        for handler in root.handlers:
            _adopt(handler, settings, forces_format=forces_format)
        return any(map(_replaces_own, root.handlers))

    def handle(call_handlers: Callable[..., None], logger: logging.Logger, record: logging.LogRecord) -> None:
        needs_own = not adopt_handlers() and _reaches_root(logger)
        if logger.hasHandlers() or not needs_own:  # without a handler, Python would print the line too
            call_handlers(logger, record)
        if needs_own:
            own.handle(record)

    hooks = ProcessHooks()
    hooks.wrap_method(logging.Logger, "callHandlers", handle)
    try:
        yield
    finally:
        hooks.release()
        if not adopt_handlers():
            root.addHandler(own)


class _RedactingFormatter(logging.Formatter):
    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        return redacted(self._inner.format(record))


def _adopt(handler: logging.Handler, settings: LogSettings, *, forces_format: bool) -> None:
    """Give fdn's rate limit and redaction to a handler such as that of `logging.basicConfig`."""
    formatter = handler.formatter
    if handler.name or not isinstance(handler, logging.StreamHandler) or type(formatter) is not logging.Formatter:
        return
    handler.addFilter(LogLimit())
    if handler.stream in (sys.stdout, sys.stderr) and (forces_format or formatter._fmt == logging.BASIC_FORMAT):
        handler.setFormatter(LineFormatter(is_json=settings.format == "json", is_colored=handler.stream.isatty()))
    else:
        handler.setFormatter(_RedactingFormatter(formatter))


def _replaces_own(handler: logging.Handler) -> bool:
    """Return whether a handler may be the console's. `dictConfig` sets its name, and `basicConfig` its formatter."""
    return bool(handler.name or (handler.formatter and not isinstance(handler, logging.FileHandler)))


def _reaches_root(logger: logging.Logger) -> bool:
    return logger.parent is None or (logger.propagate and _reaches_root(logger.parent))
