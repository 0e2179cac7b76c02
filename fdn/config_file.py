"""Builds a node's settings from flags, the environment and files. The code lies in `fdn.settings.config_file`."""

from fdn.settings.config_file import DEFAULT_FILES, LoadedSettings, load

__all__ = ("DEFAULT_FILES", "LoadedSettings", "load")
