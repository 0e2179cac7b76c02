"""Reads the setting `warnings_off`, which `docs/how-to/troubleshooting.md` explains. `problems` holds the problems."""

from collections.abc import Iterable

from fdn.errors import ConfigError
from fdn.values.text import split_list

__all__ = ("checked_ids",)


def checked_ids(given: object) -> tuple[str, ...]:
    """Return the entries of `warnings_off` as normalised ids. A string is split at its commas.

    An id may name no warning, because stored settings outlive the warnings that they list.

    Raises:
        ConfigError: The value is neither text nor a list.
    """
    if not isinstance(given, Iterable):
        raise ConfigError(f"warnings_off = {given!r}: expected the ids of warnings", key="warnings_off")
    entries = split_list(given) if isinstance(given, str) else given
    return tuple(str(entry).strip().lower().replace("-", "_") for entry in entries)
