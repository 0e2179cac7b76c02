import pytest

from tools.sim.busy_loop import BusyLoop
from tools.sim.latency import Fixed
from tools.sim.network import Path
from tools.sim.process import Program
from tools.sim.simulation import Simulation


class Noting(Program):
    """A program that writes down when it got what."""

    def __init__(self, process):
        self.process = process
        self.seen = []
        self.due: float | None = None

    def on_message(self, sender, message):
        self.seen.append((message, round(self.process.world.elapsed_s, 3)))

    def on_tick(self):
        self.seen.append(("tick", round(self.process.world.elapsed_s, 3)))
        self.due = None

    def next_deadline(self):
        return self.due


@pytest.fixture
def simulation():
    simulation = Simulation(1, Path(latency=Fixed(0.01)))
    loop = BusyLoop(simulation.world, 0.1)
    for name in ("a", "b"):
        simulation.add(name, Noting).loop = loop
    simulation.add("far", Noting)
    return simulation


def seen(simulation, name):
    return simulation.processes[name].program.seen


def test_processes_on_one_loop_wait_for_each_other(simulation):
    for message, name in enumerate("abab"):
        simulation.network.send("far", name, message)
    simulation.run(1.0)
    assert seen(simulation, "a") == [(0, 0.01), (2, 0.21)]
    assert seen(simulation, "b") == [(1, 0.11), (3, 0.31)]


def test_a_timer_waits_behind_what_has_come_and_runs_once(simulation):
    process = simulation.processes["a"]
    for message in range(3):
        simulation.network.send("far", "a", message)
    process.program.due = process.now + 0.05
    simulation.run(1.0)
    assert seen(simulation, "a") == [(0, 0.01), (1, 0.11), (2, 0.21), ("tick", 0.31)]


def test_a_stopped_process_costs_the_loop_nothing_and_then_works_off_its_backlog(simulation):
    simulation.processes["a"].stop()
    for message, name in enumerate("aaab"):
        simulation.network.send("far", name, message)
    simulation.run(1.0)
    assert seen(simulation, "b") == [(3, 0.01)]
    simulation.processes["a"].resume()
    simulation.run(1.0)
    assert seen(simulation, "a") == [(0, 1.0), (1, 1.1), (2, 1.2)]


def test_input_waiting_for_an_ended_process_is_lost(simulation):
    for message in range(3):
        simulation.network.send("far", "a", message)
    simulation.run(0.05)
    simulation.processes["a"].crash()
    simulation.network.send("far", "b", "x")
    simulation.run(1.0)
    assert seen(simulation, "a") == [(0, 0.01)]
    assert seen(simulation, "b") == [("x", 0.11)]
