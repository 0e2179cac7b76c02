"""Causal delivery: the dependency tables that record, for each label, which messages precede a new one.

The algorithm is from Schiper, Eggli and Sandoz, "A New Algorithm to Implement Causal Ordering" (1989), and Partisan's
causality backend uses it too. A message lists its predecessors for each destination, and a destination delivers it only
after the predecessors that were addressed to it. So no node waits for a message that was not sent to it, and a label
costs nothing on nodes that do not use it.

A table has one entry for each sender's stream to each receiver. One sequence number per stream is enough, because that
message was itself delivered only after its own predecessors.

A table would grow with the square of the number of nodes that use its label. Three rules keep it small:

- This node's own messages are removed once they are acknowledged.
- Entries from or to a node that is gone are removed.
- Beyond `dependencies_max`, the oldest entry is evicted and counted. Order relative to that message is lost, but it has
  most likely been delivered by then.
"""

import collections
from collections.abc import Callable, Iterable

from fdn.events.delivery.wire_format import Dependency

__all__ = ("CausalPast",)

_Stream = tuple[str, str, int]  # sender's node id, receiver's node id, and stream id


class CausalPast:
    """The causal predecessors of this node's next message, by label: the messages that it has sent or received.

    Args:
        labels_max: The number of labels tracked. The least recently used label is evicted, and starts again without
            predecessors.
        dependencies_max: The number of dependencies kept for one label.

    Attributes:
        forgotten: The number of dependencies evicted at a limit.
    """

    def __init__(self, me: str, labels_max: int, dependencies_max: int) -> None:
        self._me = me
        self._labels_max = labels_max
        self._dependencies_max = dependencies_max
        self._labels: collections.OrderedDict[str, collections.OrderedDict[_Stream, int]] = collections.OrderedDict()
        self.forgotten = 0

    def predecessors(self, label: str, is_open: Callable[[Dependency], bool]) -> list[Dependency]:
        """Return the predecessors of a message that is sent now with `label`.

        Args:
            is_open: Returns whether a message that this node has sent is still unacknowledged. The others are pruned.
        """
        table = self._labels.get(label)
        if table is None:
            return []
        for stream, number in list(table.items()):
            if stream[0] == self._me and not is_open(Dependency(*stream, number)):
                del table[stream]
        return [Dependency(*stream, number) for stream, number in table.items()]

    def on_sent(self, label: str, copies: Iterable[Dependency]) -> None:
        """Record the copies of a sent message, one for each receiver, as predecessors of later messages."""
        self._merge(label, copies)

    def on_delivered(self, label: str, past: Iterable[Dependency]) -> None:
        """Merge the dependencies of a message that was delivered here, except those addressed to this node."""
        self._merge(label, (each for each in past if each.dest != self._me))

    def on_gone(self, node: str) -> None:
        """Drop the dependencies from and to a node that is gone."""
        for label in list(self._labels):
            table = self._labels[label]
            for stream in [stream for stream in table if node in stream[:2]]:
                del table[stream]
            if not table:
                del self._labels[label]

    def __len__(self) -> int:
        return sum(map(len, self._labels.values()))

    def _merge(self, label: str, dependencies: Iterable[Dependency]) -> None:
        table = self._labels.setdefault(label, collections.OrderedDict())
        self._labels.move_to_end(label)
        if len(self._labels) > self._labels_max:
            _, lost = self._labels.popitem(last=False)
            self.forgotten += len(lost)
        for dependency in dependencies:
            stream = dependency[:3]
            if dependency.sequence > table.get(stream, 0):
                table[stream] = dependency.sequence
                table.move_to_end(stream)
        while len(table) > self._dependencies_max:
            table.popitem(last=False)
            self.forgotten += 1
        if not table:
            del self._labels[label]
