"""Request ids and sequence numbers that do not repeat when a node restarts.

A node keeps its id across restarts, so replies to its previous process may still be in flight. If each process counted
from 1, the new process would mistake those replies for its own.
"""

import itertools
import random
from collections.abc import Iterator

__all__ = ("first_sequence_number", "request_id_counter")


def request_id_counter(rng: random.Random) -> Iterator[int]:
    """Return a counter of positive request ids. Its random start keeps it apart from the node's other processes.

    Any thread may take the next id.
    """
    return itertools.count((rng.getrandbits(64) >> 2) + 1)  # 62 bits, so that the ids fit a machine word


def first_sequence_number(started_at: float) -> int:
    """Return the first number of a sequence that must exceed the numbers of the node's earlier processes.

    The number is the start time in microseconds. A receiver compares the boot generation first, but a node that starts
    from an older copy of its data directory repeats a generation.
    """
    return round(started_at * 1e6)
