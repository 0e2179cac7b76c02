"""The Raft autopilot: it replaces dead voters with learners, keeps enough of both, and protects the majority.

The module is pure. Only the leader decides, and it proposes one membership change at a time; Raft applies the change by
joint consensus. The other members track health too, so that the next leader knows how long a member has been dead. The
rules are those of HashiCorp's autopilot, except for the swap: one change removes a dead voter and promotes a learner,
so the group never has one vote less.

- No change is proposed while another is in progress, or if the healthy voters would not be a majority afterwards.
- Without a learner to replace it, a dead voter is removed only if that lowers the quorum.
- One change removes at most a minority of the voters, and never leaves fewer than `voters_min`.
- Dead learners are removed before dead voters. A member that has left is removed at once, and a dead member after
  `dead_after_s`.
- A learner becomes a voter when it has been healthy (in contact and nearly caught up) for `stable_s`.
- A group below `voters_min` survives no failure. It takes that many voters as soon as they exist, without that wait.
- The group grows only while all its voters are alive. With one of three voters dead, a learner replaces that voter.
- Among several candidates, one in the failure zone with the fewest voters comes first.
- A witness votes only beside an even number of voters with data, where it lets the group survive one more failure.
- Volatile members hold the log only while no member has a disk. The first disk takes their votes at once.
"""

import collections
import math
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import RaftRole, RaftStatus

__all__ = ("Autopilot", "AutopilotSettings", "Candidate", "MembershipPlan", "choose_extra_voters")

# After a longer gap between two calls of `decide`, the time that each member has been dead counts from zero again.
_CHECK_GAP_MAX_S: Final = 3.0


class AutopilotSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The target sizes and the delays of the autopilot.

    Attributes:
        voters_target: Number of voters, if the cluster has enough members. Each costs a replica of the log and an fsync
            of every write; 5 voters survive two failures at a time.
        voters_min: Dead voters are not removed below this number: a voter that removed the second of two would decide
            alone.
        learners_target: Number of learners, which hold the log and do not vote.
        dead_after_s: Time that a member must be dead before it is replaced. A shorter time also replaces members that
            only restart.
        stable_s: Time that a learner must be healthy before it votes.
        contact_max_s: Longest silence of a healthy member.
        behind_max: Most entries by which a healthy member's log may trail the leader's.
    """

    voters_target: int = 5
    voters_min: int = 3
    learners_target: int = 2
    dead_after_s: float = 5.0
    stable_s: float = 10.0
    contact_max_s: float = 0.5
    behind_max: int = 250

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if not math.isfinite(value) or value < 0:
                raise ValueError(f"{name} is {value}; it must be 0 or above")
        if not 1 <= self.voters_min <= self.voters_target:
            raise ValueError(
                f"voters_min is {self.voters_min}, voters_target {self.voters_target}; "
                "expected 1 <= voters_min <= voters_target"
            )


class Candidate(msgspec.Struct, frozen=True):
    """A member of the cluster that may hold the log.

    Attributes:
        alive: Whether the membership protocol considers it alive. A member that is no longer listed has no `Candidate`.
        zone: Its failure zone, such as a rack or a data centre; empty if zones do not matter.
        is_witness: The member would vote, and hold no data.
        is_volatile: The member loses its log, and its identity, when its process ends.
    """

    alive: bool
    zone: str = ""
    is_witness: bool = False
    is_volatile: bool = False


class MembershipPlan(msgspec.Struct, frozen=True):
    """A membership change to request from Raft, with its reason. `witnesses` are the new voters without data."""

    voters: frozenset[NodeId]
    learners: frozenset[NodeId]
    reason: str
    witnesses: frozenset[NodeId] = frozenset()


def choose_extra_voters(
    voters: frozenset[NodeId], candidates: Mapping[NodeId, Candidate], count: int
) -> frozenset[NodeId]:
    """Return the members that bring `voters` up to `count` at once; empty if too few are alive."""
    eligible = [node for node, it in candidates.items() if it.alive and not it.is_witness and node not in voters]
    missing = count - len(voters)
    added = _spread_over_zones(eligible, voters, missing, candidates)
    return frozenset(added if len(added) == missing else ())


def _spread_over_zones(
    nodes: Iterable[NodeId], existing: frozenset[NodeId], count: int, candidates: Mapping[NodeId, Candidate]
) -> list[NodeId]:
    """Choose up to `count` of `nodes`, each from the zone with the fewest among `existing` and the earlier choices."""
    zones = collections.Counter(candidates[node].zone for node in existing if node in candidates)
    left, chosen = sorted(nodes), list[NodeId]()
    while left and len(chosen) < count:
        node = min(left, key=lambda it: (zones[candidates[it].zone], it))
        left.remove(node)
        chosen.append(node)
        zones[candidates[node].zone] += 1
    return chosen


class Autopilot:
    """Tracks the health of the group's members, and plans the next membership change."""

    def __init__(self, settings: AutopilotSettings) -> None:
        self._settings = settings
        self._healthy_since: dict[NodeId, float] = {}
        self._dead_since: dict[NodeId, float] = {}
        # The Raft term at the last call of `decide`; -1 before the first call.
        self._term = -1
        self._checked_at = -math.inf

    def decide(self, status: RaftStatus, candidates: Mapping[NodeId, Candidate], now: float) -> MembershipPlan | None:
        """Return the next membership change, or None. Call this about once a second, on every member.

        Args:
            status: The status of this node's Raft core.
            candidates: Every member of the cluster that may hold the log, except members that have left.
            now: Monotonic seconds.
        """
        if now - self._checked_at > _CHECK_GAP_MAX_S:  # dead members may have been alive in between
            self._dead_since.clear()
        self._checked_at = now
        if (
            status.term != self._term or status.role is not RaftRole.LEADER
        ):  # contact times from an earlier term or another leader are unknown
            self._term = status.term
            self._healthy_since.clear()
        self._observe(status, candidates, now)
        if status.role is not RaftRole.LEADER:
            return None
        if status.configuration.is_joint:
            return None
        return _MembershipPlanner(self._settings, status, candidates, self, now).choose()

    def skip_grace_period(self, node: NodeId) -> None:
        """Skip the wait of `dead_after_s` for a member that is dead now."""
        if node in self._dead_since:
            self._dead_since[node] -= self._settings.dead_after_s

    def healthy_for(self, node: NodeId, now: float) -> float:
        """Return the seconds for which a member has been in contact and nearly caught up; -1 if it is not."""
        since = self._healthy_since.get(node)
        return -1.0 if since is None else now - since

    def dead_for(self, node: NodeId, now: float) -> float:
        """Return the seconds for which the membership protocol has considered a member dead; -1 if it does not."""
        since = self._dead_since.get(node)
        return -1.0 if since is None else now - since

    def _observe(self, status: RaftStatus, candidates: Mapping[NodeId, Candidate], now: float) -> None:
        for node in sorted(status.configuration.members):
            candidate = candidates.get(node)
            if candidate is not None and candidate.alive:
                self._dead_since.pop(node, None)
            else:
                self._dead_since.setdefault(node, now)
            if self._is_healthy(status, candidates, node):
                self._healthy_since.setdefault(node, now)
            else:
                self._healthy_since.pop(node, None)
        for seen in (self._healthy_since, self._dead_since):
            for node in seen.keys() - status.configuration.members:
                del seen[node]

    def _is_healthy(self, status: RaftStatus, candidates: Mapping[NodeId, Candidate], node: NodeId) -> bool:
        if node == status.leader:
            return True
        peer, candidate = status.peers.get(node), candidates.get(node)
        return (
            peer is not None
            and candidate is not None
            and candidate.alive
            and peer.contact_age_s <= self._settings.contact_max_s
            and (
                node in status.configuration.witnesses  # a witness is not replicated to while its vote is not needed
                or status.last_index - peer.match_index <= self._settings.behind_max
            )
        )


