"""Sweeps among simulated members, and among nodes. All times are virtual, with the preset `lan`."""

import asyncio
import math

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.topologies.swim import Status, SwimSettings
from fdn.topologies.swim.cut_detector import CUT_OFF, CutDetector, CutFound
from tools.sim.cut_cluster import DELAYS, LOOK_ALIKES, CutCluster
from tools.sim.swim_scenarios import member


def swept(cluster: CutCluster, status: Status) -> set[str]:
    """Return the members to which a sweep has given this status."""
    changes = (it for process in cluster.simulation.processes.values() for it in member(process).changes)
    claims = (it.after for it in changes if it.after is not None and it.after.status is status)
    return {claim.subject for claim in claims if claim.reason.startswith(CUT_OFF)}


@pytest.mark.parametrize(("count", "side"), [(4, 2), (6, 3), (6, 2), (36, 18)])
def test_each_side_of_a_cut_suspects_the_other_and_then_declares_it_dead(count, side):
    took = CutCluster(1, count, side).time_cut()
    assert max(took["suspect_s"], took["minority_suspect_s"]) <= 5
    assert 5 <= took["dead_s"] <= 8
    assert 5 <= took["minority_dead_s"] <= 8
    # the refutations in advance leave one change for each pair of members that the cut has separated
    assert (took["rejoin_changes"], took["rejoin_suspicions"]) == (2 * side * (count - side), 0)


@pytest.mark.parametrize(("side", "refutations"), [(3, 0), (8, 1)])
def test_members_refute_in_advance_once_and_only_if_they_have_lost_a_quarter_of_the_cluster(side, refutations):
    cluster = CutCluster(1, 26, side)
    cluster.impose(cluster.one, cluster.other, None)
    processes = [cluster.simulation.processes[name] for name in cluster.other]
    assert not cluster.simulation.run(40, until=lambda: member(processes[0]).swim.is_join_storm(processes[0].now))
    assert swept(cluster, Status.DEAD)
    assert {member(process).swim.me.incarnation[1] for process in processes} == {refutations}


def test_a_second_cut_is_detected_as_fast_as_the_first():
    cluster = CutCluster(1, 10, 5)
    for _ in range(2):
        assert cluster.time_cut()["dead_s"] <= 7
        cluster.simulation.run(15)


@pytest.mark.parametrize("after_s", [0, 1.5, 3, 4.5])
@pytest.mark.parametrize("delay", DELAYS)
def test_a_brief_delay_postpones_the_verdicts_only_briefly(delay, after_s):
    (cluster := CutCluster(1, 6, 3)).delay(DELAYS[delay], after_s)
    assert 6 <= cluster.time_cut()["dead_s_max"] <= 10


def starve(cluster: CutCluster, seconds: range) -> None:
    for after_s in seconds:
        cluster.delay(DELAYS["starved"], after_s)


def test_a_sweep_starts_even_if_the_overlay_has_replaced_the_lost_neighbours():
    starve(cluster := CutCluster(1, 36, 18), range(10))
    assert 14 <= cluster.time_cut()["dead_s_max"] <= 19


@pytest.mark.parametrize("from_s", [0, 3])
def test_a_sweep_declares_nobody_dead_while_the_machine_is_starved(from_s):
    starve(cluster := CutCluster(1, 6, 3), range(from_s, 25))
    cluster.impose(cluster.one, cluster.other, None)
    cluster.simulation.run(25)
    assert not cluster.accused(Status.DEAD)


def test_a_sweep_waits_for_the_slow_members_of_its_own_side():
    cluster = CutCluster(1, 6, 3)
    for name in cluster.one[1:]:
        process = cluster.simulation.processes[name]
        process.stop()
        process.world.after(4, process.resume)
    assert cluster.time_cut()["dead_s_max"] <= 10


@pytest.mark.parametrize("fault", ["stall", "slow"])
def test_members_whose_hosts_respond_fare_exactly_as_without_sweeps(fault):
    histories = []
    for is_swept in (False, True):
        LOOK_ALIKES[fault](cluster := CutCluster(1, 8, 4, is_swept=is_swept))
        histories.append([member(process).changes for process in cluster.simulation.processes.values()])
    assert cluster.accused(Status.SUSPECT)
    assert histories[0] == histories[1]


