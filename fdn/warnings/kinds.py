"""The declaration of a kind of warning, and the list of all kinds."""

import importlib
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, TypeAlias

from fdn.errors import ConfigError
from fdn.values.text import split_list

__all__ = ("AREAS", "Warn", "WarningKind", "checked_ids", "kinds_of")

# The modules of this package that declare kinds, with their headings in the reference.
AREAS: Final = {
    "messages": "Calls and events",
    "state": "Streams and shared state",
    "testing": "Tests in memory",
}


class WarningKind(NamedTuple):
    """One kind of case in which fdn's behaviour differs from what a program has requested.

    Attributes:
        id: The name that `warnings_off` takes. The fix of a case deletes its kind.
        harm: The condition and its effect, in whole sentences, for the reference.
        remedy: How to correct the program: an imperative in lower case, without a full stop.
        is_refused: Whether the setting `strict` refuses the request.
    """

    id: str
    harm: str
    remedy: str
    is_refused: bool = False

    @property
    def never_refused(self) -> "WarningKind":
        """A copy of this kind that `strict` does not refuse, for an occurrence that may be harmless."""
        return self._replace(is_refused=False)

    def line(self, sentence: str) -> str:
        """Return the log line of one occurrence."""
        return f"{sentence}; {self.remedy} [fdn warning {self.id}]"


Warn: TypeAlias = Callable[[WarningKind, str, str], None]  # such as `WarningLog.warn`: the kind, the place, the detail


def kinds_of(area: str) -> list[WarningKind]:
    """Return the kinds of one of `AREAS`, sorted by id."""
    declared = vars(importlib.import_module(f"{__package__}.{area}")).values()
    return sorted(kind for kind in declared if isinstance(kind, WarningKind))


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
