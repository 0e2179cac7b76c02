"""The load balancing pool of one service: the state of its instances, and the choice among them.

All is values and times handed in: `fdn.registry.balancing.service` brings both from the node.
"""

import dataclasses
import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from fdn._dataclass import dataclass
from fdn.registry.balancing.backend import Backend, Backends
from fdn.registry.balancing.keys import backend_of_key
from fdn.registry.balancing.outliers import ejected_s
from fdn.registry.balancing.strategies import STRATEGIES
from fdn.runtime.data.send_options import Key
from fdn.settings.policy import Policy

__all__ = ("SHOWN_MAX", "Choice", "InstanceStats", "Pool", "Traits")

SHOWN_MAX: Final = 64  # instances of one service, in counters


@dataclass(frozen=True, slots=True)
class Traits:
    """What is known of an instance without asking it."""

    weight: float = 1.0
    tags: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class InstanceStats:
    """One instance, as this node sees it."""

    node: str
    state: str  # in, out (ejected), or trial (one call at a time, whose outcome decides)
    calls: int  # calls in flight from this node to the instance
    latency_ms: float  # expected latency; 0 if unknown
    failures: int  # consecutive failed calls


class Pool:
    """The instances of one service, with their statistics and ejections.

    Args:
        policy: What holds for the service.
        now: Instances that are there from the start are no newcomers.
        on_ejected: Told of each instance that is left out, and for how many seconds; 0 says that it is back.

    Attributes:
        backends: By node id.
        changes: Grows with each change of the eligible instances.
        next_change_at: When the next of them is on trial, or no newcomer any more.
        trials: Instances whose ejection has ended, and that have not answered since.
    """

    def __init__(
        self, policy: Policy, now: float, on_ejected: Callable[[Backend, float], None] = lambda backend, seconds: None
    ) -> None:
        self.policy = policy
        self.backends: dict[str, Backend] = {}
        self.changes = 0
        self.next_change_at = math.inf
        self.trials: tuple[Backend, ...] = ()
        self._began_at = now
        self._on_ejected = on_ejected

    def backend(self, node: str, traits: Traits, now: float) -> Backend:
        """The instance on a node, which may be a new one."""
        backend = self.backends.get(node)
        if backend is None:
            newcomer = now > self._began_at
            backend = Backend(node, traits.weight, now, self.policy.slow_start_s if newcomer else 0.0)
            self.backends[node] = backend
            self._changed()
        backend.weigh(traits.weight)
        backend.tags = traits.tags
        return backend

    def keep(self, nodes: Collection[str]) -> None:
        """Forget those that are not on these nodes."""
        gone = self.backends.keys() - nodes
        for node in gone:
            del self.backends[node]
        if gone:
            self._changed()

    def begin(self, node: str) -> Backend | None:
        """A call to an instance is under way; None if it is none of ours."""
        backend = self.backends.get(node)
        if backend is not None:
            backend.calls += 1
        return backend

    def end(self, backend: Backend, took_s: float, now: float, failed: bool | None) -> None:
        """A call has ended.

        Args:
            failed: Whether that speaks against the instance; None if its caller gave up, which says nothing but that it
                has taken so long.
        """
        backend.calls -= 1
        if self.backends.get(backend.node) is not backend:
            return  # it is gone, and all that was under way there has failed
        if failed is None:
            if took_s > backend.latency.at(now):
                backend.latency.hear(took_s, now)
        elif failed:
            # What fails fast must not look fast, or it would draw all calls: it counts as slower than before.
            backend.latency.hear(max(took_s, 2.0 * backend.latency.at(now)), now)
            backend.failures += 1
            seconds = ejected_s(backend, self.backends.values(), self.policy)
            if seconds:
                backend.ejections += 1
                backend.back_at = now + seconds
                self._changed()
                self._on_ejected(backend, seconds)
        else:
            backend.latency.hear(took_s, now)
            backend.failures = 0
            if backend.ejections and not backend.back_at:
                backend.ejections = 0
                self._changed()
                self._on_ejected(backend, 0.0)

    def look(self, now: float) -> None:
        """Put those on trial that have been left out for long enough; newcomers may have become like the others."""
        for backend in self.backends.values():
            if backend.back_at and backend.back_at <= now:
                backend.back_at = 0.0
            backend.weight(now)
        self._changed()

    def stats(self, now: float) -> tuple[InstanceStats, ...]:
        """How they do: those with troubles first, then the busiest; at most `SHOWN_MAX`."""
        first = sorted(
            self.backends.values(), key=lambda backend: (-backend.ejections, -backend.failures, -backend.calls)
        )
        return tuple(
            InstanceStats(
                backend.node,
                "out" if backend.back_at else "trial" if backend.ejections else "in",
                backend.calls,
                round(backend.latency.at(now) * 1000, 3),
                backend.failures,
            )
            for backend in first[:SHOWN_MAX]
        )

    def _changed(self) -> None:
        self.changes += 1
        self.trials = tuple(backend for backend in self.backends.values() if backend.ejections and not backend.back_at)
        changes = [backend.back_at for backend in self.backends.values() if backend.back_at]
        changes += [backend.since + backend.slow_start_s for backend in self.backends.values() if backend.slow_start_s]
        self.next_change_at = min(changes, default=math.inf)


