"""The load balancing strategies: one function for each `Policy.balance`, which picks an instance.

Each gets the eligible instances (at least one), the time, and a source of randomness. None blocks, and all state is
kept in the backends.

| name | algorithm |
|---|---|
| round-robin | nginx's smooth weighted round robin (its commit 52327e0627f4 explains it) |
| round-robin, with serving clients | the same, among the instances with free capacity |
| random | weighted random choice |
| least-loaded | join the shortest queue, as one caller sees it; HAProxy's `leastconn` |
| p2c | Mitzenmacher, The Power of Two Choices in Randomized Load Balancing, 2001 |
| peak-ewma | two random choices, compared by expected waiting time, as in Finagle |
| hash | see `backend_of_key`; a call without a key uses round robin |
"""

import math
import operator
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeAlias

from fdn.registry.balancing.backend import Backend, Backends
from fdn.runtime.data.send_options import Key, rank_by

__all__ = (
    "STRATEGIES",
    "Strategy",
    "backend_of_key",
    "by_free_capacity",
    "least_loaded",
    "peak_ewma",
    "power_of_two_choices",
    "round_robin",
    "weighted_random",
)

Strategy: TypeAlias = Callable[[Backends, float, random.Random], Backend]
_UNKNOWN_LATENCY_S: Final = 60.0  # assumed wait per call in flight, at an instance without a latency sample
_credit_of = operator.attrgetter("credit")
_SCANNED_MAX: Final = 32  # among more instances, two are compared before all are
_LOAD_RATIO_MAX: Final = 2  # an instance with more than this multiple of the least load is skipped
_OWED_TURNS_MAX: Final = 8  # the skipped turns that an instance makes up for
LOAD_MAX: Final = 1.25  # the paper's c: the bound as a multiple of an instance's weighted share


def round_robin(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick by smooth weighted round robin: weights 5, 1, 1 give a a b a c a a, not a a a a a b c.

    Each instance gains its weight as credit. The one with the most credit is next, and pays the sum of all weights.
    """
    if backends.even:
        backends.turn = turn = (backends.turn + 1) % len(backends)
        return backends[turn]
    return _by_credit(backends, now)


def by_free_capacity(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick in turn, by weight, but skip an instance that is full or far busier than another one.

    A skipped instance keeps some of its turns, so equal instances get equal shares, whatever their distance.
    """
    if backends.even and len(backends) > _SCANNED_MAX:
        one, other = round_robin(backends, now, rng), weighted_random(backends, now, rng)
        chosen = one if one.has_free_slot and one.load(now) <= _LOAD_RATIO_MAX * other.load(now) else other
        if chosen.has_free_slot:
            return chosen
    weights = [backend.weight(now) for backend in backends]
    free = [
        ((it.calls + it.streams) / weight, it) for it, weight in zip(backends, weights, strict=True) if it.has_free_slot
    ]
    if not free:  # the shortest queue per slot
        free = [((it.calls + it.streams) / (it.concurrency or 1), it) for it in backends]
        limit = min([load for load, _ in free])
    else:
        limit = _LOAD_RATIO_MAX * min([load for load, _ in free])
    credit_max, gained = _OWED_TURNS_MAX * sum(weights), 0.0
    for backend, weight in zip(backends, weights, strict=True):
        if backend.credit < credit_max:
            backend.credit += weight
            gained += weight
    chosen = max([it for load, it in free if load <= limit], key=_credit_of)
    chosen.credit -= gained
    return chosen


def weighted_random(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick a random instance, by weight."""
    if backends.even:
        return backends[int(rng.random() * len(backends))]
    return rng.choices(backends, [backend.weight(now) for backend in backends])[0]


def least_loaded(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick the instance with the fewest open calls and streams per weight. Round robin breaks ties."""
    loads = [backend.load(now) for backend in backends]
    least = min(loads)
    tied = [backend for backend, load in zip(backends, loads, strict=True) if load == least]
    if not backends.even:
        return _by_credit(tied, now)
    backends.turn += 1
    return tied[backends.turn % len(tied)]


def power_of_two_choices(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick two random instances, and return the one with fewer open calls and streams per weight.

    That is nearly as good as the least loaded of all, and inspects only two. Callers with the same information also do
    not all rush to the same instance.
    """
    one, other = _draw_two(backends, now, rng)
    return other if other.load(now) < one.load(now) else one


def peak_ewma(backends: Backends, now: float, rng: random.Random) -> Backend:
    """Pick two random instances, and return the one with the lower expected wait: its latency, scaled by its load."""
    one, other = _draw_two(backends, now, rng)
    return other if _wait_s(other, now) < _wait_s(one, now) else one


STRATEGIES: Final[Mapping[str, Strategy]] = {
    "round-robin": round_robin,
    "random": weighted_random,
    "least-loaded": least_loaded,
    "p2c": power_of_two_choices,
    "peak-ewma": peak_ewma,
    "hash": round_robin,
}


def backend_of_key(key: Key, backends: Backends, now: float) -> Backend:
    """Pick by consistent hashing with bounded loads: the key's highest-ranked instance that is below its bound.

    Mirrokni, Thorup and Zadimoghaddam, Consistent Hashing with Bounded Loads, 2018: no instance gets more than c times
    the mean load. The excess goes to the next instance in the key's own order. The paper walks along a ring. Here the
    order is that of rendezvous hashing, as for every other message with a key (`fdn.runtime.data.send_options`). A key
    thus has the same first instance with and without the bound, and no table has to be rebuilt after a change.

    Open streams do not count towards the bound, because they would drive keys from their instance.
    """
    rank = rank_by(key)
    first = max(backends, key=lambda backend: rank(backend.node))
    calls = sum(backend.calls for backend in backends) + 1
    each = LOAD_MAX * calls / sum(backend.weight(now) for backend in backends)
    if first.calls < math.ceil(each * first.weight(now)):
        return first
    order = sorted(backends, key=lambda backend: rank(backend.node), reverse=True)
    # One always exists, because the bounds add up to more than the calls in flight.
    return next((backend for backend in order if backend.calls < math.ceil(each * backend.weight(now))), first)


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
        return _UNKNOWN_LATENCY_S * backend.calls  # allow one call to measure the latency, before sending more
    # Among idle instances the weight counts only in the random draw, and not a second time here.
    return latency_s * (1.0 + backend.load(now))


def _draw_two(backends: Backends, now: float, rng: random.Random) -> tuple[Backend, Backend]:
    """Draw two different instances, the first by weight. A sole instance is returned twice."""
    count = len(backends)
    one = weighted_random(backends, now, rng)
    if count == 1:
        return one, one
    other = backends[int(rng.random() * count)]
    while other is one:
        other = backends[int(rng.random() * count)]
    return one, other
