"""Numbers for the requests of one process.

A node's id outlives its process, and so do the answers that are on their way to that id. A count that starts at 1
would give those answers to the next process.
"""

import itertools
import random
from collections.abc import Iterator

__all__ = ("process_numbers",)


def process_numbers(rng: random.Random) -> Iterator[int]:
    """Return rising positive numbers that no other process of this node uses. Any thread may take the next one."""
    return itertools.count((rng.getrandbits(64) >> 2) + 1)  # 62 bits: the count stays a machine word
