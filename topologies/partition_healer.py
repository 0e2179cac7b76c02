"""Healing of network partitions: a schedule for dialling the seeds and the members that are believed dead.

SWIM alone never heals a partition that outlasts the suspicion timeout. Each side believes the other dead, and dead
members get neither probes nor gossip. memberlist has this gap (its issue 222); Serf dials failed nodes every 30 s, with
a probability.

Here a few remembered endpoints are dialled every 1 to 2 s, round robin. A successful handshake is a `PeerMet` for SWIM,
whose refutation and push-pull then merge the sides. One reply from the other side is enough, so the fan-out may be
small however many members are lost. In a large cluster each member dials less, because all members dial the same
endpoints, and a connection costs both ends milliseconds.

The driver's duties, in order:

1. Feed each `MemberChanged` of SWIM.
2. On `Dial`, try the endpoint once, on the channel named at construction. If the handshake succeeds, give SWIM a
   `PeerMet`. The connection need not be kept: SWIM and the overlay open their own.
3. When a seed replies, report its node id with `SeedReplied`, even if the seed is this node.
4. Call `handle(Tick(), now)` when `next_deadline()` has come.
"""

import math
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, assert_never

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.range_check import check_positive
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import Status

__all__ = ("Dial", "HealerInput", "HealerSettings", "PartitionHealer", "SeedReplied", "SeedsAdded", "SeedsFound")

_LIVE: Final = (Status.ALIVE, Status.SUSPECT)


class HealerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The intervals and the fan-out of the dialling rounds.

    Attributes:
        interval_min_s: Least time between rounds. Each round waits a random time up to `interval_max_s`, so that the
            sides of a partition do not dial in step. A longer time saves connection attempts, and delays healing.
        interval_max_s: Most time between rounds.
        join_interval_s: Time between rounds while this node knows no other live member. Jittered by half.
        fan_max: Most dials per round.
        diallers_max: Cluster size up to which each member makes `fan_max` dials. A larger cluster shares the same
            total.
    """

    interval_min_s: float = 1.0
    interval_max_s: float = 2.0
    join_interval_s: float = 0.25
    fan_max: int = 3
    diallers_max: int = 16

    def __post_init__(self) -> None:
        check_positive(self)
        if self.interval_min_s > self.interval_max_s:
            raise ValueError(
                f"interval_min_s is {self.interval_min_s}, interval_max_s {self.interval_max_s}; the minimum must not "
                "exceed the maximum"
            )


class SeedReplied(msgspec.Struct, frozen=True):
    """An input: the node `node` replied at the seed `endpoint`."""

    endpoint: str
    node: NodeId


class SeedsAdded(msgspec.Struct, frozen=True):
    """An input: further seeds to join through. They stay seeds, whatever discovery finds later."""

    endpoints: tuple[str, ...]


class SeedsFound(msgspec.Struct, frozen=True):
    """An input: the seeds that discovery finds now. They replace the seeds that it found before."""

    endpoints: tuple[str, ...]


HealerInput = MemberChanged | SeedReplied | SeedsAdded | SeedsFound | Tick


class Dial(msgspec.Struct, frozen=True):
    """An effect: dial an endpoint once. Any node that replies is a `PeerMet` for SWIM.

    `peer` is the endpoint's last known node, or None for a seed.
    """

    endpoint: str
    peer: NodeId | None
    why: str


class PartitionHealer:
    """One node's schedule for dialling lost members and seeds.

    Args:
        me: This node's id. A seed that turns out to be this node is never dialled again.
        seeds: Endpoints to join through.
        channel: The channel on which members are dialled. Seeds are endpoints of this channel.
        rng: For the jitter.
    """

    def __init__(
        self, me: NodeId, seeds: Iterable[str], channel: str, settings: HealerSettings, rng: random.Random
    ) -> None:
        self._me = me
        self._channel = channel
        self._settings = settings
        self._rng = rng
        self._seeds: dict[str, NodeId | None] = dict.fromkeys(seeds)  # seed -> the node that last replied there
        self._discovered: frozenset[str] = frozenset()  # seeds from discovery, kept only while it finds them
        # `_live` and `_dead` hold each member's endpoint on the channel; a member that has left is in neither
        self._live: dict[NodeId, str] = {}
        self._dead: dict[NodeId, str] = {}
        self._dialled: dict[str, int] = {}  # endpoint -> sequence number of its last dial
        self._dial_count = 0
        self._next_at = -math.inf  # the first round is due at once
        self._listeners: Counter[str] = Counter()  # number of live members at each endpoint
        self._has_targets_cached: bool | None = None  # cached, because `next_deadline` runs after every input

    def handle(self, input: HealerInput, now: float) -> list[Dial]:
        match input:
            case MemberChanged():
                self._on_member_changed(input, now)
                return []
            case SeedReplied(endpoint, node):
                if endpoint in self._seeds:
                    self._seeds[endpoint] = node
                    self._has_targets_cached = None
                return []
            case SeedsAdded(endpoints):
                self._discovered -= frozenset(endpoints)
                self._add_seeds(endpoints, now)
                return []
            case SeedsFound(endpoints):
                self._on_found(frozenset(endpoints), now)
                return []
            case Tick():
                return self._on_tick(now)
            case _:
                assert_never(input)

    def next_deadline(self) -> float | None:
        return self._next_at if self._has_targets() else None

    def _add_seeds(self, endpoints: Iterable[str], now: float) -> None:
        for endpoint in endpoints:
            self._seeds.setdefault(endpoint, None)
        self._has_targets_cached = None
        self._next_at = now  # the caller that added the seed is waiting

    def _on_found(self, found: frozenset[str], now: float) -> None:
        for endpoint in self._discovered - found:
            del self._seeds[endpoint]
        self._has_targets_cached = None
        new = found - self._seeds.keys()
        self._discovered = (self._discovered & found) | new  # an explicitly added seed stays permanent
        if new:
            self._add_seeds(sorted(new), now)

    def _on_member_changed(self, change: MemberChanged, now: float) -> None:
        peer, after = change.subject, change.after
        if (
            after is not None
            and after.status in _LIVE
            and after.endpoints.get(self._channel) == self._live.get(peer, "")
        ):
            return  # the common case: still alive at the same endpoint
        idle = not self._has_targets()
        self._has_targets_cached = None
        self._dead.pop(peer, None)
        former = self._live.pop(peer, None)
        if former is not None:
            self._listeners[former] -= 1
            if not self._listeners[former]:
                del self._listeners[former]
        endpoint = after.endpoints.get(self._channel) if after is not None else None
        if after is not None and endpoint is not None and after.status is not Status.LEFT:
            if after.status is Status.DEAD:
                self._dead[peer] = endpoint
            else:
                self._live[peer] = endpoint
                self._listeners[endpoint] += 1
        # nothing needed dialling before this change, so `_next_at` is stale
        if idle:
            self._next_at = now + self._next_interval_s()

    def _on_tick(self, now: float) -> list[Dial]:
        if now < self._next_at:
            return []
        wanted = {dial.endpoint: dial for dial in self._targets()}
        if not wanted:
            return []
        self._next_at = now + self._next_interval_s()
        order = self._rng.sample(list(wanted), len(wanted))  # members break ties differently
        # the endpoints that were dialled least recently, or never (0), go first
        chosen = sorted(order, key=lambda endpoint: self._dialled.get(endpoint, 0))[: self._fan_out()]
        self._dialled = {endpoint: at for endpoint, at in self._dialled.items() if endpoint in wanted}
        for endpoint in chosen:
            self._dial_count += 1
            self._dialled[endpoint] = self._dial_count
        return [wanted[endpoint] for endpoint in chosen]

    def _has_targets(self) -> bool:
        """Return whether any endpoint needs dialling."""
        if self._has_targets_cached is None:
            self._has_targets_cached = next(self._targets(), None) is not None
        return self._has_targets_cached

    def _targets(self) -> Iterator[Dial]:
        """Return the endpoints to dial. An endpoint at which a live member listens is left out."""
        for peer, endpoint in self._dead.items():
            if endpoint not in self._listeners:
                yield Dial(endpoint, peer, "it was a member")
        for endpoint, node in self._seeds.items():
            if node != self._me and node not in self._live and endpoint not in self._listeners:
                yield Dial(endpoint, None, "it is a seed")

    def _fan_out(self) -> int:
        """Return the number of dials for this round: this node's share of the cluster's total, rounded at random."""
        settings = self._settings
        share = settings.fan_max * min(1.0, settings.diallers_max / (len(self._live) + 1))
        return int(share + self._rng.random())

    def _next_interval_s(self) -> float:
        if not self._live and self._seeds:
            return self._settings.join_interval_s * self._rng.uniform(0.5, 1.5)
        return self._rng.uniform(self._settings.interval_min_s, self._settings.interval_max_s)
