"""Consistent hashing with bounded loads: a key stays with its instance, unless that instance is far above the mean
load.

Mirrokni, Thorup and Zadimoghaddam, Consistent Hashing with Bounded Loads, 2018: no instance gets more than c times the
mean; what is above it goes to the next one in the key's own order. They walk along a ring; here the order is that of
rendezvous hashing, as for every other message with a key (`fdn.runtime.data.send_options`), so that a key has the same
first instance with and without the bound, and there is no table to be made anew with each change.
"""

import math
from typing import Final

from fdn.registry.balancing.backend import Backend, Backends
from fdn.runtime.data.send_options import Key, rank_by

__all__ = ("LOAD_MAX", "backend_of_key")

LOAD_MAX: Final = 1.25  # c: times its share


def backend_of_key(key: Key, backends: Backends, now: float) -> Backend:
    """The instance for a call of this key."""
    rank = rank_by(key)
    first = max(backends, key=lambda backend: rank(backend.node))
    calls = sum(backend.calls for backend in backends) + 1
    each = LOAD_MAX * calls / sum(backend.weight(now) for backend in backends)
    if first.calls < math.ceil(each * first.weight(now)):
        return first
    order = sorted(backends, key=lambda backend: rank(backend.node), reverse=True)
    # There is always one: were all at their bound, they would have more calls than there are.
    return next((backend for backend in order if backend.calls < math.ceil(each * backend.weight(now))), first)
