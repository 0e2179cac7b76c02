"""The autopilot's driver: it supplies the cluster's state, and executes the changes of voters and learners.

Every log replica tracks health, so that the next leader knows how long a member has been dead. Only the leader decides.

In a member's Raft status, `aside` means that the member wants to hold no log.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec

from fdn.consensus.autopilot import Autopilot, AutopilotSettings, Candidate, MembershipPlan, choose_extra_voters
from fdn.consensus.identity import NodeId
from fdn.consensus.raft.configuration import Configuration
from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.coordination.raft_group.log_problems import STORAGE, problem_of
from fdn.coordination.raft_group.raft_driver import RaftDriver
from fdn.errors import Error
from fdn.runtime.membership.disks import is_volatile, outranked_members, sees_disk
from fdn.runtime.membership.view import Member, NodeState
from fdn.runtime.parts.hand_over import is_retiring
from fdn.scopes.background import TaskSet, cancel_all, start_task
from fdn.settings import ConsensusSettings

__all__ = ("CHANGE_TIMEOUT_S", "AutopilotDriver", "candidates", "first_voters")

_log = logging.getLogger(__name__)
CHANGE_TIMEOUT_S: Final = 90.0  # the timeout of a membership change, in which new members must catch up
_DECISION_INTERVAL_S: Final = 1.0  # the interval between two decisions
_VOTERS_MIN: Final = 3  # the smallest group that survives a failure


class AutopilotDriver:
    """Runs the autopilot for one member. It belongs to the control plane's loop.

    Args:
        consensus: Supplies the cluster's members and the settings.
        group: The Raft group whose membership is managed.
        before_decision: Called before each decision.
        on_changed: Called when a change has succeeded or failed.
    """

    def __init__(
        self,
        consensus: LazyConsensus,
        group: RaftDriver,
        loop: asyncio.AbstractEventLoop,
        before_decision: Callable[[], None],
        on_changed: Callable[[], None],
    ) -> None:
        self._consensus = consensus
        self._group = group
        self._loop = loop
        self._before_decision = before_decision
        self._on_changed = on_changed
        self._autopilot = Autopilot(_settings_of(consensus.settings.consensus))
        self._changes = TaskSet()
        self._volatile = frozenset[NodeId]()  # the log replicas without a disk
        # The candidates, and the state from which they were derived. A view's table of members never changes.
        self._known: dict[NodeId, Candidate] = {}
        self._known_members: Mapping[str, Member] | None = None
        self._known_state: tuple[Configuration, set[str]] | None = None
        self._timer: asyncio.Handle = loop.call_later(_DECISION_INTERVAL_S, self._decide)

    async def close(self) -> None:
        """Stop deciding, and cancel the running changes. Idempotent."""
        self._timer.cancel()
        await cancel_all(*self._changes)

    def give_up(self, node: str) -> None:
        """Replace a dead member at the next decision."""
        self._autopilot.skip_grace_period(NodeId(node))

    def on_view(self) -> None:
        """Decide at once if enough members exist to survive a failure, or if a disk can replace memory."""
        is_fragile = len(self._group.configuration.voters) < _VOTERS_MIN <= len(self._consensus.members)
        can_store = self._consensus.identity.folder is None and sees_disk(self._consensus.members)
        if (is_fragile or can_store) and not self._changes and not self._timer.cancelled():
            self._timer.cancel()
            self._timer = self._loop.call_soon(self._decide)

    def _decide(self) -> None:
        self._timer = self._loop.call_later(_DECISION_INTERVAL_S, self._decide)
        self._before_decision()
        status = self._group.status()
        known = self._candidates(status.configuration)
        plan = self._autopilot.decide(status, known, self._loop.time())
        if plan is not None:
            _log.info("consensus: %s", plan.reason)
            self._changes.keep(start_task(self._change(plan), self._loop))

    def _candidates(self, configuration: Configuration) -> Mapping[NodeId, Candidate]:
        """Return the autopilot's candidates. Deriving them scans all members, so it is done only after a change."""
        members, foreign = self._consensus.members, self._consensus.foreign
        if members is not self._known_members or (configuration, foreign) != self._known_state:
            self._known_members = members
            self._known_state = configuration, set(foreign)
            self._known = _lasting_candidates(self._consensus, configuration)
            # A dead member's Raft status is dropped, so remember which replicas had no disk.
            self._volatile = frozenset(
                node
                for node in configuration.members & self._known.keys()
                if node in self._volatile or self._known[node].is_volatile
            )
            self._known |= {
                node: msgspec.structs.replace(self._known[node], is_volatile=True) for node in self._volatile
            }
        return self._known

    async def _change(self, plan: MembershipPlan) -> None:
        try:
            await self._group.change_members(plan.voters, plan.learners, CHANGE_TIMEOUT_S, plan.witnesses)
        except Error as error:
            _log.info("consensus: the membership change is postponed: %s", error)
        self._on_changed()


