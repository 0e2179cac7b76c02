import functools
import random

from fdn.consensus.raft.settings import RaftSettings
from tools.sim import faults
from tools.sim.raft_changes import Change, HandOver, changes
from tools.sim.raft_member import RaftMember, RaftMemberSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.simulation import Simulation

NAMES = ("n0", "n1", "n2", "s0")


def test_members_come_and_go_and_leadership_is_handed_over():
    simulation, watch = Simulation(1), RaftWatch()
    settings = RaftMemberSettings(raft=RaftSettings(), voters=NAMES[:3], spares=NAMES[3:])
    for name in NAMES:
        simulation.add(name, functools.partial(RaftMember, settings, watch))
    faults.unleash(simulation, [Change(2.0, ("n0", "n1", "s0"), ("n2",)), HandOver(4.0, "s0")])
    simulation.run(6.0)
    assert watch.leaders[max(watch.leaders)] == "s0"
    configuration = watch.cores["s0"].status().configuration
    assert (configuration.voters, configuration.learners) == (("n0", "n1", "s0"), ("n2",))


def test_a_seed_draws_the_same_changes():
    drawn = changes(random.Random(3), NAMES, 60.0, 30.0)
    assert drawn == changes(random.Random(3), NAMES, 60.0, 30.0)
    assert {type(it) for it in drawn} == {Change, HandOver}
    assert all(it.at_s < 60.0 for it in drawn)
