"""The memory limits of a node's actors: `actors.active_max` and `actors.active_bytes_max`.

At a limit, idle saved actors are evicted by approximate LRU. Running alarms get only a share of the count, so that they
cannot crowd out calls.
"""

import collections
import contextlib
import itertools
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from fdn.errors import Overloaded

if TYPE_CHECKING:
    from fdn.services.actors.activation import Activation
    from fdn.services.actors.actor_host import ActorHost

__all__ = ("ActorLimits",)

_SAMPLE: Final = 8  # actors sampled from each class; the least recently used one is evicted
_SAMPLES_MAX: Final = 64
_EVICTING_SHARE: Final = 0.25  # of `active_max`: evicted actors that are still being released, beyond the limit
_ALARM_SHARE: Final = 0.5


class ActorLimits:
    """The limits that the actor classes of one node share."""

    def __init__(self, hosts: Mapping[str, "ActorHost"], active_max: int, bytes_max: int) -> None:
        self._hosts = hosts
        self._active_max = active_max
        self._bytes_max = bytes_max
        self._sizes: dict[Activation, int] = {}  # the evictable actors that are not being evicted
        self._size = 0
        self._evicting = 0
        self._running_alarms = collections.Counter[str]()

    def try_admit(self) -> bool:
        """Return whether one more actor may start. At the limit, evict an idle actor for it."""
        if sum(len(host.active) for host in self._hosts.values()) - self._evicting < self._active_max:
            return True
        return self._evict_one()

    def on_resized(self, activation: "Activation", size: int) -> None:
        """Record an actor's size in bytes, and evict idle actors until the node is within its limit."""
        self._size += size - self._sizes.get(activation, 0)
        self._sizes[activation] = size
        while self._size > self._bytes_max and self._evict_one():
            pass

    def forget(self, activation: "Activation") -> None:
        """Stop counting the bytes of an actor that leaves memory."""
        self._size -= self._sizes.pop(activation, 0)

    @contextlib.contextmanager
    def alarm_slot(self, kind: str) -> Iterator[None]:
        """Reserve a slot of the limit while an actor's alarms run. Each saved class has an equal share.

        Raises:
            Overloaded: The class's alarms already use their whole share. The partition's leader retries.
        """
        classes = max(1, sum(host.declared.is_saved for host in self._hosts.values()))
        if self._running_alarms[kind] >= max(1, _ALARM_SHARE * self._active_max / classes):
            raise Overloaded(f"running alarms of {kind} take their share of actors.active_max={self._active_max}")
        self._running_alarms[kind] += 1
        try:
            yield
        finally:
            self._running_alarms[kind] -= 1

    def _evict_one(self) -> bool:
        if self._evicting >= max(1, _EVICTING_SHARE * self._active_max) or (idle := self._find_idle()) is None:
            return False
        idle.leave()
        self.forget(idle)
        self._evicting += 1
        idle.task.add_done_callback(self._on_evicted)
        return True

    def _on_evicted(self, task: object) -> None:
        self._evicting -= 1

    def _find_idle(self) -> "Activation | None":
        """Return the least recently used idle actor of a sample, or None.

        The sample is the front of each class's activations, and rotates to their end. Unsaved actors are never evicted,
        because they would lose their state.
        """
        hosts = [it for it in self._hosts.values() if it.declared.is_saved and it.declared.idle_s is not None]
        for _ in range(_SAMPLES_MAX):
            idle = []
            for host in hosts:
                for each in list(itertools.islice(host.active.values(), _SAMPLE)):
                    host.active[each.key] = host.active.pop(each.key)
                    if each.record is not None and not (each.open_calls or each.running or each.is_leaving):
                        idle.append(each)
            if idle or all(len(host.active) <= _SAMPLE for host in hosts):
                return min(idle, key=lambda it: it.used_at, default=None)
        return None
