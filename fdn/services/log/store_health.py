"""The health of the members' stores, as derived from their gossip. Failover and placement act on it.

- A store is `up` if its member gossips a record with a store id.
- It is `fit` if it also has no disk problem, and its record has `stores`. Its member must be alive, serving,
  not retiring, and not `unresponsive` to the watchdog. A failover moves a leadership off an unfit store.
- A replica of this node's logs is `lost` after it has been unfit for `streaming.repair_after_s`, or at once if
  its node has left, retires, or is dead and has lost its vote. Repair replaces a lost replica.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from fdn.runtime.membership.view import NodeState, View
from fdn.runtime.parts.hand_over import is_retiring
from fdn.scopes.background import cancel
from fdn.services.log.disk import StoreFault
from fdn.services.log.placement import ReplicaHealth
from fdn.services.log.records import node_of
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.services.log.settings import StreamingSettings

__all__ = ("StoreHealthTracker", "StoreRecord", "serving_nodes")

_TIMER_MARGIN_S: Final = 0.02  # a timer fires this much after the time that it checks
_SLOW_EXPIRY_S: Final = 300.0  # a slow store that has not written for this long is no longer considered slow
_encode = msgspec.msgpack.Encoder().encode


class StoreRecord(msgspec.Struct, array_like=True, frozen=True):
    """The state of a member's catalog and store, as that member gossips it."""

    serial: int  # of the member's catalog
    store: str  # the id of its store; empty without a data directory
    is_full: bool
    stores: bool  # its setting `streaming.stores`
    planned: int  # a digest of the streams that its settings are about to create, or 0
    fault: int = 0  # a `StoreFault`
    is_stuck: bool = False  # whether its user's loop hangs in a read
    peak: int = 0  # its longest recent write, as in `StoreWriteLatency`
    plan: dict[str, tuple[str, ...]] = {}  # the subjects behind `planned`, by stream; empty if they do not fit

    def encoded(self) -> bytes:
        """Return the wire form, which omits an empty plan."""
        return _encode(self if self.plan else msgspec.structs.astuple(self)[:-1])


class _ReplacedVoters:
    """Finds the dead members whose votes have gone to other members, so that their replicas can follow."""

    def __init__(self) -> None:
        self._voters: frozenset[str] = frozenset()
        self._last_seen_among: dict[str, frozenset[str]] = {}  # by voter, all voters when it was last seen alive

    def among(self, unfit: Collection[str], view: View) -> set[str]:
        """Take in a view, and return the ids in `unfit` whose nodes are dead and have been replaced as voters."""
        alive = {node: it.raft_status for node, it in view.members.items() if it.status == "alive"}
        if leaders := [it for it in alive.values() if it is not None and it.role == "leader"]:
            self._voters = frozenset(max(leaders, key=lambda it: it.term).voters)
        absent = {node: it for node, it in self._last_seen_among.items() if node in unfit and node not in alive}
        self._last_seen_among = absent | {node: self._voters for node in self._voters if node in alive}
        dead = (node for node in absent if node not in view.members or view.members[node].status == "dead")
        return {node for node in dead if node not in self._voters and self._voters - absent[node]}


