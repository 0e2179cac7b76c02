import functools

from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import Register, RegisterStore
from tools.sim.history import History, Outcome
from tools.sim.process import Process
from tools.sim.register_processes import RegisterClient, RegisterClientSettings, RegisterReplica
from tools.sim.simulation import Simulation


def copies_of(process: Process) -> RegisterStore:
    assert isinstance(process.program, RegisterReplica)
    return process.program.copies


def test_clients_record_the_replies_of_replicas():
    simulation = Simulation(1)
    history = History(simulation.world)
    replicas = [simulation.add(name, RegisterReplica) for name in "ab"]
    settings = RegisterClientSettings(quorum=Quorum(("a", "b"), 1, 2), keys=("k",), ends_at_s=5.0)
    simulation.add("c", functools.partial(RegisterClient, settings, history, 0))
    simulation.run(10.0)
    assert len(history.operations) > 10
    assert all(it.outcome is Outcome.OK for it in history.operations)
    last = [it.input for it in history.operations if it.op == "put"][-1]
    assert [copies_of(it).load("k").value for it in replicas] == [last.encode()] * 2


def test_a_replica_reads_its_disk_and_leaves_out_what_was_torn():
    simulation = Simulation(1)
    replica = simulation.add("a", RegisterReplica)
    replica.program.on_message("nobody", (1, "k", Register((1, 1), b"v"), ""))
    simulation.run(1.0)
    replica.persist([b"torn"], lambda outcome: None)
    simulation.run(1.0)
    replica.crash()
    replica.start()
    assert copies_of(replica).load("k").value == b"v"
