"""The size from which a cluster counts as large. The control links read it before any protocol is imported."""

from typing import Final

__all__ = ("LARGE_MEMBERS",)

LARGE_MEMBERS: Final = 16  # other members, from which a cluster saves messages and connections
