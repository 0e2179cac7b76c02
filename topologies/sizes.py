"""The size from which a cluster counts as large. The control links read it before any protocol is imported."""

from typing import Final

__all__ = ("HUGE_MEMBERS", "LARGE_MEMBERS")

LARGE_MEMBERS: Final = 16  # other members, from which a cluster saves messages and connections
HUGE_MEMBERS: Final = 128  # from which a crowd alone makes a node save work, as a lack of processors does