class _MembershipPlanner:
    """Plans one membership change from the current configuration and the members' health."""

    def __init__(
        self,
        settings: AutopilotSettings,
        status: RaftStatus,
        candidates: Mapping[NodeId, Candidate],
        autopilot: Autopilot,
        now: float,
    ) -> None:
        self._settings = settings
        self._configuration: Configuration = status.configuration
        self._leader = status.leader
        self._candidates = candidates
        self._autopilot = autopilot
        self._now = now
        self._voters = frozenset(status.configuration.voters)
        self._learners = frozenset(status.configuration.learners)

    def choose(self) -> MembershipPlan | None:
        """Return the change of the first rule that applies, or None."""
        if not self._has_healthy_majority(self._voters):
            return None  # nothing could be committed anyway
        return (
            self._remove_dead_learners()
            or self._move_to_disks()
            or self._replace_dead_voters()
            or self._promote()
            or self._add_learners()
        )

    def _move_to_disks(self) -> MembershipPlan | None:
        """Plan the removal of the volatile members, if a member has a disk. Members with disks take their votes."""
        with_data = {node: it for node, it in self._candidates.items() if not it.is_witness}
        volatile = frozenset(node for node in self._voters | self._learners if self._is_volatile(node))
        disks = {node for node, it in with_data.items() if it.alive and not it.is_volatile}
        if not volatile or not disks:
            return None
        # Members that have left go too. The witness stays out until `_promote` finds that it helps.
        kept = (self._voters - volatile).intersection(with_data) if volatile & self._voters else self._voters
        added = _spread_over_zones(disks - kept, kept, len(self._voters) - len(kept), self._candidates)
        voters = kept.union(added)
        if 2 * sum(map(self._is_alive, voters)) <= len(voters):
            return None
        reason = f"moving the log to disks: removing {_format_nodes(volatile)}"
        return MembershipPlan(voters, self._learners - volatile - voters, reason)

    def _remove_dead_learners(self) -> MembershipPlan | None:
        gone = frozenset(node for node in self._learners if self._is_removable(node))
        return (
            MembershipPlan(self._voters, self._learners - gone, f"removing dead learners: {_format_nodes(gone)}")
            if gone
            else None
        )

    def _replace_dead_voters(self) -> MembershipPlan | None:
        """Plan the removal of dead voters, and the promotion of ready learners in their place."""
        dead = sorted(
            (node for node in self._voters if self._is_removable(node)), key=lambda it: (not self._has_left(it), it)
        )
        if not dead:
            return None
        # One change removes at most a minority of the voters. Members that have left are sorted first.
        dead = dead[: (len(self._voters) - 1) // 2]
        replacements = self._ready_learners(self._voters - frozenset(dead), len(dead))
        # Dead voters without a replacement are removed only while enough voters remain.
        surplus_count = len(self._voters) - max(self._settings.voters_min, 1)
        dead = dead[: len(replacements) + max(0, surplus_count)]
        # Five voters and four voters both need three to agree. Removal gains nothing, and the dead voter may return.
        # Voters that are replaced or have left go in any case; one further voter stays if the group would become even.
        certain_count = max(len(replacements), sum(map(self._has_left, dead)))
        if len(dead) > certain_count and (len(self._voters) + len(replacements) - len(dead)) % 2 == 0:
            dead.pop()
        removed = frozenset(dead)
        if not removed:
            return None
        added = frozenset(replacements[: len(removed)])
        voters = (self._voters - removed) | added
        if not self._has_healthy_majority(voters):
            return None
        by = f", replaced by {_format_nodes(added)}" if added else ", and no learner is ready"
        return MembershipPlan(voters, self._learners - added, f"removing dead voters: {_format_nodes(removed)}{by}")

    def _promote(self) -> MembershipPlan | None:
        """Plan the promotion of ready learners, and of a witness, towards `voters_target`."""
        if any(not self._is_alive(node) for node in self._voters):
            return None  # keep the learners to replace the dead voter
        missing = self._settings.voters_target - len(self._voters)
        if missing <= 0:
            return None
        # A set of at most one member, so that it combines with the other sets.
        witness = self._witness()
        added = frozenset(self._ready_learners(self._voters, missing - len(witness)))
        if len(self._voters | added) < self._settings.voters_min:
            added = choose_extra_voters(self._voters, self._candidates, self._settings.voters_min) or added
            # The witness joins only if the added voters leave a vote free below `voters_target`.
            witness = witness if len(added) < missing else frozenset()
        with_data = len(self._voters) + len(added) - len(self._configuration.witnesses)
        if with_data % 2:
            witness = frozenset()  # a witness would not help: three and four voters both survive one failure
        if not added | witness:
            return None
        reason = (
            f"{len(self._voters)} of {self._settings.voters_target} voters: promoting {_format_nodes(added | witness)}"
        )
        return MembershipPlan(self._voters | added | witness, self._learners - added, reason, witness)

    def _witness(self) -> frozenset[NodeId]:
        """Return one live member that may become a witness; empty if the group has a witness already."""
        eligible = [node for node, it in self._candidates.items() if it.is_witness and it.alive]
        eligible = [node for node in eligible if node not in self._voters | self._learners]
        return frozenset(() if self._configuration.witnesses else sorted(eligible)[:1])

    def _add_learners(self) -> MembershipPlan | None:
        """Plan the addition of learners, until the group has `voters_target` plus `learners_target` members."""
        members = self._voters | self._learners
        missing = self._settings.voters_target + self._settings.learners_target - len(members)
        eligible = [node for node, it in self._candidates.items() if it.alive and not it.is_witness]
        outside = [node for node in eligible if node not in members]
        added = frozenset(_spread_over_zones(outside, members, missing, self._candidates))
        if not added:
            return None
        return MembershipPlan(self._voters, self._learners | added, f"adding learners: {_format_nodes(added)}")

    def _ready_learners(self, existing: frozenset[NodeId], count: int) -> list[NodeId]:
        """Return up to `count` learners that have been healthy for `stable_s`, spread over the zones."""
        ready = [
            node
            for node in sorted(self._learners)
            if self._autopilot.healthy_for(node, self._now) >= self._settings.stable_s
        ]
        return _spread_over_zones(ready, existing, count, self._candidates)

    def _is_removable(self, node: NodeId) -> bool:
        if node == self._leader:
            return False  # the member that decides this is alive
        if self._has_left(node):
            return True
        return self._autopilot.dead_for(node, self._now) >= self._settings.dead_after_s

    def _is_alive(self, node: NodeId) -> bool:
        candidate = self._candidates.get(node)
        return node == self._leader or (candidate is not None and candidate.alive)

    def _is_volatile(self, node: NodeId) -> bool:
        return node in self._candidates and self._candidates[node].is_volatile

    def _has_left(self, node: NodeId) -> bool:
        return node not in self._candidates

    def _has_healthy_majority(self, voters: frozenset[NodeId]) -> bool:
        """Return whether a majority of `voters` is healthy now."""
        # `healthy_for` is -1 for a member that is not healthy.
        healthy = sum(self._autopilot.healthy_for(node, self._now) >= 0 for node in voters)
        return 2 * healthy > len(voters)


def _format_nodes(nodes: Iterable[NodeId]) -> str:
    return ", ".join(sorted(nodes))
