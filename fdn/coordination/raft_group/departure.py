"""Gives up or passes on a node's Raft vote when the node stops gracefully.

A *durable* voter has a `data_dir`. The first case that applies decides:

- The only voter first makes another member a voter.
- The last durable voter keeps its vote, so that stored data never depends on memory alone. If there is exactly one
  other voter, that one is removed, and the stored log is a majority by itself.
- A durable voter keeps its vote if the voters are an odd number, and so are the durable ones. An even number tolerates
  no more failures than one voter fewer.
- Any other voter gives up its vote, if most of the other voters keep running. A node without `data_dir` never returns
  as the same member.
- A voter without `data_dir` that the majority needs first removes a dead voter whose name a new member has taken.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

from fdn.errors import BadRequest, Denied, Error, NotFound
from fdn.runtime.membership.view import Member, NodeState, Standing

if TYPE_CHECKING:
    from fdn.consensus.raft import Configuration

__all__ = ("change_before_stop", "give_up_vote", "is_volatile")

_log = logging.getLogger("fdn.coordination.departure")
_RETRY_S: Final = 0.02


def is_volatile(raft_status: Standing | None) -> bool:
    """Return whether a member reports that it would hold the log in memory only."""
    return raft_status is not None and raft_status.storage == "memory" and not raft_status.witness


def change_before_stop(me: str, configuration: "Configuration", members: Mapping[str, Member]) -> dict[str, str]:
    """Return the payload of the next `fdn.raft.change` request; empty if the voters stay as they are."""
    voters = set[str](configuration.voters)
    if me not in voters:
        # `outgoing` holds the former voters while a membership change is unfinished.
        return {"remove": me} if me in configuration.outgoing else {}
    # `aside` excludes a member from the log, and `visits` marks a script.
    alive = {
        node: it.raft_status for node, it in members.items() if it.status == "alive" and it.raft_status is not None
    }
    staying = {node for node in alive if node != me and members[node].state is not NodeState.DRAINING}
    if me not in alive:
        return {}
    is_durable = alive[me].storage == "disk"
    others = voters - {me}
    if not others:
        # The smallest tuple wins: prefer a member with a disk, then a lasting member, then a learner.
        successors = [
            (it.storage != "disk", it.visits, node not in configuration.learners, node)
            for node, it in alive.items()
            if node in staying and not (it.aside or it.witness) and it.cluster_id in ("", alive[me].cluster_id)
            if it.storage == "disk" or not is_durable  # stored data must not come to depend on one process
        ]
        return {"add": min(successors)[-1]} if successors else {}
    if is_durable:
        durable = {node for node in voters if not is_volatile(alive.get(node))}
        if durable == {me}:
            return {"remove": others.pop()} if len(others) == 1 else {}
        if len(voters) % 2 and len(durable) % 2:
            return {}
    # When a whole cluster stops, durable voters keep their votes: any majority of them can then restart it.
    remaining = others & (staying if is_durable else alive.keys())
    if 2 * len(remaining) > len(others):
        return {"remove": me}
    # Any other dead voter may return with a stored log, so it keeps its vote.
    names = {members[node].name for node in alive}
    replaced = [node for node in others if (it := members.get(node)) and it.status == "dead" and it.name in names]
    has_majority = 2 * len(voters & alive.keys()) > len(voters)
    return {"remove": min(replaced)} if replaced and has_majority and not is_durable else {}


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
                except (BadRequest, Denied):
                    raise
                except Error as error:  # an election or another change is in progress
                    problem = error.message
                await asyncio.sleep(_RETRY_S)
    except (TimeoutError, Error) as error:
        _log.warning("consensus: this node stops, and may still count as a voter: %s", str(error) or problem)
    return False
