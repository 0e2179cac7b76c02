"""The sizes from which a cluster counts as large or huge.

They have their own module because the control links read them before any protocol is imported.
"""

from typing import Final

__all__ = ("HUGE_MEMBERS", "LARGE_MEMBERS")

LARGE_MEMBERS: Final = 16  # from this many other members, a cluster economises on messages and connections
HUGE_MEMBERS: Final = 128  # above this many, a join storm alone makes a node save work, as CPU starvation does
