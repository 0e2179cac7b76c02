"""The `journal` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import within
from fdn.settings.section import Section

__all__ = ("JournalSettings",)


@dataclass(frozen=True, eq=False, repr=False)
class JournalSettings(Section):
    """`journal`: the record of what changed."""

    KEY = "journal"

    # Number of entries of each kind that the node keeps, in memory and on disk. 0 keeps no journal.
    entries_per_kind: int = within(500, 0, 10_000)
