"""Joining a cluster: dials seeds and lost members, and tracks the join attempts in progress.

The pure `PartitionHealer` core decides when to dial an address: a seed until a live member is known there, and a dead
member in case a network partition has healed.

A join needs a member list, because a handshake alone does not reveal the other members. Each of these cases completes
it:

- A seed's own list arrives. This is the usual case.
- Another member's list names a seed that has completed its handshake (`JoinAttempt.reached`). The seed's own list may
  be lost.
- A seed completes its handshake, is already a live member, and some live member has sent its list; see `on_seed`.
- A seed without a handshake becomes known as alive, and some live member has sent its list; see `_complete_if_seed`.
  The healer would never dial that seed.

`JoinAttempt.on_member_list` serves all four cases, and ignores a member that is no seed. A node that is one of its own
seeds may also start alone; see `join`.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fdn.runtime.loops.core_pump import CorePump
from fdn.runtime.membership.join_attempt import UNDIALLABLE_HINT, VACANT, JoinAttempt, coordination_endpoint
from fdn.runtime.membership.member_claims import is_live
from fdn.scopes.background import cancel
from fdn.settings import Settings
from fdn.topologies import swim
from fdn.topologies.identity import NodeId
from fdn.topologies.partition_healer import HealerSettings, PartitionHealer, SeedReplied, SeedsAdded, SeedsFound
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.transport import ConnectionEvent, EventKind
from fdn.transports.wire.handshake import Identity, Refused
from fdn.values.backoff import Backoff

__all__ = ("Joiner",)

_log = logging.getLogger(__name__)
_SLOW_SEED_S_MAX = 300.0  # longer than a starved seed delays a batch of joiners
_DIAL_BACK_S = 6.0  # after its handshake, a seed dials this node within this time
_BACKOFF_S_MIN = 1.0
_BACKOFF_S_MAX = 12.0


class Joiner:
    """Drives the healer of one control plane, on that plane's loop.

    Args:
        claims: The control plane's live table of the other members.
        dial: Dials an endpoint once.
        record_version: Returns None for a member whose record has not arrived.
        is_seed_slow: Returns whether this machine has lacked processors recently, or a join storm is in progress.
        cluster_id: Returns the id of this node's cluster; empty while unknown.

    Attributes:
        driven: The healer with its driver, from `start` on.
        is_seed: Whether `join` or discovery has listed this node itself. Any thread may read it.
    """

    def __init__(
        self,
        node: str,
        settings: Settings,
        claims: Mapping[NodeId, swim.MemberClaim],
        pump: CorePump,
        dial: Callable[[str], None],
        record_version: Callable[[str], object],
        # The default `bool`, called without an argument, returns False.
        is_seed_slow: Callable[[], bool] = bool,
        cluster_id: Callable[[], str] = str,
    ) -> None:
        self._cluster_id = cluster_id
        self._is_seed_slow = is_seed_slow
        self._node = NodeId(node)
        self._settings = settings
        self._claims = claims
        self._pump = pump
        self._loop = pump.loop
        self._dial = dial
        self._record_version = record_version
        # The future on which `wait_settled` waits, while it does.
        self._settled: asyncio.Future[None] | None = None
        # Feeds an input to the healer. Before `start`, inputs are dropped.
        self._feed: Callable[[Any], None] = lambda message: None
        self._backoff_s = 0.0
        self._endpoints: Mapping[str, str] = {}
        self._was_dialled = False
        self.is_seed = False
        self._dial_back_timer: asyncio.TimerHandle | None = None
        self._attempts: list[JoinAttempt] = []
        self._list_senders: set[NodeId] = set()  # live members that have sent their member list
        # None until discovery has reported; `looks` is true if any discovery source is configured
        self._discovered: tuple[str, ...] | None = None if settings.discovery.looks else ()
        self._node_at_seed: dict[str, str] = {}  # the node id that last replied at each seed, or `VACANT`

    def seeds(self) -> dict[str, str] | None:
        """Return the node id that last replied at each configured or discovered seed address.

        The value is `VACANT` if nothing listens there, and empty if the outcome is unknown. The result is None until
        discovery has reported for the first time.
        """
        if self._discovered is None:
            return None
        listed = (*map(coordination_endpoint, self._settings.join), *self._discovered)
        return {endpoint: self._node_at_seed.get(endpoint, "") for endpoint in listed}

    def listed_members(self) -> set[str]:
        """Return the ids of the other live members that `join` lists, and "" if a listed address has no such member."""
        live = {it.subject: it.endpoints.values() for it in self._claims.values() if is_live(it)}
        found: set[str] = set()
        for seed in set(map(coordination_endpoint, self._settings.join)) - set(self._endpoints.values()):
            replied = self._node_at_seed.get(seed)
            if replied != self._node:
                found.add(next((node for node, at in live.items() if node == replied or seed in at), ""))
        return found - {self._node}

    def start(self, rng: random.Random, endpoints: Mapping[str, str]) -> None:
        """Start the healer. `endpoints` are the ones that this node advertises."""
        self._endpoints = endpoints
        healer = PartitionHealer(self._node, (), Channel.COORDINATION.value, HealerSettings(), rng)
        self.driven = self._pump.drive(healer, lambda dial: self._on_dial(dial.endpoint, rng))
        self._feed = self.driven.feed

    def _on_dial(self, endpoint: str, rng: random.Random) -> None:
        """Dial an endpoint, and back off if the seed is slow. A join storm's dials use the seed's processors."""
        self._dial(endpoint)
        if self.is_newcomer and self._is_seed_slow():
            # At most a quarter of the timeout, so that several dials fit into one attempt.
            longest_s = min(_BACKOFF_S_MAX, self._settings.join_timeout_s / 4)
            self._backoff_s = Backoff(_BACKOFF_S_MIN, longest_s).after(self._backoff_s)
            # Defer the healer's ticks, and with them its next dials.
            self.driven.waits_until = self._loop.time() + self._backoff_s * rng.uniform(0.5, 1.5)

    def close(self) -> None:
        """Fail the join attempts in progress."""
        cancel(self._dial_back_timer)
        for attempt in self._attempts:
            attempt.give_up()

    def on_dialled_by(self, node: str) -> None:
        """Record that a node has reached this node's advertised address."""
        if node != self._node:
            self._was_dialled = True
            cancel(self._dial_back_timer)

    def _describe_undialled(self, seeds: str) -> str:
        addresses = ", ".join(self._endpoints.values())
        return f"no member has dialled this node, which advertises {addresses} ({seeds})"

    def _warn_undialled(self, seed: str) -> None:
        # A starved machine delays its own seeds too.
        if not (self._is_seed_slow() and Endpoint.parse(seed).is_loopback):
            _log.warning(
                "%s; unless the seed is overloaded, %s",
                self._describe_undialled(f"{seed} has answered"),
                UNDIALLABLE_HINT,
            )

    @property
    def is_newcomer(self) -> bool:
        """Whether this node is joining, and no live member has sent its member list yet."""
        return bool(self._attempts) and not self._list_senders

    async def join(self, seeds: Sequence[str], *, is_discovered: bool = False) -> None:
        """Find the cluster through any of `seeds`, and get its member list.

        The join succeeds at once if a seed is already a known member. It also succeeds if `seeds` names this node, and
        no other seed listens. All nodes may share one list, and one of them has to be first. The other seeds are still
        dialled afterwards.

        Args:
            seeds: Base addresses.
            is_discovered: Whether the seeds come from discovery, so that its next result replaces them.

        Raises:
            Unreachable: No seed replied within `join_timeout_s`. The message gives the outcome for each seed.
            ConfigError: A seed belongs to another cluster.
            VersionMismatch: A seed has no protocol version in common with this node.
            Conflict: This node's name is taken.
        """
        seeds = tuple(coordination_endpoint(seed) for seed in seeds)
        self.is_seed |= not set(seeds).isdisjoint(self._endpoints.values())
        known = {
            endpoint
            for claim in self._claims.values()
            if self._is_joined_with(claim)
            for endpoint in claim.endpoints.values()
        }
        if is_discovered:
            self._note_discovered(seeds)
        if known.intersection(seeds):
            # Keep dialling the seeds: one that leaves and returns has no seeds of its own. Bootstrapping also needs to
            # know which node is at each address.
            self._feed(SeedsFound(seeds) if is_discovered else SeedsAdded(seeds))
            return
        attempt = JoinAttempt(
            seeds,
            self._loop.create_future(),
            self._loop.time(),
            has_key=bool(self._settings.key_file),
            cluster_id=self._cluster_id(),
            data_dir=self._settings.data_dir,
        )
        self._attempts.append(attempt)
        self._feed(SeedsFound(seeds) if is_discovered else SeedsAdded(seeds))
        try:
            await self._wait(attempt)
        except TimeoutError:
            # A node that is one of its own seeds may start alone, unless its id is in use elsewhere.
            if not attempt.names_us or attempt.is_duplicate:
                is_undialled = attempt.reached and not self._was_dialled
                undialled = self._describe_undialled(attempt.summary) if is_undialled else ""
                raise attempt.failure(self._settings.join_timeout_s, undialled) from None
            _log.warning("alone for now: %s", attempt.summary)
        finally:
            self._attempts.remove(attempt)

    async def _wait(self, attempt: JoinAttempt) -> None:
        """Wait `join_timeout_s`, and longer for a slow seed that has answered, or for a silent member's name."""
        began, timeout_s = self._loop.time(), self._settings.join_timeout_s
        try:
            await asyncio.wait([attempt.done], timeout=timeout_s)
            while not attempt.done.done() and self._may_still_succeed(attempt):
                if self._loop.time() - began >= _SLOW_SEED_S_MAX:
                    break
                await asyncio.wait([attempt.done], timeout=1.0)
            if not attempt.done.done():
                raise TimeoutError
            attempt.done.result()
        finally:
            attempt.done.cancel()

    def _may_still_succeed(self, attempt: JoinAttempt) -> bool:
        if self._loop.time() < attempt.awaited_name_at + _BACKOFF_S_MAX:
            return True
        return self._has_met_seed(attempt) and self._is_seed_slow()

    def _has_met_seed(self, attempt: JoinAttempt) -> bool:
        """Whether a seed has completed a handshake. A slow seed may read a HELLO too late, and only dial back."""
        live = filter(is_live, self._claims.values())
        return bool(attempt.reached) or any(attempt.has_seed_at(claim.endpoints.values()) for claim in live)

    def set_discovered(self, seeds: Sequence[str]) -> None:
        """Replace the discovered seeds with these base addresses.

        Each address is dialled until a live member is known there.
        """
        endpoints = tuple(coordination_endpoint(seed) for seed in seeds)
        self._note_discovered(endpoints)
        self._feed(SeedsFound(endpoints))

    def _note_discovered(self, endpoints: tuple[str, ...]) -> None:
        self._discovered = endpoints
        self.is_seed |= not set(endpoints).isdisjoint(self._endpoints.values())
        # Drop the outcomes of the addresses that are no longer seeds.
        self._node_at_seed = {endpoint: node for endpoint, node in (self.seeds() or {}).items() if node}

    def on_seed(self, endpoint: str, outcome: Identity | Refused | ConnectionEvent) -> None:
        """Pass the outcome of a dial to the healer and to the join attempts."""
        if isinstance(outcome, Identity):
            self.is_seed |= outcome.node == self._node
            self._feed(SeedReplied(endpoint, NodeId(outcome.node)))
            if outcome.node != self._node and not self._was_dialled and self._dial_back_timer is None:
                self._dial_back_timer = self._loop.call_later(_DIAL_BACK_S, self._warn_undialled, endpoint)
        # Only a node that bootstraps together with others, or that is stateless, records the node at each seed.
        is_recording = self._settings.expect or self._settings.stateless
        if is_recording and endpoint in (self.seeds() or map(coordination_endpoint, self._settings.join)):
            if isinstance(outcome, Identity):
                self._node_at_seed[endpoint] = outcome.node
            elif isinstance(outcome, ConnectionEvent) and outcome.kind is EventKind.REFUSED:
                self._node_at_seed[endpoint] = VACANT
            elif self._node_at_seed.get(endpoint) == VACANT:
                del self._node_at_seed[endpoint]
        for attempt in self._attempts:
            attempt.on_dial_outcome(endpoint, outcome, self._node, self._loop.time())
            if isinstance(outcome, Identity) and self._is_joined_with(self._claims.get(NodeId(outcome.node))):
                attempt.on_member_list(outcome.node)

    def on_member_changed(self, change: swim.MemberChanged) -> None:
        """Tell the healer about a member's change, so that it keeps dialling a member that died."""
        self._feed(change)
        if not is_live(change.after):
            self._list_senders.discard(change.subject)
        self._complete_if_seed(change.after)

    def on_member_list(self, by: NodeId, members: Sequence[NodeId]) -> None:
        """Handle a member list from `by`. A list that names a seed completes a join, like that seed's own list."""
        claim = self._claims.get(by)
        if claim is not None and is_live(claim):
            self._list_senders.add(by)
            for attempt in self._attempts:
                attempt.on_member_list(by, claim.endpoints.values())
                for seed in sorted(attempt.reached.intersection(members)):  # the seed's own list may be lost
                    attempt.on_member_list(seed)
            for member in members if self._attempts else ():
                self._complete_if_seed(self._claims.get(member))

    def _complete_if_seed(self, claim: swim.MemberClaim | None) -> None:
        """Complete a join whose seed is already a live member, because the healer dials no live member."""
        if claim is None or claim.status is not swim.Status.ALIVE or not self._is_joined_with(claim):
            return
        for attempt in self._attempts:
            # otherwise the seed's own list follows, and may name another cluster
            if claim.subject not in attempt.reached:
                attempt.on_member_list(claim.subject, claim.endpoints.values())

    def _is_joined_with(self, claim: swim.MemberClaim | None) -> bool:
        """Whether the member is live, and this node has received a member list.

        A handshake alone is not enough, because the peer may know members that this node does not.
        """
        return is_live(claim) and bool(self._list_senders)

    async def wait_settled(self, timeout_s: float) -> None:
        """Wait until the records of all live members have arrived, or the timeout has passed."""
        self._settled = self._loop.create_future()
        self.check_settled()
        try:
            async with asyncio.timeout(timeout_s):
                await self._settled
        except TimeoutError:
            pass  # a member whose record is late is no reason not to start
        finally:
            self._settled = None

    def check_settled(self) -> None:
        """End `wait_settled` if all records have arrived."""
        if self._settled is None or self._settled.done():
            return
        if all(self._record_version(node) is not None for node, claim in self._claims.items() if is_live(claim)):
            self._settled.set_result(None)
