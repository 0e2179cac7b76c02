"""The `notes` section of the settings."""

import dataclasses

__all__ = ("NotesSettings",)


@dataclasses.dataclass(frozen=True)
class NotesSettings:
    """`notes`: one note for each node."""

    KEY = "notes"

    # The folder to which a node saves its note when it drains.
    folder: str = "."
