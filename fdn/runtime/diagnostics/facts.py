"""Facts: the typed notifications of state changes that a node gives its own process, and their stream.

Users read them with `node.facts()`. The command line and the node's parts read them too.
"""

import asyncio
import collections
import weakref
from collections.abc import AsyncIterator, Callable

import msgspec

__all__ = (
    "BreakerChanged",
    "ClusterLinkDown",
    "ClusterLinkUp",
    "DataPlaneLagging",
    "DataPlaneRecovered",
    "DeliveryGivenUp",
    "DialFailed",
    "DiscoveryFailed",
    "DrainStageEnded",
    "Fact",
    "FactStream",
    "FactsMissed",
    "HandshakeRefused",
    "InstanceEjected",
    "InstanceReturned",
    "LeaderChanged",
    "LinkCongested",
    "LinkDown",
    "LinkRelieved",
    "LinkUp",
    "MemberAlive",
    "MemberDead",
    "MemberLeft",
    "MemberSuspect",
    "NameClash",
    "NodesFound",
    "PeerOverdrew",
    "RouteChanged",
    "SettingsDiffer",
    "TopologyChanged",
    "TopologyRecommended",
    "TopologySwitchEnded",
)


class Fact(msgspec.Struct, frozen=True):
    """A change of state that a node reports through `node.facts()`. `at` is the loop time in seconds."""

    at: float


class MemberAlive(Fact, frozen=True, tag="MemberAlive"):
    """A member joined, came back, or refuted a suspicion (`before` tells which)."""

    node: str
    name: str
    # The boot generation, which rises at each restart, and a counter that rises with each refutation.
    incarnation: tuple[int, int]
    before: str  # "", "alive", "suspect", "dead" or "left"


class MemberSuspect(Fact, frozen=True, tag="MemberSuspect"):
    """A member is suspected."""

    node: str
    name: str
    by: str
    reason: str


class MemberDead(Fact, frozen=True, tag="MemberDead"):
    """A member was declared dead."""

    node: str
    name: str
    by: str
    reason: str


class MemberLeft(Fact, frozen=True, tag="MemberLeft"):
    """A member left on purpose."""

    node: str
    name: str
    reason: str


class LinkUp(Fact, frozen=True, tag="LinkUp"):
    """This node's connection to a peer opened on one channel."""

    node: str
    channel: str
    endpoint: str


class LinkDown(Fact, frozen=True, tag="LinkDown"):
    """This node's connection to a peer closed on one channel. Its queued messages are dropped."""

    node: str
    channel: str
    endpoint: str
    reason: str
    dropped: int


class LinkCongested(Fact, frozen=True, tag="LinkCongested"):
    """A link is congested, so this node uses only part of the peer's credit. `reason` gives the cause."""

    node: str
    channel: str
    lane: int
    reason: str


class LinkRelieved(Fact, frozen=True, tag="LinkRelieved"):
    """A congested link may use all of its credit again."""

    node: str
    channel: str
    lane: int


class PeerOverdrew(Fact, frozen=True, tag="PeerOverdrew"):
    """A peer exceeded its credit. The count covers the messages since the previous such fact; no queue grows."""

    node: str
    channel: str
    messages: int


class HandshakeRefused(Fact, frozen=True, tag="HandshakeRefused"):
    """A peer refused this node's handshake (`inbound` is false), or this node refused a peer's."""

    endpoint: str
    code: str
    reason: str
    inbound: bool


class SettingsDiffer(Fact, frozen=True, tag="SettingsDiffer"):
    """A peer differs from this node in settings that all members should share."""

    node: str
    theirs: str
    ours: str


class NameClash(Fact, frozen=True, tag="NameClash"):
    """Two live nodes have the same name. Both keep working."""

    name: str
    nodes: tuple[str, str]


class LeaderChanged(Fact, frozen=True, tag="LeaderChanged"):
    """The consensus leader changed. Only voters and learners report this fact.

    `leader` is the leader's node id, and `name` is its name. Both are empty while there is no leader.
    """

    leader: str
    name: str
    term: int
    cause: str


class RouteChanged(Fact, frozen=True, tag="RouteChanged"):
    """The route to a member changed. Relays are listed by name, in order; a direct route has none."""

    node: str
    name: str
    via: tuple[str, ...]
    reason: str


class TopologyChanged(Fact, frozen=True, tag="TopologyChanged"):
    """This node switched to another topology."""

    before: str
    after: str
    epoch: int
    why: str


class TopologyRecommended(Fact, frozen=True, tag="TopologyRecommended"):
    """The advisor recommends another overlay for the cluster; `fdn topology plan` shows the costs."""

    topology: str
    why: str


