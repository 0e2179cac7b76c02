"""A caller's state for each instance of a service: weight, open calls, latency and failures."""

from collections.abc import Iterable, Mapping
from typing import Final

from fdn.registry.balancing.ewma import PeakEwma

__all__ = ("Backend", "Backends")

_LEAST_SHARE: Final = 0.1  # of its weight, with which an instance begins


class Backend:
    """One instance.

    Args:
        node: The node that it runs on, by its id.
        weight: How much it is to get, beside the others.
        since: When it came; with `slow_start_s` it gets its full weight that many seconds later.

    Attributes:
        tags: Those of its node.
        calls: Calls of ours that are under way there.
        latency: How long it takes.
        credit: What it has been due since its last turn; see `strategies.by_turns`.
        failures: How many calls in a row have failed there.
        ejections: How often in a row it has been left out; not 0 while it is out, or on trial.
        back_at: Until when it is left out; 0 if it is not.
    """

    __slots__ = (
        "_weight",
        "back_at",
        "calls",
        "credit",
        "ejections",
        "failures",
        "latency",
        "node",
        "since",
        "slow_start_s",
        "tags",
    )

    def __init__(self, node: str, weight: float = 1.0, since: float = 0.0, slow_start_s: float = 0.0) -> None:
        self.node = node
        self.since = since
        self.slow_start_s = slow_start_s
        self._weight = weight
        self.tags: Mapping[str, str] = {}
        self.calls = 0
        self.latency = PeakEwma()
        self.credit = 0.0
        self.failures = 0
        self.ejections = 0
        self.back_at = 0.0

    def weight(self, now: float) -> float:
        """Its weight now."""
        if not self.slow_start_s:
            return self._weight
        share = (now - self.since) / self.slow_start_s
        if share >= 1.0:
            self.slow_start_s = 0.0
            return self._weight
        return self._weight * max(share, _LEAST_SHARE)

    def weigh(self, weight: float) -> None:
        """It has another weight from now on."""
        self._weight = weight


class Backends(list[Backend]):
    """The candidate instances for one choice.

    Attributes:
        even: Whether all weigh the same and will go on to: then a choice need not look at each of them.
        turn: Whose turn it was last, where they are even.
    """

    __slots__ = ("even", "turn")

    def __init__(self, backends: Iterable[Backend], now: float, turn: int = 0) -> None:
        super().__init__(backends)
        self.even = len({backend.weight(now) for backend in self}) == 1 and not any(
            backend.slow_start_s for backend in self
        )
        self.turn = turn
