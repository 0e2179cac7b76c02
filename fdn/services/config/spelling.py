"""Finds the misspelt names in `[config.SECTION]` and `FDN_CONFIG__*`, so that a node refuses them at its start.

Old and new code share one file during a deployment. An unknown name is thus refused only if it is close to a declared
name that no source sets.
"""

import difflib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from fdn.errors import ConfigError, Error
from fdn.services.config.layers import field_path
from fdn.services.config.schema import ConfigSchema, imported_sections
from fdn.settings.config_file import live_sections, live_values

__all__ = ("check_spelling",)

_CLOSENESS_MIN: Final = 0.75


def check_spelling(files: Sequence[Path], env: Mapping[str, str]) -> None:
    """Check the local values of all imported `fdn.Config` classes.

    Raises:
        ConfigError: A section or a field is misspelt.
    """
    declared = imported_sections()
    written = live_sections(files, env)
    for name, source in written.items():
        if name not in declared:
            _refuse_near_miss(name, declared.keys() - written.keys(), source)
            continue
        try:
            schema = ConfigSchema(declared[name])
        except Error:
            continue  # the section's first use reports an invalid class
        sources = {path: where for _, path, _, where in live_values(schema.groups, files, env)}
        unset = schema.fields.keys() - {field_path(path, schema.fields) for path in sources}
        for path, where in sources.items():
            if not field_path(path, schema.fields):
                _refuse_near_miss(path, unset, where, prefix=f"{name}.")


def _refuse_near_miss(name: str, unset: Collection[str], source: str, prefix: str = "") -> None:
    """Compare the names without their common `prefix`, which would make any two look alike."""
    ends = {it.removeprefix(prefix).lower(): it for it in unset}
    for near in difflib.get_close_matches(name.removeprefix(prefix).lower(), ends, 1, _CLOSENESS_MIN):
        raise ConfigError(
            f"{source}: no class declares {name}",
            hint=f"did you mean {ends[near]}? If both names are right, set {ends[near]} too",
            key=name,
        )
