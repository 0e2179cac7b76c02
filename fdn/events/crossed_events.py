"""Drops the second copy of an at-most-once event that has reached this cluster over two links.

Such an event has an *event id*, which it gets where its route forks. Each receiving node remembers the recent ids,
because the copies may enter through different gateways. At-least-once events use the window of acknowledged delivery.
"""

import collections
from collections.abc import Sequence
from typing import Any

from fdn.events.subscriptions import Subscription
from fdn.runtime.data.send_options import event_id_of
from fdn.transports.wire.envelope import Envelope, MetaKey

__all__ = ("CrossedEvents",)


class CrossedEvents:
    """The newest `ids_max` event ids of one node, each with its subject and its queue group."""

    def __init__(self, ids_max: int) -> None:
        self._ids_max = ids_max
        self._seen: collections.OrderedDict[tuple[str, str, str], None] = collections.OrderedDict()

    def unseen(self, event: Envelope, targets: Sequence[Subscription[Any]]) -> Sequence[Subscription[Any]]:
        """Return the subscriptions for which an event is no second copy, and remember it."""
        if not (id := event_id_of(event.meta)) or MetaKey.CLUSTERS not in (event.meta or ()):
            return targets
        targets = [it for it in targets if (id, event.to, it.queue) not in self._seen]
        for subscription in targets:
            self._seen[id, event.to, subscription.queue] = None
        while len(self._seen) > self._ids_max:
            self._seen.popitem(last=False)
        return targets