def first_voters(consensus: LazyConsensus, backers: Collection[str]) -> tuple[NodeId, ...]:
    """Return the voters of the group that this node bootstraps: its `backers`, or else up to three members."""
    me = NodeId(consensus.identity.node)
    known = _lasting_candidates(consensus, Configuration((me,)))
    target = consensus.settings.consensus.voters_target
    others = sorted(node for node in known if node in backers and node != me)[: target - 1]
    # Without other backers, the autopilot chooses the further voters.
    added = others or choose_extra_voters(frozenset([me]), known, min(_VOTERS_MIN, target))
    return tuple(sorted([me, *added]))


def _lasting_candidates(consensus: LazyConsensus, configuration: Configuration) -> dict[NodeId, Candidate]:
    """Return the autopilot's candidates, without the non-voters that are stopping or outranked."""
    members = consensus.members
    known = candidates(members, consensus.foreign, configuration.members)
    outranked = outranked_members({node: it for node, it in members.items() if node in known})
    if any(it.alive and not (it.is_volatile or it.is_witness) for it in known.values()):  # also a disk that retires
        outranked |= {node for node, it in known.items() if it.is_volatile}
    return {
        node: candidate
        for node, candidate in known.items()
        if node in configuration.voters
        or not (node in outranked or members[node].state is NodeState.DRAINING or is_retiring(members[node]))
    }


def candidates(
    members: Mapping[str, Member], foreign: Collection[str], replicas: Collection[NodeId]
) -> dict[NodeId, Candidate]:
    """Return the members that may hold the log.

    A dead member is left out if a live member has its name. That node has lost its data directory and returned under a
    new id, so the old id will never return. A member whose storage has failed counts as dead.

    Args:
        members: The cluster, by node id.
        foreign: Members that belong to a cluster with another id.
        replicas: The present log replicas.
    """
    successors = {member.name for member in members.values() if member.status == "alive"}
    found = {}
    for member in members.values():
        node, raft_status = NodeId(member.node), member.raft_status
        if member.status == "left" or (member.status == "dead" and member.name in successors):
            continue
        if raft_status is None and node not in replicas:  # a dead member's Raft status is dropped
            continue
        is_handing_over = is_retiring(member) and node in replicas  # it requests its own removal
        # Keep the member, unless it has asked to hold no log or belongs to another cluster.
        if raft_status is None or is_handing_over or not (raft_status.aside or member.node in foreign):
            is_witness = raft_status is not None and raft_status.witness
            is_alive = member.status == "alive" and not problem_of(member, STORAGE)
            found[node] = Candidate(is_alive, member.tags.get("zone", ""), is_witness, is_volatile(raft_status))
    return found


def _settings_of(own: ConsensusSettings) -> AutopilotSettings:
    return AutopilotSettings(
        voters_target=own.voters_target,
        voters_min=min(_VOTERS_MIN, own.voters_target),
        learners_target=own.learners_target,
        dead_after_s=own.dead_after_s,
        stable_s=own.stable_s,
    )
