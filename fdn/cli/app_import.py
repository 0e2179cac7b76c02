"""Applies or reports the logging and environment that an app's import sets, after `fdn run` has read its settings."""

import contextlib
import functools
import logging
import os
from collections.abc import Iterator, Sequence
from typing import Any

from fdn.cli.output import note
from fdn.hosting.node_settings import check_late_variables
from fdn.settings.config_file import LoadedSettings

__all__ = ("importing_apps",)


@contextlib.contextmanager
def importing_apps(names: Sequence[str], loaded: LoadedSettings) -> Iterator[None]:
    """Give the apps' packages fdn's log level, and report each setup in the block that comes too late to apply."""
    packages = [logging.getLogger(name.partition(":")[0].partition(".")[0]) for name in names]
    level = logging.getLevelNamesMapping()[loaded.settings.log.level.upper()]
    for package in packages:
        package.setLevel(level)
    environment = dict(os.environ)
    root_level = logging.root.level
    with _noting_basic_config():
        yield
    # An app that lowers the root logger's level wants its own debug lines, unless the operator has chosen a level.
    if logging.root.level < min(level, root_level) and loaded.origins["log.level"] == "default":
        for package in packages:
            if package.level == level and package.name != "fdn":
                package.setLevel(logging.NOTSET)
    check_late_variables(loaded, environment)


@contextlib.contextmanager
def _noting_basic_config() -> Iterator[None]:
    """Name a `logging.basicConfig` that does nothing, because the root logger has fdn's handler."""
    original = logging.basicConfig
    handlers = logging.root.handlers[:]

    @functools.wraps(original)
    def basic_config(**options: Any) -> None:
        if options and not options.get("force") and handlers and logging.root.handlers == handlers:
            note(
                f"note: logging.basicConfig({', '.join(f'{key}=...' for key in options)}) has no effect, because "
                "`fdn run` has configured logging; pass force=True to replace that configuration"
            )
        original(**options)

    logging.basicConfig = basic_config
    try:
        yield
    finally:
        if logging.basicConfig is basic_config:
            logging.basicConfig = original
