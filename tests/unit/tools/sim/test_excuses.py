"""Which faults let the oracles of `sim cluster` excuse two runs at once, or a lost message."""

import asyncio
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

import fdn
from fdn.testing import virtual
from fdn.testing.nemesis import InjectedFault
from tools.sim.cluster.workloads._excuses import doubts_a_copied_directory, may_be_cut_off, may_be_in_minority
from tools.sim.cluster.workloads._messages import Message, Messages
from tools.sim.cluster.workloads.retries import Retries
from tools.sim.cluster.world import Process, World

KINDS = {"n1": "state", "n2": "state", "n3": "state", "w1": "worker", "c1": "client"}


def world_with(faults, loop=None):
    """Return a world and its processes by name. The client uses n1."""
    world = World(0, Path(), 3, 1, loop, time.time)
    world.faults = faults
    for name, kind in KINDS.items():
        process = Process(name=name, id=f"{name}/1", kind=kind, rng=world.rng, started_at=0.0)
        process.api = Mock(fdn.Client if kind == "client" else fdn.Node, node_name="n1", reachable=world.processes.copy)
        world.processes.append(process)
    return world, {it.name: it for it in world.processes}


@pytest.mark.parametrize(
    ("kind", "started_at", "is_doubted"),
    [("older_copy", 30.0, True), ("older_copy", 20.0, False), ("older_copy", 0.0, False), ("crash", 30.0, False)],
)
def test_only_a_recent_start_on_a_copied_directory_excuses_a_wait(kind, started_at, is_doubted):
    world, processes = world_with([InjectedFault(number=0, kind=kind, names=("n1",), began_at=1.0, ended_at=2.0)])
    processes["n1"].started_at = started_at
    assert doubts_a_copied_directory(world, 40.0, 44.0) == is_doubted


@pytest.mark.parametrize(
    ("stops_at", "ended_at", "excused"), [(None, 2.0, ["lock_held:retries-c1/1"]), (1.0, 2.0, []), (None, None, [])]
)
@virtual
async def test_only_a_crash_excuses_a_lock_that_stays_held(stops_at, ended_at, excused):
    world, processes = world_with([])
    world.is_busy = False
    workload, process = Retries(world), processes["c1"]
    process.api = Mock()
    await workload.drive(process)
    process.stops_at, process.ended_at = stops_at, ended_at
    assert workload.lasting_problems() == excused


def lasting(faults):
    return [
        InjectedFault(number=0, kind=kind, names=names, began_at=0.0, peers=("n3",)) for kind, names in faults.items()
    ]


@pytest.mark.parametrize(
    ("resets", "is_cut"),
    [
        ([("n1", 0.0)], False),
        ([("n1", 0.0), ("n1", 0.51)], True),
        ([("n1", 0.0), ("n1", 0.1)], False),
        ([("n1", 0.0), ("n1", 0.7)], False),
        ([("n1", 0.0), ("n2", 0.51)], False),
        ([("n2", 0.0), ("n2", 0.51)], False),
        ([("c1/1", 0.0), ("c1/1", 0.51)], False),
    ],
)
def test_only_resets_of_one_node_in_a_row_are_a_cut(resets, is_cut):
    faults = [
        InjectedFault(number=0, kind="reset", names=(name,), began_at=at, ended_at=at + 0.5) for name, at in resets
    ]
    world, processes = world_with(faults)
    assert may_be_cut_off(world, 2.0, 2.0, among=[processes["n1"]]) == is_cut


