"""Gives up or passes on a node's Raft vote when the node stops gracefully.

A voter is *lasting* if it has a disk, and the cluster needs that disk. The first case that applies decides:

- The only voter first makes another member a voter. A lasting one chooses no member with a worse folder.
- The last lasting voter removes the voters whose log ends with their process.
- A lasting voter keeps its vote if the voters are an odd number. An even number tolerates no more failures than one
  voter fewer.
- Any other voter gives up its vote, if most of the other voters keep running.
- A voter that is not lasting, and that the majority needs, first removes a dead voter whose name a new member has
  taken.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

from fdn.errors import BadRequest, Denied, Error, NotFound
from fdn.runtime.membership.disks import has_lasting_disk, outranked_members
from fdn.runtime.membership.view import Member, NodeState
from fdn.runtime.parts.hand_over import eligible_successors

if TYPE_CHECKING:
    from fdn.consensus.raft.configuration import Configuration

__all__ = ("change_before_stop", "give_up_vote")

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.02


def change_before_stop(
    me: str, configuration: "Configuration", members: Mapping[str, Member], *, is_lasting: bool
) -> dict[str, str]:
    """Return the payload of the next `fdn.raft.change` request; empty if the voters stay as they are."""
    voters = set[str](configuration.voters)
    if me not in voters:
        # `outgoing` holds the former voters while a membership change is unfinished.
        return {"remove": me} if me in configuration.outgoing else {}
    alive = {node for node, it in members.items() if it.status == "alive" and it.raft_status is not None}
    if me not in alive:
        return {}
    others = voters - {me}
    if not others:
        able = eligible_successors(members, may_lack_disk=not is_lasting)
        worse = outranked_members(members) if is_lasting else ()
        successors = [it.node for it in able if it.raft_status and not it.raft_status.aside and it.node not in worse]
        # A learner comes first, because it holds the log already.
        return {"add": min(successors, key=lambda it: it not in configuration.learners)} if successors else {}
    if is_lasting and not any(node not in alive or has_lasting_disk(members[node]) for node in others):
        # Stored data must not come to depend on one process.
        return {"remove": min(others)}
    if is_lasting and len(voters) % 2:
        return {}
    # When a whole cluster stops, lasting voters keep their votes: any majority of them can then restart it.
    remaining = {it for it in others & alive if not (is_lasting and members[it].state is NodeState.DRAINING)}
    if 2 * len(remaining) > len(others):
        return {"remove": me}
    # Any other dead voter may return with a stored log, so it keeps its vote.
    names = {members[node].name for node in alive}
    replaced = [node for node in others if (it := members.get(node)) and it.status == "dead" and it.name in names]
    has_majority = 2 * len(voters & alive) > len(voters)
    return {"remove": min(replaced)} if replaced and has_majority and not is_lasting else {}


async def give_up_vote(
    me: str,
    next_change: Callable[[], dict[str, str]],
    request: Callable[[dict[str, str]], Awaitable[object]],
    timeout_s: float,
) -> bool:
    """Request changes from the leader until none is needed, or `timeout_s` has passed. Failures are logged.

    Returns:
        Whether the leader has removed this node.
    """
    problem = f"no answer within {timeout_s:g} s"
    try:
        async with asyncio.timeout(timeout_s):
            while change := next_change():
                try:
                    await request(change)
                    if change.get("remove") == me:
                        _log.info("consensus: this node has given up its vote")
                        return True
                except NotFound:  # an earlier attempt, or the leader, has removed the node
                    if change.get("remove") == me:
                        return True
                except BadRequest, Denied:
                    raise
                except Error as error:  # an election or another change is in progress
                    problem = error.message
                await asyncio.sleep(_RETRY_S)
    except (TimeoutError, Error) as error:
        _log.warning("consensus: this node stops, and may still count as a voter: %s", str(error) or problem)
    return False
