"""The node's own settings, presented as the section `fdn` of the live configuration.

A release changes `fdn.log.level` at once, and numeric limits at a node's next start. It cannot change addresses, keys,
paths or consensus: a node needs those to receive the release that would repair them.
"""

import dataclasses
import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

from fdn.errors import ConfigError
from fdn.keys.sealed_secrets import MASK
from fdn.services.config.layers import Layers, LayerValue, effective_values, stacked
from fdn.services.config.model import path_of
from fdn.settings import Settings, setting_fields, value_of
from fdn.settings.config_file import checked_value, field_of
from fdn.settings.node import part_sections
from fdn.values.redaction import redacted

__all__ = ("LOG_LEVEL", "OwnSettings", "at_next_start")

_log = logging.getLogger(__name__)
LOG_LEVEL: Final = "fdn.log.level"
_RELEASABLE: Final = ("calls", "events", "delivery", "blobs", "registry", "facts", "metrics", "traces", "config")


class OwnSettings:
    """The settings that a node was given, and the released values on top of them.

    Attributes:
        origins: The source of each given setting, if the command line loaded them.
        in_force: The settings with which the node starts.
    """

    def __init__(self, given: Settings, released: Layers) -> None:
        self.origins: Mapping[str, str] = {}
        self.in_force = self._given = given
        self._applied = {path: it for path, it in released.items() if self.knows(path) and path != LOG_LEVEL}
        self._level_before: int | None = None  # the level of the logger `fdn` before a release changed it
        try:
            self.in_force = self.build(effective_values(self._applied))
        except ConfigError as error:
            _log.error("the node starts without its released settings: %s", error)
            self._applied = {}

    def knows(self, path: str) -> bool:
        """Return whether the path names a setting."""
        return path.startswith("fdn.") and field_of(path[4:]) is not None

    def stored(self, path: str, written: Any) -> Any:
        """Return the checked value of a setting.

        Raises:
            ConfigError: The value does not fit, or a release cannot change this setting.
        """
        if not _is_releasable(path):
            raise ConfigError(f"a release cannot change {path}", hint="set it in fdn.toml, and restart the node")
        return checked_value(path[4:], written, "fdn")

    def build(self, values: Mapping[str, Any]) -> Settings:
        """Return the given settings with the `fdn.*` paths of `values`.

        Raises:
            ConfigError: A value or the combination does not fit.
        """
        settings, sections = self._given, dict[str, dict[str, Any]]()
        for path in filter(self.knows, values):
            section, _, name = path[4:].partition(".")
            sections.setdefault(section, {})[name] = self.stored(path, values[path])
        changed: dict[str, Any] = {"parts": dict(settings.parts)}
        for section, fields in sections.items():
            if section in part_sections():
                changed["parts"][section] = dataclasses.replace(settings.section(section), **fields)
            else:
                changed[section] = dataclasses.replace(getattr(settings, section), **fields)
        return dataclasses.replace(settings, **changed) if sections else settings

    def set_level(self, layers: list[LayerValue]) -> None:
        """Apply the layers of `fdn.log.level` to the process. Without layers, restore the earlier levels."""
        level = logging.getLevelNamesMapping().get(str(layers[-1].value).upper()) if layers else None
        self._applied.pop(LOG_LEVEL, None)
        logger = logging.getLogger("fdn")
        if level is not None:
            self._applied[LOG_LEVEL] = layers
            if self._level_before is None:
                self._level_before = logger.level
            logger.setLevel(level)
        elif self._level_before is not None:
            logger.setLevel(self._level_before)
            self._level_before = None

    @property
    def applied(self) -> Layers:
        """The released layers that the node runs."""
        return self._applied

    def layers(self, released: Layers) -> Layers:
        """Return the layers of every setting, with `released` on top."""
        layers, defaults = {}, Settings()
        for key, _ in setting_fields():
            value, default = value_of(self._given, key), value_of(defaults, key)
            origin = self.origins.get(key, "default")
            own = layers[f"fdn.{key}"] = [LayerValue("default", default, "Settings")]
            if origin != "default" or value != default:
                kinds = {"default": "node", "flag": "node", "FDN_": "environment", "environment ": "default"}
                layer = next((it for start, it in kinds.items() if origin.startswith(start)), "file")
                # A part's text settings include webhooks and commands, whose credentials `redacted` cannot recognise.
                is_secret = key.partition(".")[0] in part_sections() and isinstance(value, str | tuple)
                value = MASK if is_secret else _without_credentials(value)
                own.append(LayerValue(layer, value, "argument" if origin == "default" else origin))
        return stacked(layers, released)

    def facts(self, path: str) -> dict[str, Any]:
        """Return the type and bounds of a setting."""
        field = field_of(path[4:])
        assert field is not None
        names = {"low": "ge", "high": "le", "choices": "choices"}
        bounds = {name: field.metadata[key] for key, name in names.items() if key in field.metadata}
        kind = getattr(field.type, "__name__", "")
        return {"type": kind, "secret": False, "per_node": True, "releasable": _is_releasable(path), **bounds}


def _is_releasable(path: str) -> bool:
    """Return whether a release can change the setting `fdn.KEY`."""
    field = field_of(path[4:])
    return path == LOG_LEVEL or (field is not None and field.type in (int, float) and path.split(".")[1] in _RELEASABLE)


def _without_credentials(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_without_credentials(each) for each in value]
    return redacted(value) if isinstance(value, str) else value


def at_next_start(keys: Collection[str]) -> list[str]:
    """Return the keys that take effect only at a node's next start."""
    return [key for key in keys if key.startswith("fdn.") and path_of(key) != LOG_LEVEL]
