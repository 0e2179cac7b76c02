"""Recovery after the permanent loss of a majority: founds a new Raft group on the survivor with the longest log.

Raft cannot tell a majority that is dead from one that is cut off and goes on elsewhere; only people can. So nothing
here happens by itself. An operator stops every survivor, looks at what each holds (`survey`), and founds the new group
on one of them (`choose`, then `SqliteStorage.refound`). The others join it without their logs.

What the dead had answered for and no survivor holds is lost. What the survivor holds counts from now on, also what was
never committed: a write whose outcome its client never learned may turn out to have been done. The new group needs a
new cluster id, so that no member of the old one that comes back is taken for one of the new.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from fdn.consensus.errors import RecoveryRefused
from fdn.consensus.histories import LogSummary, distrusts, fork_of, gives_way, last_resort, newest
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Durable
from fdn.consensus.raft.log import Log

__all__ = ("Survivor", "choose", "survey")


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state of one survivor's log.

    Attributes:
        last_term: Of its last entry.
        last_index: Of its last entry.
        configuration: The newest that it knows: whose group it was.
        summary: What the node would tell the other members.
        may_vote: False if its log is below `Durable.floor`.
    """

    node: NodeId
    last_term: Term
    last_index: LogIndex
    configuration: Configuration
    summary: LogSummary
    may_vote: bool = True

    @property
    def has_data(self) -> bool:
        return self.node not in self.configuration.witnesses


def survey(node: NodeId, durable: Durable, summary: LogSummary | None = None) -> Survivor:
    """What a node holds, given what its storage found."""
    log = Log(durable.snapshot, durable.entries)
    index, term = durable.floor
    may_vote = log.last_index >= index and log.last_term >= term
    summary = summary or LogSummary(
        node=node, last_entry=(log.last_term, log.last_index), halves=log.configuration.halves
    )
    return Survivor(node, log.last_term, log.last_index, log.configuration, summary, may_vote)


def choose(survivors: Iterable[Survivor]) -> Survivor:
    """Return the survivor with the newest log, by the rules of the running members.

    Raises:
        RecoveryRefused: None holds data, or they can elect a leader and need no recovery.
    """
    everyone = list(survivors)
    with_data = [it for it in everyone if it.has_data]
    if not with_data:
        raise RecoveryRefused("no survivor holds data; expected at least one that is not a witness")
    logs = [it.summary for it in everyone]
    best = newest([it.summary for it in with_data])
    leader = newest([it.summary for it in with_data if it.node in best.voters] or [best])
    votes = {it.node for it in everyone if it.may_vote and _would_elect(it.summary, leader, logs)}
    if leader.node in votes and leader.is_majority(votes):
        present = ", ".join(sorted(votes & leader.voters))
        raise RecoveryRefused(f"{present} are a majority of the voters: start them, and they elect a leader")
    return next(it for it in with_data if it.summary is best)


def _would_elect(voter: LogSummary, candidate: LogSummary, logs: Sequence[LogSummary]) -> bool:
    if fork_of(voter, candidate):
        return gives_way(voter, candidate)
    if voter.last_entry > candidate.last_entry or distrusts(voter, candidate, logs):
        return False
    return not voter.is_rolled_back or candidate.node in last_resort(logs)
