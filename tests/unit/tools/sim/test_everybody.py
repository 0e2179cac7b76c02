import functools

import pytest

from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberClaim, Status
from tools.sim.everybody import Everybody
from tools.sim.membership import Member, MemberSettings
from tools.sim.simulation import Simulation

NAMES = [NodeId(f"n{number}") for number in range(5)]


def everybody() -> Everybody:
    return Everybody({node: MemberClaim(node, (1, 0), Status.ALIVE) for node in NAMES})


def test_each_has_a_table_of_the_others_and_writes_into_its_own() -> None:
    known = everybody()
    one, other = known.watched_by(NAMES[0]), known.watched_by(NAMES[1])
    one[NAMES[2]] = 0.5
    assert (one.get(NAMES[2]), one[NAMES[2]], other.get(NAMES[2], 1.0)) == (0.5, 0.5, None)
    assert (list(one), len(one)) == (NAMES[1:], 4)
    assert NAMES[0] not in one
    assert one.get(NAMES[0], 7.0) == 7.0
    with pytest.raises(KeyError):
        one[NAMES[0]]
    assert [claim.subject for claim in known.known_to(NAMES[3]).values()] == [*NAMES[:3], NAMES[4]]


def test_in_each_interval_all_are_probed_once() -> None:
    known = everybody()
    orders = {node: known.order_for(node) for node in NAMES}
    for interval in range(len(NAMES) - 1):
        probed = {node: order[place + interval] for node, (order, place) in orders.items()}
        assert set(probed.values()) == set(NAMES)
        assert all(node != target for node, target in probed.items())


def test_members_that_share_all_live_together() -> None:
    simulation = Simulation(1)
    for name in NAMES:
        simulation.add(name, functools.partial(Member, MemberSettings(overlay=None)))
    members = {NodeId(name): process.program for name, process in simulation.processes.items()}
    shared = Everybody({name: member.swim.me for name, member in members.items() if isinstance(member, Member)})
    for process in simulation.processes.values():
        assert isinstance(process.program, Member)
        process.call(process.program.learn_with_all, shared)
    simulation.run(4.0)
    for member in members.values():
        assert isinstance(member, Member)
        assert member.swim.stats().members == 4
        assert member.swim.stats().probes_failed == member.swim.stats().suspicions == 0
        assert set(member.view().values()) == {Status.ALIVE}
