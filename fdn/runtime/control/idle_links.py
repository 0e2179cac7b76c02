"""The control plane's two ways to close an outgoing connection that it does not use.

`TransientLinks` closes idle links to members that are no neighbours. `RestingLinks` closes a neighbour's idle
`coordination` link until the next message. Both belong to `ControlLinks`, which makes and closes the links.
"""

import asyncio
from collections.abc import Callable, Mapping

from fdn.runtime.links.link import JOIN_STORM_TIMEOUT_FACTOR, Link
from fdn.scopes.background import cancel
from fdn.transports.channel import Channel
from fdn.transports.transport import Transport

__all__ = ("REOPEN_TIMEOUT_FACTOR", "RestingLinks", "TransientLinks")

_TRANSIENT_MAX = 4096  # transient links at a time; a seed or a leader may need two for each member
_TRANSIENT_IDLE_S = 2.5  # a transient link is closed after this long without a message
_RECURRING_SWEEPS = 4  # a recurring link is closed after this many intervals without a message
_REST_AFTER_S = 10.0  # a kept `coordination` link rests after one to two times this long without a message
# A resting link's dial outlasts the silence that an open link would: a pause by its timeout, and a cut by its redials.
REOPEN_TIMEOUT_FACTOR = 3
_REOPEN_REDIAL_S = 0.5
_REOPEN_REDIALS = 10


