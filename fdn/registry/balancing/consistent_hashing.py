"""Consistent hashing with bounded loads: a key stays with its instance, unless that instance is overloaded.

Mirrokni, Thorup and Zadimoghaddam, Consistent Hashing with Bounded Loads, 2018: no instance gets more than c times the
mean load. The excess goes to the next instance in the key's own order. The paper walks along a ring. Here the order is
that of rendezvous hashing, as for every other message with a key (`fdn.runtime.data.send_options`). A key thus has the
same first instance with and without the bound, and no table has to be rebuilt after a change.

Open streams do not count towards the bound, because they would drive keys from their instance.
"""

import math
from typing import Final

from fdn.registry.balancing.backend import Backend, Backends
from fdn.runtime.data.send_options import Key, rank_by

__all__ = ("LOAD_MAX", "backend_of_key")

LOAD_MAX: Final = 1.25  # the paper's c: the bound as a multiple of an instance's weighted share


def backend_of_key(key: Key, backends: Backends, now: float) -> Backend:
    """Return the highest-ranked instance for this key that is below its load bound."""
    rank = rank_by(key)
    first = max(backends, key=lambda backend: rank(backend.node))
    calls = sum(backend.calls for backend in backends) + 1
    each = LOAD_MAX * calls / sum(backend.weight(now) for backend in backends)
    if first.calls < math.ceil(each * first.weight(now)):
        return first
    order = sorted(backends, key=lambda backend: rank(backend.node), reverse=True)
    # One always exists, because the bounds add up to more than the calls in flight.
    return next((backend for backend in order if backend.calls < math.ceil(each * backend.weight(now))), first)
