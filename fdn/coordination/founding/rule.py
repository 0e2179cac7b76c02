"""The bootstrap rule: which node creates the Raft group of a cluster, and when. Pure.

A cluster must get exactly one group, because two groups never merge. A group is bootstrapped in one of three ways:

- A node without `join` bootstraps on the first use of consensus.
- A seed bootstraps on the first use, after a wait for survivors of an earlier group. A seed is a node whose `join`
  names only itself.
- Nodes with `expect=N` elect one bootstrapper when N of them have met. See `fdn.coordination.founding.candidacy`.

Any other node may merely be cut off from an existing group, so it never bootstraps. The workload "founding" of
`python3 -m tools sim cluster` tests this module under crashes, freezes and partitions.
"""

import math
import types
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from fdn.runtime.membership.join_attempt import VACANT, coordination_endpoint
from fdn.runtime.membership.view import Member
from fdn.settings import Settings

if TYPE_CHECKING:
    from fdn.coordination.founding.candidacy import BootstrapElectorate

__all__ = ("BootstrapDecision", "BootstrapRule", "obstacle_to_bootstrap")


class BootstrapDecision(msgspec.Struct, frozen=True):
    """The next step of the bootstrap.

    Attributes:
        reason: Why no group is available yet, for error messages.
        voters: The node ids of the initial voters, if this node bootstraps now.
        bootstrapper: The node id of another member, which must be requested to bootstrap.
        backs: The candidacy that this node backs from now on. The driver stores it before it bootstraps.
    """

    reason: str
    voters: tuple[str, ...] = ()
    bootstrapper: str = ""
    backs: str = ""


def obstacle_to_bootstrap(settings: Settings, joins_only_itself: bool) -> str:
    """Return why a node may not bootstrap a group alone, or "" if it may."""
    if settings.expect:
        return f"has expect={settings.expect}"
    if settings.consensus.witness:
        return "is a witness"
    if settings.stateless:
        return "is stateless"
    # `looks` is true if any discovery source is configured.
    if settings.discovery.looks:
        return "uses discovery"
    if not settings.join:
        return ""
    if not joins_only_itself:
        return "has addresses in `join` that are not its own"
    if not settings.data_dir and not settings.bind_address.base.is_loopback:
        # After a restart behind a partition, this node could not know that it has bootstrapped before.
        return "listens beyond loopback and has no data_dir"
    return ""