@pytest.mark.parametrize(
    ("faults", "name", "is_excused"),
    [
        ({"partition": ("n1",)}, "n1", True),
        ({"partition": ("n1",)}, "n2", False),
        ({"partition": ("w1",)}, "n1", False),
        ({"partition": ("n1", "n2")}, "w1", True),
        ({"partition": ("n1",), "crash": ("n2",)}, "n3", True),
        ({"crash": ("n1", "n2")}, "n3", False),
        ({"partition": ("n1",)}, "c1", True),
        ({"slow_link": ("n1",)}, "n3", True),
        ({"slow_link": ("n1",)}, "n2", False),
        ({"slow_link": ("w1",)}, "n3", False),
    ],
)
def test_a_minority_needs_a_cut_of_the_node_or_faults_of_most_state_nodes(faults, name, is_excused):
    world, processes = world_with(lasting(faults))
    assert may_be_in_minority(world, processes[name], 2.0, 2.0) == is_excused


@pytest.mark.parametrize(
    ("faults", "delivery", "is_owed"),
    [
        ({}, "at_most_once", True),
        ({"partition": ("n3",), "crash": ("w1",)}, "at_most_once", True),
        ({"slow_disk": ("n1",), "wrong_clock": ("n2",)}, "at_most_once", True),
        ({"partition": ("n1",)}, "at_most_once", False),
        ({"partition": ("n2",)}, "at_most_once", False),
        ({"client_cut": ("c1/1",)}, "at_most_once", False),
        ({"client_cut": ("c1/1",)}, "at_least_once", True),
    ],
)
@pytest.mark.parametrize("is_shared", [False, True], ids=["event", "cast"])
@virtual
async def test_only_a_fault_on_its_route_excuses_a_lost_message(faults, delivery, is_owed, is_shared):
    world, processes = world_with(lasting(faults), asyncio.get_running_loop())
    ledger = Messages(world, "events")
    ledger.add_receiver(processes["n2"])
    await asyncio.sleep(2)
    message = Message(what="send", sender=processes["c1"], delivery=delivery, is_shared=is_shared, target="n2")
    await ledger.send(message, asyncio.sleep(0))
    assert bool(ledger.unfinished()) == is_owed
    await ledger.handle(processes["n2"], message)
    assert not ledger.unfinished()


@pytest.mark.parametrize(
    ("kind", "began_at", "ended", "is_owed"),
    [("partition", 2, "", True), ("pause", 2, "", True), ("partition", 0, "", False), ("partition", 2, "n1", False)],
)
@virtual
async def test_only_an_end_or_an_unknown_subscription_excuses_an_at_least_once_event(kind, began_at, ended, is_owed):
    world, processes = world_with([], asyncio.get_running_loop())
    world.faults.append(InjectedFault(number=0, kind=kind, names=("n2",), began_at=world.now + began_at))
    ledger = Messages(world, "events")
    ledger.add_receiver(processes["n2"])
    await asyncio.sleep(20)
    message = Message(what="send", sender=processes["n1"], delivery="at_least_once", is_shared=False)
    await ledger.send(message, asyncio.sleep(0))
    if ended:
        processes[ended].ended_at = world.now
    assert bool(ledger.unfinished()) == is_owed


@pytest.mark.parametrize(
    ("kind", "delivery", "is_owed"),
    [
        ("pause", "at_least_once", True),
        ("crash", "at_least_once", True),
        ("crash", "at_most_once", False),
        ("client_cut", "at_least_once", False),
    ],
)
@pytest.mark.parametrize("is_shared", [False, True])
@virtual
async def test_the_fault_of_a_clients_node_excuses_no_at_least_once_message(kind, delivery, is_owed, is_shared):
    world, processes = world_with([], asyncio.get_running_loop())
    ledger = Messages(world, "events")
    ledger.add_receiver(processes["c1"])
    await asyncio.sleep(20)
    names = ("c1/1",) if kind == "client_cut" else ("n1",)
    world.faults.append(InjectedFault(number=0, kind=kind, names=names, began_at=world.now))
    if kind == "crash":
        processes["n1"].ended_at = world.now
    message = Message(what="send", sender=processes["n2"], delivery=delivery, is_shared=is_shared, target="c1")
    await ledger.send(message, asyncio.sleep(0))
    assert bool(ledger.unfinished()) == is_owed
