"""Numbers for the requests of one process.

A node's id outlives its process, and so do the answers that are on their way to that id. A count that starts at 1
would give those answers to the next process.
"""

import itertools
import random
from collections.abc import Iterator

__all__ = ("number_at", "process_numbers")


def process_numbers(rng: random.Random) -> Iterator[int]:
    """Return rising positive numbers that no other process of this node uses. Any thread may take the next one."""
    return itertools.count((rng.getrandbits(64) >> 2) + 1)  # 62 bits: the count stays a machine word


def number_at(started_at: float) -> int:
    """Return the first number of a count that must rise above the counts of the node's earlier processes.

    A receiver orders such numbers after the boot generation, which an older copy of a data directory repeats.
    """
    return round(started_at * 1e6)
