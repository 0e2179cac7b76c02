"""Applies or reports the logging and environment that an app's import sets, after `fdn run` has read its settings."""

import contextlib
import logging
import os
from collections.abc import Iterator, Sequence

from fdn.cli.log_setup import yielding_to_basic_config
from fdn.hosting.node_settings import check_late_variables
from fdn.settings.config_file import LoadedSettings

__all__ = ("importing_apps",)


@contextlib.contextmanager
def importing_apps(names: Sequence[str], loaded: LoadedSettings) -> Iterator[None]:
    """Configure logging around the apps' own setup, and refuse each setting that the block makes too late."""
    packages = [logging.getLogger(name.partition(":")[0].partition(".")[0]) for name in names]
    level = logging.getLevelNamesMapping()[loaded.settings.log.level.upper()]
    for package in packages:
        package.setLevel(level)
    environment = dict(os.environ)
    with yielding_to_basic_config(loaded.settings.log, forces_format=loaded.origins["log.format"] != "default"):
        root_level = logging.root.level
        yield
    for package in packages:
        package.disabled = False  # `dictConfig` disables each logger that exists, and fdn has created this one
    # An app that lowers the root logger's level wants its own debug lines, unless the operator has chosen a level.
    if logging.root.level < min(level, root_level) and loaded.origins["log.level"] == "default":
        for package in packages:
            if package.level == level and package.name != "fdn":
                package.setLevel(logging.NOTSET)
    check_late_variables(loaded, environment)
