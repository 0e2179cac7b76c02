"""`sim cluster`: a few fixed seeds on real nodes. `tools sim mutants` shows that its oracles can fail."""

import asyncio
import dataclasses
import json
import os
import subprocess
import sys

import pytest

import fdn
from tools.sim.cluster.command import DEFAULT_KINDS
from tools.sim.cluster.run import WORKLOADS, Recipe
from tools.sim.cluster.workloads._drills import Drills
from tools.sim.cluster.world import Process, World
from tools.sim.mutants import ROOT

pytestmark = pytest.mark.slow
SEED = 2941  # draws four workloads, three state nodes and a worker, a reset and a restart
RESTORE_SEED = 33  # the newest copy starts last, after the other nodes have acknowledged writes
DRAWN = [name for name, workload in WORKLOADS.items() if not issubclass(workload, Drills)]
_PLAY = "import sys; from tools.sim.command import play; sys.exit(play(sys.argv[1:]))"


def simulate(*arguments, hash_seed="0"):
    command = [sys.executable, "-c", _PLAY, "cluster", "--json", "--jobs", "1", *arguments]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=420, check=False)
    return json.loads(done.stdout or "null"), done.stderr


@pytest.mark.parametrize("features", [DRAWN[at : at + 4] for at in range(0, len(DRAWN), 4)], ids="+".join)
def test_each_workload_holds_under_faults(features):
    assert Recipe(seed=SEED, features=features, kinds=()).workloads() == sorted(features)
    summary, errors = simulate("--seed", str(SEED), "--features", ",".join(features), "--no-shrink")
    assert summary["failed"] == 0, errors
    assert summary["acknowledged"] > 5 * len(features)
    assert {"reset", "restart"} <= {*summary["faults"]}


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("feature", [name for name in WORKLOADS if name not in DRAWN])
def test_each_drill_holds(feature):
    seeds = str(len(WORKLOADS[feature].DRILLS))
    summary, errors = simulate("--seeds", seeds, "--features", feature, "--nodes=1", "--kinds=reset", "--no-shrink")
    assert (summary["failed"], summary["unreached_states"]) == (0, []), errors


def test_a_restore_keeps_later_writes_and_reports_discarded_ones():
    summary, errors = simulate("--seed", str(RESTORE_SEED), "--kinds", "restore", "--no-shrink")
    assert summary["failed"] == 0, errors
    discards = {f"restore: writes of a {noun} log were discarded" for noun in ("consensus", "stream", "partition")}
    assert {"restore: a node started after new acknowledgements", *discards} <= {*summary["reached"]}


@pytest.mark.parametrize(
    ("options", "restores"),
    [({}, 5), ({"kinds": ["restore"]}, 100), ({"is_plain": True}, 0), ({"features": ["keys"]}, 0)],
)
def test_a_restore_takes_whole_seeds_and_changes_no_other_seed(options, restores):
    options = {"features": [*WORKLOADS], "kinds": ["crash", "cut", "restore"]} | options
    recipes = [Recipe(seed=seed, **options) for seed in range(100)]
    others = [it for it in recipes if not it.is_restore]
    assert len(recipes) - len(others) == restores
    assert all(it.faults() == dataclasses.replace(it, kinds=["crash", "cut"]).faults() for it in others)


@pytest.mark.skipif("stops" not in DEFAULT_KINDS, reason="the kind runs only on request")
@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("seed", [0, 1, 9])
def test_orderly_stops_lose_nothing(seed):
    summary, errors = simulate("--seed", str(seed), "--kinds", "stops", "--no-shrink")
    assert summary["failed"] == 0, errors
    assert summary["faults"]


def test_the_traffic_of_orderly_stops_passes_without_any_stop():
    summary, errors = simulate("--seed", "11", "--kinds", "stops", "--faults", "none")
    assert summary["failed"] == 0, errors
    assert summary["acknowledged"] > 100


@pytest.mark.parametrize(("kinds", "count"), [(["crash", "restore", "stops"], 10), (["stops"], 100)])
def test_orderly_stops_take_whole_seeds_and_change_no_other_seed(kinds, count):
    recipes = [Recipe(seed=seed, features=[*WORKLOADS], kinds=kinds) for seed in range(100)]
    orderly = [it for it in recipes if it.is_orderly]
    assert len(orderly) == count
    assert all(it.faults() and not it.is_faultless and not it.is_restore for it in orderly)
    assert all(it.faults() == dataclasses.replace(it, kinds=kinds[:2]).faults() for it in recipes if not it.is_orderly)


def test_a_quarter_of_the_seeds_have_no_fault_and_send_events_and_casts():
    recipes = [Recipe(seed=seed, features=[*WORKLOADS], kinds=["crash"]) for seed in range(100)]
    faultless = [it for it in recipes if not it.faults()]
    assert len(faultless) == 25
    assert all({"calls", "events"} <= {*it.workloads()} for it in faultless)


def test_every_event_and_cast_is_handled_once_without_faults():
    summary, errors = simulate("--seed", "2", "--features", "calls,events", "--nodes", "2", "--no-shrink")
    assert summary["failed"] == 0, errors
    assert summary["acknowledged"] > 50
    assert not summary["faults"]


@pytest.mark.long
def test_a_seed_replays_in_another_process_with_another_hash_seed():
    first, second = (simulate("--seed", "9", hash_seed=hash_seed)[0] for hash_seed in "12")
    assert first["digests"] == second["digests"]


@pytest.mark.parametrize(("stopping_s", "node", "is_allowed"), [(10, "n1", True), (9, "n1", False), (10, "n2", False)])
def test_a_stop_may_cancel_an_earlier_call_only_after_the_whole_drain(tmp_path, stopping_s, node, is_allowed):
    async def run():
        world = World(0, tmp_path, 1, 0, asyncio.get_running_loop(), lambda loop: 0.0)
        process = Process(name="n1", id="n1/1", kind="state", rng=world.rng, stops_at=world.now - stopping_s)
        world.processes.append(process)

        async def call():
            raise fdn.Cancelled(f"pay was cancelled on {node}")

        await world.ask(process, "call", call())
        return world.violations

    assert bool(asyncio.run(run())) != is_allowed