class TransientLinks:
    """The links that were opened for a request or a probe. A periodic sweep closes the idle ones.

    A `coordination` link that is needed again soon is *recurring*, and may idle longer: each renewal of a session would
    cost two dials.

    Args:
        is_cluster_slow: Returns whether peers are expected to be slow. Sweeps are then rarer.
        has_joiners: Returns whether joiners wait for admission by this node. All sweeps are then skipped.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        close_link: Callable[[Link], None],
        is_cluster_slow: Callable[[], bool],
        has_joiners: Callable[[], bool],
    ) -> None:
        self._loop = loop
        self._close_link = close_link
        self._is_cluster_slow = is_cluster_slow
        self._has_joiners = has_joiners
        self._sent_counts: dict[Link, int] = {}  # every transient link, with its sent messages at the last sweep
        self._recurring: dict[Link, int] = {}  # recurring links, each with its consecutive intervals without a message
        self._swept_at: dict[str, float] = {}  # when a sweep has lately closed the `coordination` link to a node
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_full(self) -> bool:
        """Whether the node has reached its limit of transient links."""
        return len(self._sent_counts) >= _TRANSIENT_MAX

    def add(self, link: Link, *, may_recur: bool) -> None:
        """Close `link` when it is idle. With `may_recur`, the successor of a lately swept link is recurring."""
        # No count of sent messages equals -1, so the link survives its first sweep.
        self._sent_counts[link] = -1
        if may_recur and self._was_swept_lately(link.peer):
            self._recurring[link] = 0
        if self._timer is None:
            self._sweep_after(1)

    def discard(self, link: Link) -> None:
        """Forget a link that is closed, or is kept from now on."""
        self._sent_counts.pop(link, None)

    def close(self) -> None:
        """Stop the sweeps, and forget all links."""
        cancel(self._timer)
        self._sent_counts.clear()

    def _sweep_after(self, intervals: int) -> None:
        self._timer = self._loop.call_later(intervals * _TRANSIENT_IDLE_S, self._sweep, intervals)

    def _sweep(self, intervals: int) -> None:
        """Close the links that have sent nothing since the last sweep, which was `intervals` ago."""
        self._timer = None
        # In a join storm, the links would be redialled. So they may idle `JOIN_STORM_TIMEOUT_FACTOR` times as long.
        is_slow = self._is_cluster_slow()
        is_skipped = self._has_joiners() or (is_slow and intervals < JOIN_STORM_TIMEOUT_FACTOR)
        self._recurring = {link: sweeps for link, sweeps in self._recurring.items() if link in self._sent_counts}
        self._swept_at = {node: at for node, at in self._swept_at.items() if self._was_swept_lately(node)}
        for link, sent_before in [] if is_skipped else list(self._sent_counts.items()):
            sent = -1 if link.connection is None else link.connection.stats().messages_sent
            is_idle = link.connection is not None and sent == sent_before
            if link in self._recurring:
                self._recurring[link] = self._recurring[link] + intervals if is_idle else 0
                is_idle = self._recurring[link] >= _RECURRING_SWEEPS
            if not is_idle:
                self._sent_counts[link] = sent
                continue
            if link.channel is Channel.COORDINATION:
                self._swept_at[link.peer] = self._loop.time()
            self.discard(link)
            self._close_link(link)
        if self._sent_counts:
            # The link that renews a session is in use for good, and needs few checks.
            are_all_recurring = self._sent_counts.keys() <= self._recurring.keys()
            self._sweep_after(JOIN_STORM_TIMEOUT_FACTOR if is_slow else _RECURRING_SWEEPS if are_all_recurring else 1)

    def _was_swept_lately(self, node: str) -> bool:
        swept_at = self._swept_at.get(node)
        return swept_at is not None and self._loop.time() - swept_at < _RECURRING_SWEEPS * _TRANSIENT_IDLE_S


class RestingLinks:
    """Closes the neighbours' `coordination` links while they are unused.

    ZeroMQ's pings on idle connections would otherwise be most of an idle member's traffic. The `gossip` link stays
    open, and reveals the neighbour's failure meanwhile. A `coordination` link cycles through three states:

    1. Kept: it is in `links`.
    2. Resting: its node is in `nodes`, and there is no link. Only the `gossip` link counts as kept.
    3. Reopening: a message has caused a new link, and the node is still in `nodes`. When the dial opens or fails,
       `end_rest` makes the link kept again.

    Args:
        links: A live view of all links, by node and channel.
        neighbours: Returns the nodes to which the overlay wants a `coordination` link.
        may_rest: Returns whether the link to a neighbour may rest.
        close_link: Closes an unused link, and removes it from `links`.
        is_cluster_slow: Returns whether peers are expected to be slow. No link begins to rest then.

    Attributes:
        nodes: The neighbours whose `coordination` link rests, or is reopening.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        transport: Transport,
        *,
        links: Mapping[tuple[str, Channel], Link],
        neighbours: Callable[[], set[str]],
        may_rest: Callable[[str], bool],
        close_link: Callable[[Link], None],
        is_cluster_slow: Callable[[], bool],
    ) -> None:
        self.nodes: set[str] = set()
        self._loop = loop
        self._transport = transport
        self._links = links
        self._neighbours = neighbours
        self._may_rest = may_rest
        self._close_link = close_link
        self._is_cluster_slow = is_cluster_slow
        self._sent_counts: dict[Link, int] = {}  # of the kept `coordination` links, at the last `_rest_unused`
        self._timer: asyncio.TimerHandle | None = None

    def watch_use(self) -> None:
        """Check for unused links periodically, until no kept `coordination` link is open. Idempotent."""
        if self._timer is None:
            self._timer = self._loop.call_later(_REST_AFTER_S, self._rest_unused)

    def reopen(self, link: Link) -> None:
        """Open the new `coordination` link to a node that is in `nodes`."""
        link.open()
        self._loop.call_later(_REOPEN_REDIAL_S, self._redial, link, _REOPEN_REDIALS)

    def is_reopening(self, link: Link) -> bool:
        """Whether `link` replaces a resting link, and its dial has not ended."""
        return link.peer in self.nodes and link is self._links.get((link.peer, Channel.COORDINATION))

    def end_rest(self, link: Link) -> bool:
        """Count a reopened `coordination` link as kept again, once its dial has ended. Return whether it had rested.

        Until then, the neighbour stays reachable by its `gossip` link alone.
        """
        if not self.is_reopening(link):
            return False
        self.nodes.remove(link.peer)
        return True

    def close(self) -> None:
        """Stop the checks, and forget all nodes."""
        cancel(self._timer)
        self.nodes.clear()

    def _rest_unused(self) -> None:
        """Close the kept `coordination` links that have sent nothing since the last call."""
        self._timer = None
        before, self._sent_counts = self._sent_counts, {}
        for node in self._neighbours() - self.nodes:
            link = self._links.get((node, Channel.COORDINATION))
            if link is not None and link.connection is not None:
                self._sent_counts[link] = link.connection.stats().messages_sent
        unused = [link for link, sent in self._sent_counts.items() if sent == before.get(link)]
        for link in [] if self._is_cluster_slow() else sorted(unused, key=lambda it: it.peer):
            if self._is_gossip_open(link.peer) and self._may_rest(link.peer):
                self.nodes.add(link.peer)
                del self._sent_counts[link]
                self._close_link(link)
        if self._sent_counts:
            self.watch_use()

    def _redial(self, link: Link, redials_left: int) -> None:
        """Dial again if TCP has not connected, and keep the waiting messages. A failed dial would drop them."""
        if self.is_reopening(link) and not link.was_connected and self._is_gossip_open(link.peer):
            link.reroute(self._transport)
            if redials_left > 1:
                self._loop.call_later(_REOPEN_REDIAL_S, self._redial, link, redials_left - 1)

    def _is_gossip_open(self, node: str) -> bool:
        link = self._links.get((node, Channel.GOSSIP))
        return link is not None and link.connection is not None
