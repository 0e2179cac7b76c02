import functools

from fdn.consensus.claims import ClaimKind
from fdn.consensus.machine import Get
from tools.sim.history import History, Outcome
from tools.sim.line_client import COUNTER, LineClient, LineClientSettings
from tools.sim.machine_store import MachineStore
from tools.sim.raft_member import RaftMember, RaftMemberSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.simulation import Simulation


def test_the_client_records_its_replies():
    simulation = Simulation(1)
    history = History(simulation.world)
    members = RaftMemberSettings(voters=("n",), store=MachineStore)
    member = simulation.add("n", functools.partial(RaftMember, members, RaftWatch()))
    settings = LineClientSettings(servers=["n"], kinds=[ClaimKind.LOCK], ends_at_s=5.0)
    client = simulation.add("c", functools.partial(LineClient, settings, history, 0)).program
    simulation.run(10.0)
    assert isinstance(client, LineClient)
    assert isinstance(member.program, RaftMember)
    store = member.program.store
    assert isinstance(store, MachineStore)
    writes = [it for it in history.operations if it.op == "write"]
    assert all(it.outcome is Outcome.OK and it.output is True for it in writes)
    assert client.counted == len(writes) == int(store.machine.get(Get(COUNTER))[0].value) > 0
    acquired = [it.output for it in history.operations if it.op == "acquire"]
    assert acquired == sorted(set(acquired))
    assert len(store.machine.wait_queues) == 0
