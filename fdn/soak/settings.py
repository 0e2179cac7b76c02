"""Selects which of the user's settings the soak's nodes inherit.

A soak node must never reach the user's real systems. A number or a choice cannot name an address, a file or a command,
so it is kept. Free text is kept only if this module lists its key. A setting that a later version adds is therefore
safe by default.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from fdn.settings.config_file import LoadedSettings, field_of
from fdn.settings.node import value_of

__all__ = ("as_toml", "split_settings")

_HARMLESS_TABLES: Final = ("services.", "streams.")
_HARMLESS_TEXT: Final = frozenset(
    {"tags", "warnings_off", "overlay.server_tag", "healing.enable"}
    | {"alerts.builtin", "alerts.quiet", "alerts.notices", "alerts.rules", "alerts.patterns"}
)
# The soak assigns each node's role itself.
_ROLES: Final = frozenset({"expect", "stateless", "consensus.witness", "streaming.stores", "tasks.runs"})
_EXTERNAL: Final = ("insecure", "metrics.public", "traces.opentelemetry", "federation.")


def split_settings(loaded: LoadedSettings) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the values that are kept, and the origin of each ignored setting. Both omit defaults."""
    kept, ignored = {}, {}
    for key, origin in loaded.origins.items():
        if origin == "default":
            continue
        value = value_of(loaded.settings, key)
        if _is_kept(key, value):
            kept[key] = value
        else:
            ignored[key] = origin
    return kept, ignored


def as_toml(values: Mapping[str, Any]) -> str:
    """Return a settings file with these values."""
    lines = []
    for key, value in values.items():
        path = ".".join(json.dumps(part, ensure_ascii=False) for part in key.split("."))
        lines.append(f"{path} = {value if isinstance(value, float) else json.dumps(value, ensure_ascii=False)}\n")
    return "".join(lines)


def _is_kept(key: str, value: Any) -> bool:
    if key in _ROLES or key.startswith(_EXTERNAL):
        return False
    if (key, value) == ("topology", "static"):  # its links name the user's nodes
        return False
    if key in _HARMLESS_TEXT or key.startswith(_HARMLESS_TABLES):
        return True
    field = field_of(key)
    return isinstance(value, int | float) or (field is not None and "choices" in field.metadata)
