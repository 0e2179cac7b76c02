"""Recovery after the permanent loss of a majority: founds a new Raft group on the survivor with the longest log.

Raft cannot tell a majority that is dead from one that is cut off and goes on elsewhere; only people can. So nothing
here happens by itself. An operator stops every survivor, looks at what each holds (`survey`), and founds the new group
on one of them (`choose`, then `SqliteStorage.refound`). The others join it without their logs.

What the dead had answered for and no survivor holds is lost. What the survivor holds counts from now on, also what was
never committed: a write whose outcome its client never learned may turn out to have been done. The new group needs a
new cluster id, so that no member of the old one that comes back is taken for one of the new.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from fdn.consensus.errors import RecoveryRefused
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
        may_vote: False if its log is below `Durable.floor`.
    """

    node: NodeId
    last_term: Term
    last_index: LogIndex
    configuration: Configuration
    may_vote: bool = True

    @property
    def has_data(self) -> bool:
        return self.node not in self.configuration.witnesses


def survey(node: NodeId, durable: Durable) -> Survivor:
    """What a node holds, given what its storage found."""
    log = Log(durable.snapshot, durable.entries)
    index, term = durable.floor
    may_vote = log.last_index >= index and log.last_term >= term
    return Survivor(node, log.last_term, log.last_index, log.configuration, may_vote)


def choose(survivors: Iterable[Survivor]) -> Survivor:
    """The one whose log goes furthest, as an election would compare them (dissertation section 3.6.1).

    Raises:
        RecoveryRefused: None holds data, or they are still a majority and need no recovery.
    """
    everyone = list(survivors)
    with_data = [it for it in everyone if it.has_data]
    if not with_data:
        raise RecoveryRefused("no survivor holds data; expected at least one that is not a witness")
    best = max(with_data, key=lambda it: (it.last_term, it.last_index, it.node))
    names = {it.node for it in everyone if it.may_vote}
    if all(2 * len(names & {*half}) > len(half) for half in best.configuration.halves):
        present = ", ".join(sorted(names & best.configuration.members))
        raise RecoveryRefused(f"{present} are a majority of the voters: start them, and they elect a leader")
    return best
