"""Recovery after the permanent loss of a majority: bootstraps a new Raft group on the survivor with the newest log.

Raft cannot tell a dead majority from one that is partitioned away and still running; only an operator can. So nothing
here is automatic. The operator stops every survivor, inspects each log (`survey`), and bootstraps the new group on one
survivor (`choose`, then `SqliteStorage.force_new_group`). The other survivors join it without their logs.

Acknowledged writes that no survivor holds are lost. The chosen log counts as committed in full, so a write whose
outcome its client never learned may take effect. The new group needs a new cluster id, so that a returning member of
the old group is not taken for a member of the new one.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from fdn.consensus.errors import RecoveryRefused
from fdn.consensus.forks import (
    LogSummary,
    fork_index,
    last_resort_candidates,
    must_discard_log,
    newest_log,
    refuses_candidate,
)
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Durable
from fdn.consensus.raft.log import Log

__all__ = ("Survivor", "choose", "survey")


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state of one survivor's log.

    Attributes:
        last_term: The term of its last entry.
        last_index: The index of its last entry.
        configuration: The newest configuration in its log.
        summary: The summary that the node would send to the other members.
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
    """Describe a survivor's log, given the state that its storage has read."""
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
        RecoveryRefused: No survivor holds data, or the survivors can elect a leader and need no recovery.
    """
    everyone = list(survivors)
    with_data = [it for it in everyone if it.has_data]
    if not with_data:
        raise RecoveryRefused("no survivor holds data; expected at least one that is not a witness")
    logs = [it.summary for it in everyone]
    best = newest_log([it.summary for it in with_data])
    leader = newest_log([it.summary for it in with_data if it.node in best.voters] or [best])
    votes = {it.node for it in everyone if it.may_vote and _would_elect(it.summary, leader, logs)}
    if leader.node in votes and leader.is_majority(votes):
        present = ", ".join(sorted(votes & leader.voters))
        raise RecoveryRefused(f"{present} are a majority of the voters: start them, and they elect a leader")
    return next(it for it in with_data if it.summary is best)


def _would_elect(voter: LogSummary, candidate: LogSummary, logs: Sequence[LogSummary]) -> bool:
    if fork_index(voter, candidate):
        return must_discard_log(voter, candidate)
    if voter.last_entry > candidate.last_entry or refuses_candidate(voter, candidate, logs):
        return False
    return not voter.is_rolled_back or candidate.node in last_resort_candidates(logs)