class TopologySwitchEnded(Fact, frozen=True, tag="TopologySwitchEnded"):
    """A topology switch that this node led has ended, and `topology` is active. `why_not` explains a rollback."""

    topology: str
    epoch: int
    why_not: str
    late: tuple[str, ...]  # names of members that had not confirmed
    took_s: float


class DataPlaneLagging(Fact, frozen=True, tag="DataPlaneLagging"):
    """The application's event loop has been blocked for `lag_s`. `where` is the blocking code, if known."""

    lag_s: float
    state: str
    where: str


class DataPlaneRecovered(Fact, frozen=True, tag="DataPlaneRecovered"):
    """The application's event loop runs again."""

    lag_s: float


class NodesFound(Fact, frozen=True, tag="NodesFound"):
    """The base addresses that a source in `discovery.sources` returns have changed."""

    source: str
    found: tuple[str, ...]
    gone: tuple[str, ...]


class DialFailed(Fact, frozen=True, tag="DialFailed"):
    """No node answers at a discovered or configured address. The fact repeats when the reason changes."""

    endpoint: str
    reason: str


class DiscoveryFailed(Fact, frozen=True, tag="DiscoveryFailed"):
    """A discovery source failed, and its last result stays in use. The fact repeats when the reason changes."""

    source: str
    reason: str


class DeliveryGivenUp(Fact, frozen=True, tag="DeliveryGivenUp"):
    """This node gave up delivering `count` messages to `node`. `to` is the target of the last message."""

    node: str
    to: str
    count: int
    reason: str


class InstanceEjected(Fact, frozen=True, tag="InstanceEjected"):
    """This node ejected a service instance from load balancing for `for_s`, after consecutive failures."""

    service: str
    node: str
    name: str
    failures: int
    for_s: float


class InstanceReturned(Fact, frozen=True, tag="InstanceReturned"):
    """An ejected instance answers again, and is back in load balancing."""

    service: str
    node: str
    name: str


class BreakerChanged(Fact, frozen=True, tag="BreakerChanged"):
    """This node's circuit breaker for a service is `open` (calls are refused at once), or `closed` again."""

    service: str
    state: str
    failed: int  # failures among the recent `tries`
    tries: int


class FactsMissed(Fact, frozen=True, tag="FactsMissed"):
    """A reader of the stream was too slow: `count` facts were dropped, oldest first."""

    count: int


class DrainStageEnded(Fact, frozen=True, tag="DrainStageEnded"):
    """One stage of this node's drain ended, with `left` of `before` items unfinished."""

    stage: str
    before: int
    left: int
    seconds: float


class ClusterLinkUp(Fact, frozen=True, tag="ClusterLinkUp"):
    """This gateway reaches another cluster."""

    link: str
    cluster: str
    gateway: str  # the remote gateway


class ClusterLinkDown(Fact, frozen=True, tag="ClusterLinkDown"):
    """This gateway lost its link to another cluster, and keeps redialling."""

    link: str
    cluster: str
    reason: str


class FactStream:
    """Fans facts out to any number of readers, each with a bounded queue that drops its oldest."""

    def __init__(self, queue_max: int, record: Callable[[Fact], None] = lambda fact: None) -> None:
        self._record = record
        self._queue_max = queue_max
        self._readers: weakref.WeakSet[_Reader] = weakref.WeakSet()
        self._closed = False

    def publish(self, fact: Fact) -> None:
        """Record a fact, and queue it for every reader. Never waits."""
        self._record(fact)
        for reader in self._readers:
            reader.put(fact)

    def read(self) -> AsyncIterator[Fact]:
        """Return an iterator over all facts from now on, in order. `FactsMissed` marks where some were dropped.

        The iterator ends when the stream is closed. An iterator that is garbage-collected is unsubscribed.
        """
        reader = _Reader(self._queue_max)
        if self._closed:
            reader.end()
        self._readers.add(reader)
        return reader

    def close(self) -> None:
        """End every reader after it has consumed its queued facts. Idempotent."""
        self._closed = True
        for reader in self._readers:
            reader.end()


class _Reader:
    def __init__(self, queue_max: int) -> None:
        self._queue: collections.deque[Fact] = collections.deque(maxlen=queue_max)
        # The facts dropped from the full queue since the last `FactsMissed`.
        self._missed = 0
        self._ended = False
        self._ready = asyncio.Event()

    def __aiter__(self) -> "_Reader":
        return self

    async def __anext__(self) -> Fact:
        while not self._queue:
            if self._ended:
                raise StopAsyncIteration
            self._ready.clear()
            await self._ready.wait()
        if self._missed:
            missed, self._missed = self._missed, 0
            return FactsMissed(self._queue[0].at, missed)
        return self._queue.popleft()

    def put(self, fact: Fact) -> None:
        if len(self._queue) == self._queue.maxlen:
            self._missed += 1
        self._queue.append(fact)
        self._ready.set()

    def end(self) -> None:
        self._ended = True
        self._ready.set()
