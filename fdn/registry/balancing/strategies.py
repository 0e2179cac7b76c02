"""The load balancing strategies: one function for each `Policy.balance`, which picks an instance.

Each is handed the eligible instances (at least one), the time, and a source of randomness. None waits, and none keeps
anything beside what stands in the backends.

| name | after |
|---|---|
| round-robin | nginx's smooth weighted round robin (its commit 52327e0627f4 explains it) |
| random | |
| least-loaded | join the shortest queue, as one caller sees it; HAProxy's `leastconn` |
| p2c | Mitzenmacher, The Power of Two Choices in Randomized Load Balancing, 2001 |
| peak-ewma | the same over expected waiting times, as in Finagle |
| hash | see `fdn.registry.balancing.keys`; what has no key goes by turns |
"""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeAlias

from fdn.registry.balancing.backend import Backend, Backends

__all__ = ("STRATEGIES", "Strategy", "by_turns", "expected_first", "least_loaded", "lighter_of_two", "random_one")

Strategy: TypeAlias = Callable[[Backends, float, random.Random], Backend]
_UNKNOWN_S: Final = 60.0  # for each call that is under way where none has been answered yet


def by_turns(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Each as often as its weight says, and those turns spread evenly: 5, 1, 1 gives a a b a c a a, not a a a a a b c.

    Each instance gains its weight as credit. The one with the most credit is next, and pays the sum of all weights.
    """
    if backends.even:
        backends.turn = turn = (backends.turn + 1) % len(backends)
        return backends[turn]
    return _by_credit(backends, now)


def random_one(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick a random instance, by weight."""
    if backends.even:
        return backends[int(rng.random() * len(backends))]
    return rng.choices(backends, [backend.weight(now) for backend in backends])[0]


def least_loaded(backends: Backends, now: float, rng: random.Random) -> Backend:
    """The one with the fewest calls for its weight; by turns among equals."""
    loads = [backend.calls / backend.weight(now) for backend in backends]
    least = min(loads)
    tied = [backend for backend, load in zip(backends, loads, strict=True) if load == least]
    if not backends.even:
        return _by_credit(tied, now)
    backends.turn += 1
    return tied[backends.turn % len(tied)]


def lighter_of_two(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Of two at random, the one with fewer calls for its weight.

    Nearly as good as the least loaded of all, at the cost of two looks; and callers that know the same do not all run
    to the same instance.
    """
    one, other = _two(backends, now, rng)
    return other if other.calls / other.weight(now) < one.calls / one.weight(now) else one


def expected_first(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Of two at random, the one that is expected to answer first: its usual time, for each call that waits there."""
    one, other = _two(backends, now, rng)
    return other if _wait_s(other, now) < _wait_s(one, now) else one


STRATEGIES: Final[Mapping[str, Strategy]] = {
    "round-robin": by_turns,
    "random": random_one,
    "least-loaded": least_loaded,
    "p2c": lighter_of_two,
    "peak-ewma": expected_first,
    "hash": by_turns,
}


def _by_credit(backends: Sequence[Backend], now: float) -> Backend:
    best, most, total = backends[0], float("-inf"), 0.0
    for backend in backends:
        weight = backend.weight(now)
        total += weight
        backend.credit = credit = backend.credit + weight
        if credit > most:
            best, most = backend, credit
    best.credit -= total
    return best


def _wait_s(backend: Backend, now: float) -> float:
    latency_s = backend.latency.at(now)
    if not latency_s:
        return _UNKNOWN_S * backend.calls  # one call finds out, before there are more
    # While none is busy the weights decide by how often each is drawn, and not a second time here.
    return latency_s * (1.0 + backend.calls / backend.weight(now))


def _two(backends: Backends, now: float, rng: random.Random) -> tuple[Backend, Backend]:
    """Two different ones, the first by weight; the same twice if there is but one."""
    count = len(backends)
    one = random_one(backends, now, rng)
    if count == 1:
        return one, one
    other = backends[int(rng.random() * count)]
    while other is one:
        other = backends[int(rng.random() * count)]
    return one, other
