"""Deduplication of broadcasts. For each root it keeps a low-water mark (the floor), and the numbers seen above it."""

from collections import OrderedDict

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import BroadcastId

__all__ = ("ReceivedIds",)


class _Seen:
    __slots__ = ("above", "floor", "generation")

    def __init__(self, generation: int, floor: int) -> None:
        self.generation = generation
        self.floor = floor  # all numbers up to this one count as seen
        self.above: set[int] = set()


class ReceivedIds:
    """A set of broadcast ids in bounded memory.

    Args:
        window: Size of the sliding window below each root's highest number. Older numbers count as seen.
        roots_max: Most roots to track. Past it, the root that has been silent for longest is forgotten.
    """

    __slots__ = ("_roots", "_roots_max", "_window")

    def __init__(self, window: int, roots_max: int) -> None:
        self._window = window
        self._roots_max = roots_max
        self._roots: OrderedDict[NodeId, _Seen] = OrderedDict()

    def __contains__(self, id: BroadcastId) -> bool:
        seen = self._roots.get(id.root)
        if seen is None or id.generation > seen.generation:
            return False
        return id.generation < seen.generation or id.number <= seen.floor or id.number in seen.above

    def add(self, id: BroadcastId) -> bool:
        """Add an id, and return whether it was new. An id from an earlier generation of its root is never new."""
        if id in self:
            return False
        seen = self._roots.get(id.root)
        if seen is None or id.generation > seen.generation:
            if seen is None and len(self._roots) >= self._roots_max:
                self._roots.popitem(last=False)
            # This message may have overtaken earlier ones of a new root, so leave a whole window open below it.
            seen = self._roots[id.root] = _Seen(id.generation, max(0, id.number - self._window))
        self._roots.move_to_end(id.root)
        seen.above.add(id.number)
        self._raise_floor(seen, id.number - self._window)
        return True

    def _raise_floor(self, seen: _Seen, least: int) -> None:
        if least > seen.floor:
            seen.floor = least
            seen.above = {number for number in seen.above if number > least}
        while seen.floor + 1 in seen.above:
            seen.floor += 1
            seen.above.remove(seen.floor)
