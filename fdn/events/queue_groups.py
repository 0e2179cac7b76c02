"""The choice of a queue group's member, as a publisher makes it. Pure.

A *member* is one subscription, of a node or of a client. Members take turns, and rendezvous hashing of their names
gives each key to one of them. The publisher sends an event to the member's node. That node applies the same rule to its
own members (`fdn.events.local_subscriptions`), and so finds the same member for a key.
"""

import collections
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from fdn.messages.offers import Subscriber
from fdn.messages.route_directory import BalancingPolicy
from fdn.runtime.data.send_options import Key, node_of_key
from fdn.transports.wire.envelope import MetaKey

__all__ = ("QueueGroup", "member_name")

_KEYS_MAX: Final = 1024  # keys whose node is cached, because each member costs a hash


def member_name(node: str, member: Subscriber) -> str:
    """Return the name by which a member gets its keys. That of a client is the same at every node."""
    return member.id if member.epoch else node + member.id


class QueueGroup:
    """The members of one queue group, and the load balancer that picks the node of one of them for each event.

    Args:
        turns: By node id, the number of the members that take turns. Never empty.
        owners: By member name, the node of each member that owns keys.

    Attributes:
        name: The name of the group.
        meta: The meta of an event that is only for this group. It must not be changed.
        nodes: The ids of the nodes in `turns`.
        size: The number of the members that take turns.
        next: Returns the node of the next member, by round robin or by the given `BalancingPolicy`.
        standby: Further nodes, which only `next_but` returns.
        reporting: The group without its *mute* members, if it has members of both kinds. A mute member is a client
            that cannot report handled events.
        is_mute: Whether all members are mute.
    """

    __slots__ = (
        "_balance",
        "_by_key",
        "_owners",
        "is_mute",
        "meta",
        "name",
        "next",
        "nodes",
        "reporting",
        "size",
        "standby",
    )

    def __init__(
        self,
        name: str,
        turns: Mapping[str, int],
        owners: Mapping[str, str],
        first: int,
        balance: BalancingPolicy | None = None,
    ) -> None:
        self.name = name
        self.meta: dict[int, Any] = {int(MetaKey.GROUPS): [name]}
        self.nodes = tuple(turns)
        self.standby: Sequence[str] = ()
        self.reporting: QueueGroup | None = None
        self.is_mute = False
        # Each node's turns are spread evenly over the cycle.
        spread = sorted(((turn + 0.5) / count, node) for node, count in turns.items() for turn in range(count))
        cycle = collections.deque(node for _, node in spread)
        cycle.rotate(-first)
        self.size = len(cycle)
        self.next: Callable[[], str] = itertools.cycle(cycle).__next__ if balance is None else balance.next
        self._balance = balance
        self._owners = owners
        self._by_key: dict[Key, str] = {}

    def next_but(self, avoid: Collection[str]) -> str | None:
        """Return the next node that is not in `avoid`, or None if there is none."""
        if self._balance is not None:
            return None if all(node in avoid for node in self.nodes) else self._balance.next_but(avoid)
        for _ in range(self.size):
            node = self.next()
            if node not in avoid:
                return node
        return next((node for node in self.standby if node not in avoid), None)

    def node_of(self, key: Key) -> str:
        if (node := self._by_key.get(key)) is None:
            if len(self._by_key) >= _KEYS_MAX:
                self._by_key.clear()
            node = self._by_key[key] = self._owners[node_of_key(key, tuple(self._owners))]
        return node

    def node_among(self, key: Key, nodes: Collection[str]) -> str | None:
        """Return the node of the member that owns a key if only `nodes` count, or None if they have no member."""
        names = [name for name, node in self._owners.items() if node in nodes]
        return self._owners[node_of_key(key, names)] if names else None
