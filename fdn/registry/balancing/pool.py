"""The load balancing pool of one service: the state of its instances, and the choice among them.

The module does no I/O. Its driver, `fdn.registry.balancing.load_balancer`, supplies the time and the outcomes of calls.
Two fields of a `Backend` give its state:

- In: `ejections` is 0. After each failure, `ejected_s` decides whether it goes out, and for how long.
- Out (ejected): `ejected_until` is set. When that time has passed, the instance goes on trial.
- On trial: `ejections` is not 0, but `ejected_until` is. The instance gets one call at a time. A success brings it in,
  and a failure may eject it again.

No timer runs. Each choice first advances the pool if `next_change_at` has passed. Pickers cache their eligible
instances, so every change of state must call `_changed`.
"""

import asyncio
import dataclasses
import functools
import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from fdn.errors import DeadlineExceeded, RemoteError, Unreachable, WorkerDied
from fdn.registry.balancing.backend import Backend, Backends
from fdn.registry.balancing.strategies import STRATEGIES, backend_of_key, by_free_capacity, round_robin
from fdn.runtime.data.send_options import Key
from fdn.settings.policy import Policy

__all__ = ("SHOWN_MAX", "BackendPool", "BackendTraits", "InstancePicker", "InstanceStats", "ObservingPicker")

# These errors count against an instance. `Overloaded` and an early refusal eject no instance, because the other
# instances would have to do its work as well.
_FAILURES: Final = (DeadlineExceeded, RemoteError, Unreachable, WorkerDied)
SHOWN_MAX: Final = 64  # most instances of one service in the statistics
_EJECT_FACTOR_MAX: Final = 10  # largest multiple of `eject_s`, for an instance that keeps failing


@dataclass(frozen=True, slots=True)
class BackendTraits:
    """The declared properties of an instance that load balancing uses."""

    weight: float = 1.0
    tags: Mapping[str, str] = dataclasses.field(default_factory=dict)
    concurrency: int = 0
    has_backlog: bool = False


@dataclass(frozen=True, slots=True)
class InstanceStats:
    """One instance, as this node sees it."""

    node: str  # the id of the instance: that of its serving client, or else of its node
    state: str  # in, out (ejected), or trial (one call at a time, until one succeeds or fails)
    calls: int  # calls in flight from this node to the instance
    latency_ms: float  # expected latency; 0 if unknown
    failures: int  # consecutive failed calls