class Choice:
    """Picks the next instance among those that serve one target.

    Args:
        pool: Of its service.
        backends: Of those that serve it; at least one.
        policy: Whose `balance` and `prefer` count.
        home: The tags of our own node.
        clock: Tells the time that the pool goes by.
        rng: The source of randomness.
    """

    def __init__(
        self,
        pool: Pool,
        backends: Sequence[Backend],
        policy: Policy,
        home: Mapping[str, str],
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._pool = pool
        self._backends = backends
        self._choose = STRATEGIES[policy.balance]
        self._by_key = policy.balance == "hash"
        self._prefer = policy.prefer
        self._home = home
        self._clock = clock
        self._rng = rng
        self._seen = -1  # the pool's changes
        # Turns begin elsewhere with each change of the cluster, so that the first in order is not favoured.
        self._usable = Backends(backends, clock(), int(rng.random() * len(backends)))

    @property
    def watch(self) -> Callable[[str, Any], None] | None:
        """See `Balance`. Calls are not watched."""
        return None

    def next(self) -> str:
        """The node that is asked next."""
        now = self._look()
        for backend in self._pool.trials:
            if not backend.calls and backend in self._backends:
                return backend.node
        return self._choose(self._usable, now, self._rng).node

    def next_but(self, avoid: Collection[str]) -> str:
        """Like `next`, but prefer a node that is not in `avoid`."""
        now = self._look()
        others = [backend for backend in self._usable if backend.node not in avoid]
        # Rather one that was left out, or is far away, than one that has just failed.
        others = others or [backend for backend in self._backends if backend.node not in avoid] or self._usable
        return self._choose(Backends(others, now, int(self._rng.random() * len(others))), now, self._rng).node

    def of_key(self, key: Key) -> str | None:
        """The node for a call with this key; None leaves it to what holds for every key."""
        return backend_of_key(key, self._usable, self._look()).node if self._by_key else None

    def _look(self) -> float:
        now = self._clock()
        pool = self._pool
        if now >= pool.next_change_at:
            pool.look(now)
        if self._seen != pool.changes:
            self._seen = pool.changes
            self._usable = Backends(self._those_that_are_well(), now, self._usable.turn)
        return now

    def _those_that_are_well(self) -> Sequence[Backend]:
        well = [backend for backend in self._backends if not backend.ejections] or self._backends
        value = self._home.get(self._prefer)
        if value is None:
            return well
        return [backend for backend in well if backend.tags.get(self._prefer) == value] or well
