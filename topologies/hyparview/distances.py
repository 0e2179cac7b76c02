"""Estimates of the distance to each neighbour, from the time that its link took to open (a few round trips).

They serve an optimisation after X-BOT (Leitao, Marques, Pereira, Rodrigues, SRDS 2009). X-BOT swaps far neighbours for
near ones, and keeps a few unbiased neighbours so that the overlay stays connected.
"""

from collections.abc import Iterable
from typing import Final

from fdn.topologies.identity import NodeId

__all__ = ("NeighborDistances",)

_NEARER_RATIO: Final = 0.8  # a swap needs a ratio of distances below this, because measurements are noisy


class NeighborDistances:
    """The measured distances of the held links.

    Args:
        unbiased_count: Number of farthest neighbours that are never replaced.
    """

    def __init__(self, unbiased_count: int) -> None:
        self._unbiased_count = unbiased_count
        self._took_s: dict[NodeId, float] = {}

    def opened(self, node: NodeId, took_s: float) -> None:
        """Record that the link is open. A duration of 0 means unknown."""
        if took_s > 0.0:
            self._took_s[node] = took_s

    def forget(self, node: NodeId) -> None:
        self._took_s.pop(node, None)

    def farthest(self, neighbours: Iterable[NodeId]) -> NodeId | None:
        """Return the farthest neighbour that may be replaced; None if too few distances are known."""
        known = sorted((took_s, node) for node in neighbours if (took_s := self._took_s.get(node)) is not None)
        return known[-1 - self._unbiased_count][1] if len(known) > self._unbiased_count else None

    def is_nearer(self, node: NodeId, than: NodeId) -> bool:
        """Return whether `node` is so much nearer than the neighbour `than` that a swap is worthwhile."""
        return self._took_s.get(node, float("inf")) < _NEARER_RATIO * self._took_s[than]