class BootstrapRule:
    """The bootstrap decisions of one process.

    Args:
        me: This node's id.
        settings: This node's settings.
        now: Monotonic seconds at which this node began to listen.

    Attributes:
        obstacle: The result of `obstacle_to_bootstrap`. The driver updates it once it has resolved `join`.
    """

    def __init__(self, me: str, settings: Settings, now: float) -> None:
        self._me = me
        self._expect = settings.expect
        # It is read only when this node may bootstrap alone, and then a `join` names only the node itself.
        self._is_seed = bool(settings.join)
        # How long a seed waits for the survivors of an earlier group to redial it.
        self._wait_s = 2 * settings.links.redial_max_s
        self._started_at = now
        # The ids of the members whose Raft status this process has seen while they were reachable.
        self._met = {me}
        self.obstacle = obstacle_to_bootstrap(settings, joins_only_itself=False)
        self._listed = {coordination_endpoint(seed): "" for seed in settings.join}
        # How long the election waits for discovered addresses at which nothing listens (`VACANT`), and for silent ones.
        self._vacant_wait_s = settings.links.redial_max_s
        self._silent_wait_s = settings.consensus.founding_wait_s
        # The time since which N nodes with `expect=N` have been known.
        self._enough_since: float | None = None

    def observe(self, members: Mapping[str, Member]) -> None:
        """Remember which members have reported their cluster id to this process, or that they have none."""
        self._met = {
            node for node, it in members.items() if node in self._met or (it.reachable and it.raft_status is not None)
        }

    def decide(
        self,
        cluster_id: str,
        members: Mapping[str, Member],
        joiners: Mapping[str, int],
        now: float,
        backs: str = "",
        seeds: Mapping[str, str] | None = types.MappingProxyType({}),
    ) -> BootstrapDecision:
        """Decide the next step while consensus is wanted and this node holds no log.

        Args:
            cluster_id: The id that this node has stored or adopted; empty if it has none.
            members: The current view, by node id.
            joiners: Process ids, by node id, of the nodes on this host whose `join` names this node's address.
            now: Monotonic seconds.
            backs: The candidacy that this node has backed so far.
            seeds: The node that replied, or `VACANT`, for each listed address; None until discovery has a result.
        """
        if cluster_id:
            return BootstrapDecision(
                f"no member that holds the log of cluster {cluster_id} can be reached; start one, or wait until it "
                "answers; if a log survives on a disk, see `fdn raft recover`; only if every log is lost, stop all "
                "nodes, stateless ones too, move their data directories aside, start them, and run `fdn restore`"
            )
        if self._expect:
            return self._decide_by_election(members, backs, seeds, now)
        live = [it for it in members.values() if it.status in ("alive", "suspect")]
        # `founds` means that the member may bootstrap alone.
        eligible = [it for it in live if it.raft_status is not None and it.raft_status.founds]
        if not eligible:
            return _not_begun(
                f"no running node may found it alone, and this node {self.obstacle}; start the first node, "
                "or set expect=N on N nodes, which address lists, names with several addresses and discovery need"
            )
        # Of several eligible members, only the one with the lowest id bootstraps.
        first = min(eligible, key=lambda it: it.node)
        if first.node != self._me:
            reason = f"it has not begun: {first.name} founds it once no survivor of an earlier group can answer"
            return BootstrapDecision(reason, bootstrapper=first.node)
        # A joiner that has never reported its Raft status may be a frozen member of an earlier group.
        silent = sorted(pid for node, pid in joiners.items() if node not in self._met)
        if silent:
            return _not_begun(
                f"process {', '.join(map(str, silent))} on this host may belong to an earlier group, "
                "and does not answer; resume or end it"
            )
        if self._is_seed:
            if now - self._started_at < self._wait_s or any(it.raft_status is None for it in live):
                return _not_begun(f"this node waits {self._wait_s:g} s from its start for survivors of a group")
            if expecting := [it.name for it in live if it.raft_status is not None and it.raft_status.expect]:
                return _not_begun(f"the nodes with `expect` found it: {', '.join(sorted(expecting))}")
        return BootstrapDecision("it has not begun: this node is opening its log", voters=(self._me,))

    def _decide_by_election(
        self, members: Mapping[str, Member], backs: str, seeds: Mapping[str, str] | None, now: float
    ) -> BootstrapDecision:
        """Decide the next step for a node with `expect=N`."""
        if self._me not in members or (me := members[self._me]).raft_status is None:
            return BootstrapDecision("it has not begun: this node is starting", backs=backs)
        from fdn.coordination.founding.candidacy import BootstrapElectorate

        # The inner electorate has all addresses, and decides which of them still count. The outer one has only those.
        electorate = BootstrapElectorate(
            me, members, self._counted_seeds(BootstrapElectorate(me, members, seeds), seeds, now)
        )
        # The node's generation and the time make each new candidacy differ from its earlier ones.
        backs = electorate.choose_candidacy(backs, f"{self._me}/{me.generation}/{now:.6f}")
        reason = electorate.obstacle(backs)
        voters = () if reason else electorate.voters()
        return BootstrapDecision(reason or "it has not begun: this node is opening its log", voters, backs=backs)

    def _counted_seeds(
        self, electorate: BootstrapElectorate, seeds: Mapping[str, str] | None, now: float
    ) -> Mapping[str, str] | None:
        """Return the addresses that still count. Those in `join` always do, whereas discovery may list stale ones."""
        if not electorate.has_enough_nodes():
            self._enough_since = None
            return seeds
        if self._enough_since is None:
            self._enough_since = now
        unanswered = electorate.unanswered()
        # One silent address suggests a partition, on whose other side a node may start at a vacant address.
        are_vacant = seeds is not None and all(seeds[it] == VACANT for it in unanswered)
        if now - self._enough_since < min(self._silent_wait_s, self._vacant_wait_s if are_vacant else math.inf):
            return seeds
        stale = unanswered - self._listed.keys()
        return {address: node for address, node in (seeds or self._listed).items() if address not in stale}


def _not_begun(why: str) -> BootstrapDecision:
    return BootstrapDecision(f"it has not begun: {why}")
