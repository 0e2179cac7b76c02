"""A caller's state for each instance of a service: weight, open calls, latency and failures."""

import math
from collections.abc import Iterable, Mapping
from typing import Final

__all__ = ("Backend", "Backends", "PeakEwma")

_SLOW_START_SHARE_MIN: Final = 0.1  # share of its weight with which an instance begins a slow start
_DECAY_S: Final = 10.0  # the time in which a latency loses all but 1/e of its weight


class PeakEwma:
    """An estimate of an instance's latency that rises at once and falls slowly.

    The weights of this moving average decay with time, not with the number of samples, so it means the same for a busy
    instance and an idle one. A sample above the average replaces it at once (the peak). A lower sample is weighted by
    the time since the previous one. Without samples the estimate decays towards zero, so a slow instance is eventually
    tried again. It follows Finagle's `PeakEwma` (its `Metric`), whose time constant is 10 s as well.
    """

    __slots__ = ("_observed_at", "_value_s")

    def __init__(self) -> None:
        self._value_s = 0.0
        self._observed_at = 0.0

    def observe(self, seconds: float, now: float) -> None:
        """Record the latency of one call."""
        if seconds >= self._value_s:
            self._value_s = seconds
        else:
            kept = math.exp((self._observed_at - now) / _DECAY_S)
            self._value_s = self._value_s * kept + seconds * (1.0 - kept)
        self._observed_at = now

    def at(self, now: float) -> float:
        """Return the expected latency in seconds; 0 if there is no sample."""
        return self._value_s and self._value_s * math.exp((self._observed_at - now) / _DECAY_S)


class Backend:
    """The load balancer's state of one instance.

    Args:
        node: The id of the instance: that of its serving client, or else of its node.
        weight: The instance's share of the calls, relative to the other instances.
        since: When the instance appeared.
        slow_start_s: Time after `since` in which the weight ramps up to its full value; 0 for none.

    Attributes:
        tags: The tags of the instance's node, with the instance's labels.
        concurrency: The number of calls that the instance runs at once; 0 if it states none.
        has_backlog: Whether the instance reports that it is full, perhaps with the calls of other nodes.
        calls: This node's calls in flight to the instance.
        streams: This node's open reply streams from the instance. Before its first item, a stream counts in `calls`.
        credit: The current weight of smooth weighted round robin; see `strategies.round_robin`.
        failures: Consecutive failed calls.
        ejections: Consecutive ejections; not 0 while the instance is ejected or on trial.
        ejected_until: When the ejection ends; 0 if the instance is not ejected.
    """

    __slots__ = (
        "calls",
        "concurrency",
        "credit",
        "ejected_until",
        "ejections",
        "failures",
        "full_weight",
        "has_backlog",
        "latency",
        "node",
        "since",
        "slow_start_s",
        "streams",
        "tags",
    )

    def __init__(self, node: str, weight: float = 1.0, since: float = 0.0, slow_start_s: float = 0.0) -> None:
        self.node = node
        self.since = since
        self.slow_start_s = slow_start_s
        self.full_weight = weight
        self.tags: Mapping[str, str] = {}
        self.concurrency = 0
        self.has_backlog = False
        self.calls = 0
        self.streams = 0
        self.latency = PeakEwma()
        self.credit = 0.0
        self.failures = 0
        self.ejections = 0
        self.ejected_until = 0.0

    def weight(self, now: float) -> float:
        """Return the effective weight, which is reduced during a slow start. It also ends a slow start that is over."""
        if not self.slow_start_s:
            return self.full_weight
        share = (now - self.since) / self.slow_start_s
        if share >= 1.0:
            self.slow_start_s = 0.0
            return self.full_weight
        return self.full_weight * max(share, _SLOW_START_SHARE_MIN)

    def load(self, now: float) -> float:
        """Return the calls in flight and the open streams, per weight."""
        return (self.calls + self.streams) / self.weight(now)

    @property
    def has_free_slot(self) -> bool:
        """Whether a further call would begin at once, as far as this node knows."""
        return not (self.has_backlog or 0 < self.concurrency <= self.calls + self.streams)


class Backends(list[Backend]):
    """The candidate instances for one choice.

    Attributes:
        even: Whether all weights are equal, with no slow start in progress. A choice can then skip the weights.
        turn: The round robin position, which is used if `even`.
    """

    __slots__ = ("even", "turn")

    def __init__(self, backends: Iterable[Backend], now: float, turn: int = 0) -> None:
        super().__init__(backends)
        self.even = len({backend.weight(now) for backend in self}) == 1 and not any(
            backend.slow_start_s for backend in self
        )
        self.turn = turn
