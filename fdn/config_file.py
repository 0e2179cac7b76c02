"""Builds a node's settings from flags, the environment and files. The code lies in `fdn.settings.config_file`."""

from typing import TYPE_CHECKING

from fdn._moved import forward_public

if TYPE_CHECKING:
    from fdn.settings.config_file import DEFAULT_FILES, LoadedSettings, load
    from fdn.settings.config_file import LoadedSettings as Loaded

__all__ = ("DEFAULT_FILES", "Loaded", "LoadedSettings", "load")

forward_public(__name__)
