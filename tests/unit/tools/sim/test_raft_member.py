import functools

import pytest

from fdn.consensus.raft.interface import RaftRole
from fdn.consensus.raft.settings import RaftSettings
from tools.sim.disk import DiskConditions, Journal
from tools.sim.history import History
from tools.sim.kv import KvClient, KvClientSettings
from tools.sim.raft_member import RaftMember, RaftMemberSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.simulation import Simulation

NAMES = ("n0", "n1", "n2")
SETTINGS = RaftMemberSettings(raft=RaftSettings(snapshot_after_entries=30, trailing_entries=5), voters=NAMES)


@pytest.fixture
def group():
    simulation = Simulation(1)
    watch = RaftWatch()
    for name in NAMES:
        simulation.add(name, functools.partial(RaftMember, SETTINGS, watch))
    return simulation


def status(simulation, name):
    return simulation.processes[name].program.raft.status()


def leader(simulation):
    return next((it.name for it in simulation.running() if is_leader(it)), None)


def is_leader(process):
    return process.program.raft is not None and process.program.raft.status().role is RaftRole.LEADER


def load(simulation, seconds, client="c"):
    history = History(simulation.world)
    ends = simulation.world.elapsed_s + seconds
    settings = KvClientSettings(servers=NAMES, ends_at_s=ends, pause_s=0.01)
    process = simulation.add(client, functools.partial(KvClient, settings, history, 0))
    simulation.run(seconds + 2.0)
    return process.program.answered_count


def test_a_group_elects_serves_and_compacts(group):
    assert group.run(5.0, lambda: leader(group)) is not None
    assert load(group, 3.0) > 200
    stores = {group.processes[name].program.store.dump() for name in NAMES}
    assert len(stores) == 1
    assert all(status(group, name).snapshot_index > 0 for name in NAMES)
    assert all(len(group.processes[name].disk.records()) < 60 for name in NAMES)


def test_acknowledged_writes_survive_a_power_loss_on_all_members(group):
    group.run(5.0, lambda: leader(group))
    load(group, 2.0)
    before = group.processes["n0"].program.store.dump()
    applied = status(group, "n0").applied_index
    for name in NAMES:
        group.processes[name].crash()
    for name in NAMES:
        group.processes[name].start()
    members = [group.processes[name] for name in NAMES]
    group.run(5.0, lambda: all(it.program.raft and status(group, it.name).applied_index > applied for it in members))
    assert group.processes["n0"].program.store.dump() == before


def test_a_member_that_was_away_for_long_gets_a_snapshot(group):
    group.run(5.0, lambda: leader(group))
    group.processes["n2"].crash()
    group.processes["n2"].disk.wipe()
    load(group, 3.0)
    first = min(status(group, name).first_index for name in ("n0", "n1"))
    assert first > 1
    group.processes["n2"].start()  # it held nothing yet, so it may come back as it is
    group.run(5.0)
    assert group.processes["n2"].program.store.dump() == group.processes["n0"].program.store.dump()
    assert status(group, "n2").first_index > 1


@pytest.mark.parametrize("conditions", [DiskConditions(sync_failure=1.0), DiskConditions(bytes_max=0)])
def test_one_whose_disk_fails_gives_up_and_comes_back(group, conditions):
    group.run(5.0, lambda: leader(group))
    name = leader(group)
    disk = group.processes[name].disk
    disk.conditions = conditions
    load(group, 2.0)
    assert leader(group) not in (None, name)
    assert not is_leader(group.processes[name])
    disk.conditions = disk.usual
    group.run(5.0)
    assert group.processes[name].program.store.dump() == group.processes[leader(group)].program.store.dump()


def test_a_torn_tail_is_dropped_and_gone_before_anything_is_written(group):
    group.run(5.0, lambda: leader(group))
    load(group, 1.0)
    process = group.processes["n2"]
    process.crash()
    records = process.disk.records()
    process.disk.wipe()
    process.disk.persist([*records[:-1], records[-1][:-3], b"rubbish"], print)
    group.run(1.0)
    process.start()
    group.run(5.0)
    assert Journal(process.disk.records()).broken_count == 0
    assert process.program.store.dump() == group.processes["n0"].program.store.dump()
    assert any(what == "finds a torn log" for _, what, _ in group.world.notes())
