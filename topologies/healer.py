"""Partition healing: it periodically dials the seeds and the members that are believed dead.

SWIM alone never heals a partition that outlasts the suspicions: each side holds the other dead, and the dead are
neither probed nor gossiped to. memberlist has this hole (its issue 222); Serf dials failed nodes every 30 s, with a
probability. Here every 1 to 2 s a few remembered endpoints are dialled, round robin; a handshake that succeeds is a
`Met` for SWIM, and what follows (refutation, push-pull) brings the sides together. One answer from the other side is
enough, so the fan may be small however many are gone; and in a large cluster each member dials less, because all dial
the same endpoints: a connection costs both ends milliseconds.

The driver's duties, in order:

1. Hand over each `MemberChanged` of SWIM.
2. On `Dial` try the endpoint once, on the channel named at construction, and give SWIM the `Met` that a handshake
   yields. The connection need not be kept: SWIM and the overlay open what they need.
3. When a seed answered, report its node id with `SeedAnswered`, also if it was this node itself.
4. Call `handle(Tick(), now)` when `next_deadline()` has come.
"""

import dataclasses
import math
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, assert_never

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.ranges import check_positive
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import Status

__all__ = ("Dial", "Healer", "HealerInput", "HealerSettings", "SeedAnswered", "SeedsAdded", "SeedsFound")

_LIVE: Final = (Status.ALIVE, Status.SUSPECT)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HealerSettings:
    """How eagerly to dial.

    Attributes:
        interval_min_s: Least time between rounds; each round waits a random time up to `interval_max_s`, so that the
            sides of a partition do not dial in step. Longer saves connection attempts and delays healing.
        interval_max_s: Most time between rounds.
        join_interval_s: Time between rounds while this node knows no other live member. Jittered by half.
        fan_max: Dials a round.
        diallers_max: Live members up to which each dials `fan_max`. A larger cluster makes no more dials in total.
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


class SeedAnswered(msgspec.Struct, frozen=True):
    """Behind this seed is that node."""

    endpoint: str
    node: NodeId


class SeedsAdded(msgspec.Struct, frozen=True):
    """Join through these as well."""

    endpoints: tuple[str, ...]


class SeedsFound(msgspec.Struct, frozen=True):
    """An input: the seeds that discovery finds now. They replace the seeds that it found before."""

    endpoints: tuple[str, ...]


HealerInput = MemberChanged | SeedAnswered | SeedsAdded | SeedsFound | Tick


class Dial(msgspec.Struct, frozen=True):
    """Dial once. `peer` is the endpoint's last known node, or None for a seed. Any node that answers is a `Met` for
    SWIM.
    """

    endpoint: str
    peer: NodeId | None
    why: str


class Healer:
    """One node's schedule for dialling lost members and seeds.

    Args:
        me: Our node id: a seed may turn out to be ourselves, and is then never dialled again.
        seeds: Endpoints to join through.
        channel: Which of a member's endpoints is dialled; seeds are endpoints of this channel.
        settings: Intervals and limits.
        rng: For the jitter.
    """

    def __init__(
        self, me: NodeId, seeds: Iterable[str], channel: str, settings: HealerSettings, rng: random.Random
    ) -> None:
        self._me = me
        self._channel = channel
        self._settings = settings
        self._rng = rng
        self._seeds: dict[str, NodeId | None] = dict.fromkeys(seeds)  # seed -> the node that last answered there
        self._found: frozenset[str] = frozenset()  # those seeds that are such only while they are found
        self._live: dict[NodeId, str] = {}
        self._dead: dict[NodeId, str] = {}
        self._dialled: dict[str, int] = {}  # which dial of all was an endpoint's last
        self._dial_count = 0
        self._next_at = -math.inf  # the first round is due at once
        self._listeners: Counter[str] = Counter()  # live members by endpoint
        self._is_looking_now: bool | None = None  # until something changes: it is asked for after every input

    def handle(self, input: HealerInput, now: float) -> list[Dial]:
        match input:
            case MemberChanged():
                self._on_member_changed(input, now)
                return []
            case SeedAnswered(endpoint, node):
                if endpoint in self._seeds:
                    self._seeds[endpoint] = node
                    self._is_looking_now = None
                return []
            case SeedsAdded(endpoints):
                self._found -= frozenset(endpoints)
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
        return self._next_at if self._is_looking() else None

    def _add_seeds(self, endpoints: Iterable[str], now: float) -> None:
        for endpoint in endpoints:
            self._seeds.setdefault(endpoint, None)
        self._is_looking_now = None
        self._next_at = now  # the caller that added the seed is waiting

    def _on_found(self, found: frozenset[str], now: float) -> None:
        for endpoint in self._found - found:
            del self._seeds[endpoint]
        self._is_looking_now = None
        new = found - self._seeds.keys()
        self._found = (self._found & found) | new  # a seed that was added for good stays one
        if new:
            self._add_seeds(sorted(new), now)

    def _on_member_changed(self, change: MemberChanged, now: float) -> None:
        peer, after = change.subject, change.after
        if (
            after is not None
            and after.status in _LIVE
            and after.endpoints.get(self._channel) == self._live.get(peer, "")
        ):
            return  # most changes: it lives where it lived
        idle = not self._is_looking()
        self._is_looking_now = None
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
        if idle:
            self._next_at = now + self._pause_s()

    def _on_tick(self, now: float) -> list[Dial]:
        if now < self._next_at:
            return []
        wanted = {dial.endpoint: dial for dial in self._wanted()}
        if not wanted:
            return []
        self._next_at = now + self._pause_s()
        order = self._rng.sample(list(wanted), len(wanted))  # not all members the same first
        chosen = sorted(order, key=lambda endpoint: self._dialled.get(endpoint, 0))[: self._fan()]
        self._dialled = {endpoint: at for endpoint, at in self._dialled.items() if endpoint in wanted}
        for endpoint in chosen:
            self._dial_count += 1
            self._dialled[endpoint] = self._dial_count
        return [wanted[endpoint] for endpoint in chosen]

    def _is_looking(self) -> bool:
        if self._is_looking_now is None:
            self._is_looking_now = next(self._wanted(), None) is not None
        return self._is_looking_now

    def _wanted(self) -> Iterator[Dial]:
        """Return the endpoints to dial. An endpoint at which a live member listens is left out."""
        for peer, endpoint in self._dead.items():
            if endpoint not in self._listeners:
                yield Dial(endpoint, peer, "it was a member")
        for endpoint, node in self._seeds.items():
            if node != self._me and node not in self._live and endpoint not in self._listeners:
                yield Dial(endpoint, None, "it is a seed")

    def _fan(self) -> int:
        settings = self._settings
        share = settings.fan_max * min(1.0, settings.diallers_max / (len(self._live) + 1))
        return int(share + self._rng.random())

    def _pause_s(self) -> float:
        if not self._live and self._seeds:
            return self._settings.join_interval_s * self._rng.uniform(0.5, 1.5)
        return self._rng.uniform(self._settings.interval_min_s, self._settings.interval_max_s)
