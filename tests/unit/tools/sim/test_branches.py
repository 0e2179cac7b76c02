import functools
import os

import pytest

from fdn.topologies.identity import NodeId
from tools.sim.branches import play_branches
from tools.sim.graphs import components
from tools.sim.overlay_network import OverlayNetwork


def test_each_branch_has_a_future_of_its_own_and_here_nothing_changes():
    network = OverlayNetwork(3)
    network.start("n0")
    for index in range(1, 30):
        network.start(f"n{index}", ["n0"])
        network.settle()
    before, now = network.graph(), network.world.now

    def after_deaths(count):
        network.kill([NodeId(f"n{number}") for number in range(count)], notice=True)
        network.run(30.0)
        return components(network.graph()), network.graph()

    one, same, other = play_branches(functools.partial(after_deaths, count) for count in (1, 1, 12))
    assert one == same
    assert (one[0], other[0]) == ([29], [18])
    assert (network.graph(), network.world.now) == (before, now)


def test_results_come_in_the_order_of_the_plays_however_many_there_are():
    assert play_branches(functools.partial(pow, number, 2) for number in range(9)) == [it**2 for it in range(9)]


@pytest.mark.long
def test_a_branch_that_fails_is_reported_and_ends_the_others(capfd):
    def fail():
        raise ArithmeticError("no such future")

    with pytest.raises(RuntimeError, match="exit code 1"):
        play_branches([fail, lambda: os.read(os.pipe()[0], 1)])  # the second would never end
    assert "no such future" in capfd.readouterr().err