class BackendPool:
    """The instances of one service, with their statistics and ejections.

    Args:
        now: The time of creation. Instances that are added at this time get no slow start.
        on_ejected: Called with each ejected instance and the seconds of its ejection; with 0 when it has recovered.

    Attributes:
        changes: Grows with each change of the eligible instances.
        next_change_at: When the next ejection or slow start ends.
        trials: Instances whose ejection has ended, and that have had no successful call since.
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

    def backend(self, node: str, traits: BackendTraits, now: float) -> Backend:
        """Return the instance with an id, with updated traits. Add it if it is new."""
        backend = self.backends.get(node)
        if backend is None:
            newcomer = now > self._began_at
            backend = Backend(node, traits.weight, now, self.policy.slow_start_s if newcomer else 0.0)
            self.backends[node] = backend
            self._changed()
        backend.full_weight = traits.weight
        backend.tags = traits.tags
        backend.concurrency = traits.concurrency
        backend.has_backlog = traits.has_backlog
        return backend

    def retain(self, nodes: Collection[str]) -> None:
        """Remove all instances but those with these ids."""
        gone = self.backends.keys() - nodes
        for node in gone:
            del self.backends[node]
        if gone:
            self._changed()

    def begin(self, node: str) -> Backend | None:
        """Count a call in flight, and return its instance; None if the pool has no instance with that id."""
        backend = self.backends.get(node)
        if backend is not None:
            backend.calls += 1
        return backend

    def end(self, backend: Backend, took_s: float, now: float, failed: bool | None) -> None:
        """Record the end of a call, and eject or restore its instance accordingly.

        Args:
            failed: Whether the outcome counts against the instance. None if there is no outcome, as when the caller
                gave up; `took_s` is then only a lower bound of the latency.
        """
        backend.calls -= 1
        if self.backends.get(backend.node) is not backend:
            return  # the instance was removed, and all its calls in flight have failed
        if failed is None:
            if took_s > backend.latency.at(now):
                backend.latency.observe(took_s, now)
        elif failed:
            # An instance that fails fast must not look fast, or it would attract all calls. So raise its latency.
            backend.latency.observe(max(took_s, 2.0 * backend.latency.at(now)), now)
            backend.failures += 1
            seconds = ejected_s(backend, self.backends.values(), self.policy)
            if seconds:
                backend.ejections += 1
                backend.ejected_until = now + seconds
                self._changed()
                self._on_ejected(backend, seconds)
        else:
            backend.latency.observe(took_s, now)
            backend.failures = 0
            if backend.ejections and not backend.ejected_until:
                # The instance was on trial, and this success restores it.
                backend.ejections = 0
                self._changed()
                self._on_ejected(backend, 0.0)

    def advance(self, now: float) -> None:
        """End the ejections and slow starts that are over. The ejected instances go on trial."""
        for backend in self.backends.values():
            if backend.ejected_until and backend.ejected_until <= now:
                backend.ejected_until = 0.0
            # called for its side effect: it ends a slow start that is over
            backend.weight(now)
        self._changed()

    def stats(self, now: float) -> tuple[InstanceStats, ...]:
        """Return the statistics of at most `SHOWN_MAX` instances: the failing ones first, then the busiest."""
        first = sorted(
            self.backends.values(), key=lambda backend: (-backend.ejections, -backend.failures, -backend.calls)
        )
        return tuple(
            InstanceStats(
                backend.node,
                "out" if backend.ejected_until else "trial" if backend.ejections else "in",
                backend.calls,
                round(backend.latency.at(now) * 1000, 3),
                backend.failures,
            )
            for backend in first[:SHOWN_MAX]
        )

    def _changed(self) -> None:
        """Count a change, so that the pickers refresh, and recompute `trials` and `next_change_at`."""
        self.changes += 1
        self.trials = tuple(
            backend for backend in self.backends.values() if backend.ejections and not backend.ejected_until
        )
        changes = [backend.ejected_until for backend in self.backends.values() if backend.ejected_until]
        changes += [backend.since + backend.slow_start_s for backend in self.backends.values() if backend.slow_start_s]
        self.next_change_at = min(changes, default=math.inf)


class InstancePicker:
    """The picker of one target: it chooses the next instance among those that serve the target.

    Args:
        pool: The pool of the target's service.
        backends: The instances that serve the target; at least one.
        policy: Supplies `balance` and `prefer`.
        clock: Returns the time, on the pool's clock.
    """

    def __init__(
        self,
        pool: BackendPool,
        backends: Sequence[Backend],
        policy: Policy,
        local_tags: Mapping[str, str],
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._pool = pool
        self._backends = backends
        self._choose = STRATEGIES[policy.balance]
        self._has_slots = any(backend.concurrency for backend in backends)
        if self._has_slots and self._choose is round_robin:
            self._choose = by_free_capacity
        self._by_key = policy.balance == "hash"
        # A tag, and its preferred value. Without one, instances that have this node's value are preferred.
        self._prefer, _, self._preferred_value = policy.prefer.partition("=")
        self._local_tags = local_tags
        self._clock = clock
        self._rng = rng
        self._seen = -1  # the value of `BackendPool.changes` for which `_usable` was computed
        # Start the round robin at a random position after each change, so that the first instance is not favoured.
        self._usable = Backends(backends, clock(), int(rng.random() * len(backends)))
        self.has_preference = bool(self._prefer)
        self.is_selective = self.has_preference or not self._usable.even

    @property
    def watch(self) -> Callable[[str, Any], None] | None:
        """The callback that observes each call (see `Balance`); None, because this picker observes no calls."""
        return None

    def next(self) -> str:
        """Return the instance for the next call. An idle instance on trial goes first."""
        now = self._refresh()
        for backend in self._pool.trials:
            if not backend.calls and backend in self._backends:
                return backend.node
        chosen = self._choose(self._usable, now, self._rng)
        if self._has_slots and not chosen.has_free_slot and (free := self._free()):
            chosen = self._choose(Backends(free, now, self._usable.turn), now, self._rng)
        return chosen.node

    def is_overbooked(self, instance: str) -> bool:
        """Return whether an instance has no free slot, although another one has."""
        backend = self._pool.backends.get(instance)
        return backend is not None and not backend.has_free_slot and bool(self._free())

    def _free(self) -> list[Backend]:
        return [backend for backend in self._usable if backend.has_free_slot]

    def next_but(self, avoid: Collection[str]) -> str:
        """Like `next`, but prefer an instance that is not in `avoid`."""
        now = self._refresh()
        others = [backend for backend in self._usable if backend.node not in avoid]
        # Prefer an ejected or distant instance to one that has just failed.
        others = others or [backend for backend in self._backends if backend.node not in avoid] or self._usable
        others = [backend for backend in others if backend.has_free_slot] or others
        return self._choose(Backends(others, now, int(self._rng.random() * len(others))), now, self._rng).node

    def of_key(self, key: Key) -> str | None:
        """Return the instance for a call with this key.

        Unless the policy is `hash`, return None, so that the default hashing of keys applies.
        """
        if not self._by_key:
            return None
        now = self._refresh()  # it may replace `_usable`
        return backend_of_key(key, self._usable, now).node

    def _refresh(self) -> float:
        """Bring the pool and the eligible instances up to date, and return the time."""
        now = self._clock()
        pool = self._pool
        if now >= pool.next_change_at:
            pool.advance(now)
        if self._seen != pool.changes:
            self._seen = pool.changes
            self._usable = Backends(self._eligible(), now, self._usable.turn)
        return now

    def _eligible(self) -> Sequence[Backend]:
        """Return the instances that are neither ejected nor on trial, and of those the ones with the preferred tag.

        A filter that would leave no instance is skipped.
        """
        healthy = [backend for backend in self._backends if not backend.ejections] or self._backends
        value = self._preferred_value or self._local_tags.get(self._prefer)
        if value is None:
            return healthy
        return [backend for backend in healthy if backend.tags.get(self._prefer) == value] or healthy


class ObservingPicker(InstancePicker):
    """A picker that also reports the outcome of each call to its pool."""

    @property
    def watch(self) -> "Callable[[str, asyncio.Future[Any]], None]":
        """The callback that observes each call; see `BalancingPolicy`."""
        return self._on_call

    def _on_call(self, node: str, reply: "asyncio.Future[Any]") -> None:
        backend = self._pool.begin(node)
        if backend is not None:
            reply.add_done_callback(functools.partial(self._on_reply, backend, self._clock()))

    def _on_reply(self, backend: Backend, began_at: float, reply: "asyncio.Future[Any]") -> None:
        now = self._clock()
        failed = None
        # `failed` stays None (no outcome) for a cancelled call, and for an error whose `facts` mark an early refusal.
        if not reply.cancelled() and "refused_early" not in getattr(reply.exception(), "facts", ()):
            failed = isinstance(reply.exception(), _FAILURES)
        self._pool.end(backend, now - began_at, now, failed)
        if failed is False and reply.exception() is None and isinstance(stream_end := reply.result(), asyncio.Future):
            backend.streams += 1
            stream_end.add_done_callback(functools.partial(self._on_stream_end, backend))

    @staticmethod
    def _on_stream_end(backend: Backend, stream_end: "asyncio.Future[None]") -> None:
        backend.streams -= 1


def ejected_s(backend: Backend, backends: Collection[Backend], policy: Policy) -> float:
    """Return the seconds for which to eject an instance that has just failed; 0 to keep it.

    These are passive health checks on real calls, like the consecutive errors of Envoy's outlier detection. An instance
    is not an outlier if all the others fail too. The whole service is then failing, which its circuit breaker handles,
    and ejections would only overload the remaining instances. For the same reason, the share of ejected instances is
    bounded.

    Args:
        backend: The instance, with this failure already counted.
        backends: All instances of the service, including `backend`.
    """
    if backend.ejected_until or not policy.eject_after:
        return 0.0
    if backend.failures < (1 if backend.ejections else policy.eject_after):  # on trial, one failure is enough
        return 0.0
    out = sum(1 for one in backends if one.ejected_until)
    if out + 1 > policy.eject_share_max * len(backends):
        return 0.0
    if not any(one.failures == 0 for one in backends if not one.ejected_until):
        return 0.0
    return policy.eject_s * min(backend.ejections + 1, _EJECT_FACTOR_MAX)