class StoreHealthTracker:
    """Derives `ReplicaHealth`, and remembers what gossip does not show: for how long each replica has been unfit.

    Args:
        on_due: Called when the mere passage of time may have changed the health.
        on_slow_changed: Called soon after `is_slow` has changed.

    Attributes:
        is_slow: Whether this node's writes take far longer than those of the other replicas.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: StreamingSettings,
        is_large_cluster: Callable[[], bool],
        on_due: Callable[[], None],
        on_slow_changed: Callable[[], None],
    ) -> None:
        self.is_slow = False
        self._loop = loop
        self._settings = settings
        self._is_large_cluster = is_large_cluster
        self._on_due = on_due
        self._on_slow_changed = on_slow_changed
        self._unfit_since: dict[str, float] = {}  # loop times, for the replicas of this node's logs
        self._replaced_voters = _ReplacedVoters()
        self._repair_timer: asyncio.TimerHandle | None = None
        self._slow_timer: asyncio.TimerHandle | None = None

    @property
    def unfit(self) -> Collection[str]:
        """The replicas of this node's logs that the last `derive` has found unfit."""
        return self._unfit_since

    def derive(
        self, records: Mapping[str, StoreRecord], serving: set[str], view: View, driver: ReplicaDriver[Any] | None
    ) -> ReplicaHealth:
        """Return the health of all stores. `serving` has the ids of the members that can take work."""
        stores = {f"{node}/{record.store}": record for node, record in records.items() if record.store}
        full = frozenset(replica for replica, record in stores.items() if record.is_full)
        working = {replica: it for replica, it in stores.items() if node_of(replica) in serving and replica not in full}
        if driver is not None:
            self._check_slow_store(driver, {replica: it.peak for replica, it in working.items()})
        fit = frozenset(replica for replica, record in working.items() if record.stores)
        lost = self._lost_replicas(driver, fit)
        retiring = {node for node, member in view.members.items() if is_retiring(member)}
        left = {node for node, member in view.members.items() if member.status == "left"}
        if self._settings.follows_votes:
            left |= self._replaced_voters.among({*map(node_of, self._unfit_since)}, view)
        lost |= {replica for replica in self._unfit_since if node_of(replica) in left or node_of(replica) in retiring}
        return ReplicaHealth(
            frozenset(stores),
            fit,
            full,
            lost,
            retiring=frozenset(it for it in lost if node_of(it) in retiring),
            damaged=frozenset(it for it in full if stores[it].fault == StoreFault.DAMAGED),
            hanging=frozenset(it for it in full if stores[it].fault == StoreFault.HANGING),
        )

    def skip_grace_period(self, node: str) -> None:
        """Make the next `derive` count a node's replicas as lost, if they are unfit now."""
        self._unfit_since |= {replica: -math.inf for replica in self._unfit_since if node_of(replica) == node}

    def close(self) -> None:
        """Cancel the timers."""
        cancel(self._repair_timer, self._slow_timer)

    def _check_slow_store(self, driver: ReplicaDriver[Any], peaks: dict[str, int]) -> None:
        """Declare this store unfit while it is far slower than the others. Its leaderships then move."""
        latency = driver.disk.latency
        latency.is_large_cluster = self._is_large_cluster()
        if self._loop.time() >= latency.written_at + _SLOW_EXPIRY_S:
            latency.reset_streak()
        cancel(self._slow_timer)
        if is_slow := latency.is_slower_than_peers((it.metadata for it in driver.replicas.values()), peaks):
            self._slow_timer = self._loop.call_at(latency.written_at + _SLOW_EXPIRY_S + _TIMER_MARGIN_S, self._on_due)
        if is_slow != self.is_slow:
            self.is_slow = is_slow
            self._loop.call_soon(self._on_slow_changed)

    def _lost_replicas(self, driver: ReplicaDriver[Any] | None, fit: frozenset[str]) -> frozenset[str]:
        """Return the replicas that have been unfit for `streaming.repair_after_s`, and set a timer for the next one."""
        now, after_s = self._loop.time(), self._settings.repair_after_s
        listed = set().union(*{replica.metadata.copies for replica in driver.replicas.values()}) if driver else set()
        self._unfit_since = {replica: self._unfit_since.get(replica, now) for replica in listed - fit}
        cancel(self._repair_timer)
        if coming := [since + after_s for since in self._unfit_since.values() if since + after_s > now]:
            self._repair_timer = self._loop.call_at(min(coming) + _TIMER_MARGIN_S, self._on_due)
        return frozenset(replica for replica, since in self._unfit_since.items() if since + after_s <= now)


def serving_nodes(nodes: Collection[str], view: View) -> set[str]:
    """Return the ids in `nodes` of the members that are alive and serving, and do not retire."""
    members = ((node, view.members[node]) for node in nodes)
    return {
        node for node, it in members if it.status == "alive" and it.state is NodeState.SERVING and not is_retiring(it)
    }
