"""Removes a retiring node from the Raft group, by one membership change at a time, each confirmed by the leader.

`next_step` keeps no state. It takes the first case that applies to the present roles:

- A learner removes itself.
- Without an eligible successor, there is no step.
- If the other voters are fewer than `voters_target`, or none of them is eligible, an eligible non-voter is added.
- If the other voters have no live majority among themselves, one that is down is removed. The group would otherwise
  stall without this node.
- A leader transfers its leadership.
- Any other voter removes itself.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.coordination.raft_group.log_problems import STORAGE, problem_of
from fdn.errors import BadRequest, Denied, Error
from fdn.runtime.membership.view import Member
from fdn.runtime.parts.hand_over import PendingMove, StopSafety, eligible_successors, no_successor_reason

if TYPE_CHECKING:
    from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
    from fdn.coordination.raft_group.member import ConsensusMember

__all__ = ("hand_over_vote", "next_step", "safety_of_stop")

_SUBJECT_BY_ROLE: Final = {"leader": "the leadership of consensus", "learner": "the copy of the consensus log"}
_VOTE: Final = "the vote in consensus"


async def hand_over_vote(member: "ConsensusMember", consensus: "LazyConsensus") -> Sequence[PendingMove]:
    """Request the next change from the leader. The result is empty when the group no longer lists this node."""
    if member.group is None and not consensus.identity.has_log:
        return ()
    what = _VOTE
    try:
        peers = await member.handle_request("fdn.raft.peers", {})
        roles = {peer["node"]: peer["role"] for peer in peers}
        if member.me not in roles:
            return ()
        what = _SUBJECT_BY_ROLE.get(roles[member.me], _VOTE)
        step = next_step(member.me, roles, consensus.members, consensus.settings.consensus.voters_target)
        if step is None:
            return [PendingMove(what, no_successor_reason(consensus.members))]
        await member.handle_request(*step)
    except Error as error:
        # A new voter may need minutes to fetch the log. A missing leader and a refusal are obstacles.
        if member.leader() and not isinstance(error, BadRequest | Denied):
            return [PendingMove(what, progress=error.message)]
        return [PendingMove(what, error.message)]
    return [PendingMove(what)]


def next_step(
    me: str, roles: Mapping[str, str], members: Mapping[str, Member], voters_target: int
) -> tuple[str, dict[str, Any]] | None:
    """Return the next system request, or None if no member can take the vote.

    Args:
        me: This node's id.
        roles: The role of each log replica, by node id.
        members: The cluster, by node id.
        voters_target: The number of voters that the cluster wants.
    """
    if roles[me] == "learner":
        return "fdn.raft.change", {"remove": me}
    others = {node for node, role in roles.items() if role != "learner" and node != me}
    eligible = [
        it.node
        for it in eligible_successors(members)
        # `aside` means that a member wants to hold no log.
        if it.raft_status and not it.raft_status.aside and not problem_of(it, STORAGE)
    ]
    if not eligible:
        return None
    other_voters = [node for node in eligible if node in others]
    # Learners come first, because they already hold the log.
    non_voters = sorted((node for node in eligible if node not in others), key=lambda node: node not in roles)
    if non_voters and (len(others) < voters_target or not other_voters):
        return "fdn.raft.change", {"add": non_voters[0]}
    live = {node for node in others if _is_up(members.get(node))}
    if 2 * len(live) <= len(others):
        return "fdn.raft.change", {"remove": min(others - live)}
    if roles[me] == "leader":
        return "fdn.raft.transfer", {"target": other_voters[0]}
    return "fdn.raft.change", {"remove": me}


def safety_of_stop(me: str, voters: Collection[str], members: Mapping[str, Member]) -> StopSafety:
    """Return what stopping this node would cost: the only vote, or the majority of the voters."""
    if me not in voters:
        return StopSafety()
    others = [members.get(node) for node in voters if node != me]
    if not others:
        return StopSafety(("the only vote and the last copy of the consensus log",))
    live = [it for it in others if it is not None and _is_up(it)]
    if 2 * len(live) <= len(voters):
        return StopSafety((f"the majority of consensus, which keeps {len(live)} of {len(voters)} voters",))
    return StopSafety()


def _is_up(member: Member | None) -> bool:
    return member is not None and member.status == "alive" and not problem_of(member, STORAGE)