def test_a_sweep_spares_a_stopped_member_on_its_own_side():
    cluster = CutCluster(1, 10, 4)
    cluster.impose(cluster.one, cluster.other, None)
    cluster.simulation.processes[cluster.other[0]].stop()
    cluster.simulation.run(7)
    changes = member(cluster.simulation.processes[cluster.other[1]]).changes
    assert {it.subject for it in changes if it.after.reason.startswith(CUT_OFF)} == set(cluster.one)


def test_a_short_cut_leaves_only_refuted_suspicions():
    LOOK_ALIKES["cut of 3 s"](cluster := CutCluster(1, 10, 5))
    cluster.simulation.run(10)
    assert swept(cluster, Status.SUSPECT)
    assert not cluster.accused(Status.DEAD)


@pytest.mark.parametrize("seed", range(3))
def test_a_sweep_accuses_nobody_while_a_bridge_joins_the_sides(seed):
    LOOK_ALIKES["bridge"](cluster := CutCluster(seed, 8, 4))
    assert not swept(cluster, Status.SUSPECT)


def sweep(replying: int, silent: int, at_two_s=lambda detector, silent_hosts: None) -> dict[Status, int]:
    """Run one sweep, and return the number of members to which it gives each status."""
    seqs = {f"n{number}": number for number in range(replying + silent)}
    silent_hosts = set(list(seqs)[replying:])
    detector = CutDetector(SwimSettings(), silent_hosts.__contains__)
    detector.start(seqs, 0.0)
    for peer in list(seqs)[:replying]:
        detector.on_ack(peer, seqs[peer])
    events = []
    while (now := detector.next_deadline()) < math.inf:
        if now == 2:
            at_two_s(detector, silent_hosts)
        events += detector.tick(now)
    return {it.status: len(it.silent) for it in events if isinstance(it, CutFound)}


@pytest.mark.parametrize(
    ("replying", "silent", "accused"),
    [
        (2, 9, {Status.SUSPECT: 9, Status.DEAD: 9}),
        (8, 3, {Status.SUSPECT: 3, Status.DEAD: 3}),
        (9, 2, {Status.SUSPECT: 2}),
        (10, 1, {}),
        (1, 10, {}),
        (0, 3, {}),
    ],
)
def test_a_sweep_declares_nobody_dead_unless_each_side_has_a_quarter_of_the_members(replying, silent, accused):
    assert sweep(replying, silent) == accused


def test_a_sweep_that_never_gets_enough_replies_ends():
    detector = CutDetector(SwimSettings(), {"n2", "n3"}.__contains__)
    detector.start({f"n{number}": number for number in range(4)}, 0.0)
    while (now := detector.next_deadline()) < 40:
        assert not [it for it in detector.tick(now) if isinstance(it, CutFound)]
    assert now == math.inf


def test_a_suspect_whose_host_responds_again_is_spared():
    assert sweep(3, 4, lambda detector, silent_hosts: silent_hosts.remove("n3"))[Status.DEAD] == 3


def test_a_refutation_from_behind_a_silent_host_spares_all_suspects():
    assert sweep(3, 4, lambda detector, silent_hosts: detector.on_alive("n3")) == {Status.SUSPECT: 4}


@virtual
async def test_calls_avoid_the_other_side_of_a_cut_and_paused_nodes_are_not_swept():
    app = fdn.App()

    @app.service("where")
    async def where(context: fdn.Context) -> str:
        return context.node

    async with Cluster(4, app=app, preset="lan") as cluster:
        await asyncio.sleep(5)
        for name in ("n3", "n4"):
            cluster.pause(name)
        await asyncio.sleep(4)
        assert not [it for it in cluster[0].members() if it.reason.startswith(CUT_OFF)]
        for name in ("n3", "n4"):
            cluster.resume(name)
        await asyncio.sleep(40)
        cluster.partition(["n1", "n2"], ["n3", "n4"])
        await asyncio.sleep(5)
        for node in cluster.nodes:
            assert len({await node.call("where", timeout=0.1) for _ in range(8)}) == 2
        await asyncio.sleep(3)
        lost = [it for it in cluster[0].members() if it.status == "dead"]
        assert [it.name for it in lost] == ["n3", "n4"]
        assert any(it.reason.startswith(CUT_OFF) for it in lost)
        cluster.heal()
