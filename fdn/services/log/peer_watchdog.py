"""Detects members that are alive, but reply to no message of the log protocol, as behind a blocked events port.

The cluster's failure detector uses another channel, and misses such a member. Pings begin only after an unanswered
request, so an idle cluster sends nothing. A ping is a request for no stream, which a member refuses at once.
"""

import asyncio
from collections.abc import Callable, Container
from typing import Final

from fdn.scopes.background import cancel
from fdn.services.log.messages import LeaderRequest
from fdn.services.log.records import LogMetadata, node_of
from fdn.transports.wire.envelope import NIL

__all__ = ("CHECK_LEADER", "LogPeerWatchdog")

CHECK_LEADER: Final = "doubt"  # the request that makes a replica check its log's leader
_PING: Final = LeaderRequest("", 0, "ping", NIL)
_TICK_S: Final = 0.5
_STARVED_TICK_S: Final = 5.0
_DIAL_ROUND_TRIPS: Final = 16  # a first ping and its reply may each need a handshake
_NOTIFY_AFTER_S: Final = 1.0


class LogPeerWatchdog:
    """Pings the nodes that this node suspects. It counts ticks and not time, so that its own pause accuses nobody.

    Attributes:
        silent: The nodes that have replied to no ping for `silent_after_s`.
        unresponsive: The silent nodes during whose silence another node has replied. They count as unfit. A node whose
            own port is blocked gets no reply at all, and therefore deposes no leader.
        is_starved: Returns whether the machine lacks CPU time. The ticks are then rarer.
        round_trip_s: Returns the longest round trip to some nodes.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        me: str,
        silent_after_s: float,
        metadata_of: Callable[[str], LogMetadata],
        send: Callable[[str, LeaderRequest], None],
        on_change: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._me = me
        self._silent_after_s = silent_after_s
        self._metadata_of = metadata_of
        self._send = send
        self._on_change = on_change
        # `bool()` returns False.
        self.is_starved: Callable[[], bool] = bool
        self.round_trip_s: Callable[[list[str]], float] = lambda nodes: 0.0
        self.silent: set[str] = set()
        self.unresponsive: set[str] = set()
        self._silent_while_others_replied: set[str] = set()
        self._waited_s: dict[str, float] = {}  # by pinged node
        self._waiting_logs: dict[str, set[str]] = {}  # the streams that wait for each node as their leader
        self._timer: asyncio.TimerHandle | None = None

    def suspect(self, node: str, stream: str = "") -> None:
        """Ping a node until it replies. If it leads `stream` and stays silent, notify that log's other replicas."""
        if node == self._me:
            return
        self._waited_s.setdefault(node, 0.0)
        if stream:
            self._waiting_logs.setdefault(node, set()).add(stream)
        if self._timer is None:
            self._timer = self._loop.call_later(0.0, self._tick)

    def check_replicas(self, stream: str) -> None:
        """Ping all replicas of a log."""
        for replica in self._metadata_of(stream).copies:
            self.suspect(node_of(replica))

    def on_reply(self, node: str) -> None:
        """Handle the reply to a ping. It also shows that this node's own port works."""
        self._forget(node)
        self._silent_while_others_replied = set(self._waited_s)

    def retain(self, nodes: Container[str]) -> None:
        """Forget all nodes except `nodes`."""
        for node in [node for node in self._waited_s if node not in nodes]:
            self._forget(node)

    def close(self) -> None:
        """Stop the pings."""
        cancel(self._timer)

    def _forget(self, node: str) -> None:
        self._waited_s.pop(node, None)
        self._waiting_logs.pop(node, None)
        self._silent_while_others_replied.discard(node)
        self.silent.discard(node)
        if node in self.unresponsive:
            self.unresponsive.remove(node)
            self._loop.call_soon(self._on_change)

    def _tick(self) -> None:
        interval_s = _STARVED_TICK_S if self.is_starved() else _TICK_S
        self._timer = self._loop.call_later(interval_s, self._tick) if self._waited_s else None
        for node, waited_s in list(self._waited_s.items()):
            self._waited_s[node] = waited_s + _TICK_S
            self._send(node, _PING)
            if waited_s >= _NOTIFY_AFTER_S:
                for metadata in map(self._metadata_of, sorted(self._waiting_logs.pop(node, ()))):
                    for other in sorted({node_of(replica) for replica in metadata.copies} - {node}):
                        self._send(other, LeaderRequest(metadata.name, 0, CHECK_LEADER, NIL))
            if waited_s >= max(self._silent_after_s, _DIAL_ROUND_TRIPS * self.round_trip_s([node])):
                self.silent.add(node)
                if node in self._silent_while_others_replied and node not in self.unresponsive:
                    self.unresponsive.add(node)
                    self._loop.call_soon(self._on_change)
