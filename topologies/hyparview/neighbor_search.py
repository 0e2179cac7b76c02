"""Backoff for HyParView's search for neighbours: which peers have been tried, and when to retry."""

import random

from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId

__all__ = ("NeighborSearch",)


class NeighborSearch:
    """Rounds of neighbour requests, with exponential backoff between unsuccessful rounds.

    Attributes:
        tried: The peers that were tried in this round.
        retry_at: When the next round begins; None during a round.
    """

    __slots__ = ("_backoff_s", "_refusals", "_rng", "_settings", "retry_at", "tried")

    def __init__(self, settings: HyParViewSettings, rng: random.Random) -> None:
        self._settings = settings
        self._rng = rng
        self._refusals = 0
        self._backoff_s = settings.retry_min_s
        self.tried: dict[NodeId, None] = {}  # an empty dict takes a quarter of the memory of an empty set
        self.retry_at: float | None = None

    @property
    def is_at_refusal_limit(self) -> bool:
        """Return whether this round had enough refusals to assume that the other peers are full too."""
        return self._refusals >= self._settings.refusals_max

    def refused(self) -> None:
        self._refusals += 1

    def succeeded(self) -> None:
        """Reset the backoff to its minimum."""
        self._backoff_s = self._settings.retry_min_s

    def back_off(self, now: float) -> None:
        """End an unsuccessful round: wait for the jittered backoff, and double the next backoff."""
        self.retry_at = now + self._backoff_s * self._rng.uniform(0.5, 1.0)
        self._backoff_s = min(2 * self._backoff_s, self._settings.retry_max_s)

    def delay(self, now: float) -> None:
        """Delay the search briefly, because a peer may be about to send this node a request."""
        self.retry_at = now + self._settings.retry_min_s * self._rng.uniform(0.5, 1.0)

    def restart(self) -> None:
        """Start a new round at once, in which every peer may be tried again."""
        self.succeeded()
        self._next_round()

    def tick(self, now: float) -> None:
        if self.retry_at is not None and self.retry_at <= now:
            self._next_round()

    def _next_round(self) -> None:
        self.retry_at = None
        self._refusals = 0
        self.tried.clear()
