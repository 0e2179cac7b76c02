"""Raft faults that an operator causes: membership changes and leadership transfers.

They are part of a seed's fault schedule, so shrinking reduces a failing run to the changes that it needs.
"""

import dataclasses
import random
from collections.abc import Callable, Sequence

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.interface import ChangeMembers, TransferLeadership
from tools.sim.faults import Fault
from tools.sim.raft_member import RaftMember
from tools.sim.simulation import Simulation

__all__ = ("Change", "HandOver", "changes")


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """A request to the leader to change the voters and learners."""

    at_s: float
    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()
    lasts_s: float = 0.0

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        voters = frozenset(map(NodeId, self.voters))
        learners = frozenset(map(NodeId, self.learners))
        _submit_to_all(simulation, lambda request: ChangeMembers(request, voters, learners))
        return _nothing


@dataclasses.dataclass(frozen=True, slots=True)
class HandOver:
    """Ask the leader to hand over to the named voter or, without a name, to the most up-to-date one."""

    at_s: float
    target: str | None = None
    lasts_s: float = 0.0

    def begin(self, simulation: Simulation) -> Callable[[], object]:
        target = None if self.target is None else NodeId(self.target)
        _submit_to_all(simulation, lambda request: TransferLeadership(request, target))
        return _nothing


def changes(rng: random.Random, names: Sequence[str], seconds: float, per_minute: float) -> tuple[Fault, ...]:
    """Draw leadership transfers, and membership changes to three or five voters among `names`."""
    made: list[Fault] = []
    at_s = rng.expovariate(per_minute / 60.0)
    while at_s < seconds:
        if rng.random() < 0.3:
            made.append(HandOver(at_s, rng.choice([None, *names])))
        else:
            voters = rng.sample(names, rng.choice((3, min(5, len(names)))))
            learners = [name for name in names if name not in voters and rng.random() < 0.3]
            made.append(Change(at_s, tuple(sorted(voters)), tuple(learners)))
        at_s += rng.expovariate(per_minute / 60.0)
    return tuple(made)


def _submit_to_all(simulation: Simulation, make: Callable[[int], ChangeMembers | TransferLeadership]) -> None:
    """Submit the request to every running member. All but the leader refuse it."""
    for process in simulation.processes.values():
        if process.up and isinstance(process.program, RaftMember):
            process.call(process.program.ask, make)


def _nothing() -> None:
    pass
