"""`sim cluster`: a few fixed seeds on real nodes. `tools sim mutants` shows that its oracles can fail."""

import asyncio
import json
import logging
import os
import subprocess
import sys

import pytest

import fdn
from tools.sim.cluster.run import WORKLOADS, _is_harmless
from tools.sim.cluster.world import Process, World
from tools.sim.mutants import ROOT

pytestmark = pytest.mark.slow
_PLAY = "import sys; from tools.sim.command import play; sys.exit(play(sys.argv[1:]))"


def simulate(*arguments, hash_seed="0"):
    command = [sys.executable, "-c", _PLAY, "cluster", "--json", "--jobs", "1", *arguments]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=220, check=False)
    return json.loads(done.stdout or "null"), done.stderr


@pytest.mark.parametrize("features", [[*WORKLOADS][at : at + 2] for at in range(0, len(WORKLOADS), 2)], ids="+".join)
def test_each_workload_holds_under_faults(features):
    summary, errors = simulate("--seed", "9", "--features", ",".join(features), "--no-shrink")
    assert summary["failed"] == 0, errors
    assert summary["acknowledged"] > 10
    assert summary["faults"]


@pytest.mark.long
def test_a_seed_replays_in_another_process_with_another_hash_seed():
    first, second = (simulate("--seed", "9", hash_seed=hash_seed)[0] for hash_seed in "12")
    assert first["digests"] == second["digests"]


def test_only_a_refused_event_without_frames_is_no_traceback():
    lost, other = (logging.makeLogRecord({"msg": it}) for it in ("1 event(s) of clients are lost", "1 cast(s) failed"))
    with pytest.raises(fdn.DeadlineExceeded) as raised:
        raise fdn.DeadlineExceeded("late")
    assert _is_harmless(lost, fdn.DeadlineExceeded("late"))
    assert not _is_harmless(lost, raised.value)
    assert not _is_harmless(lost, KeyError("late"))
    assert not _is_harmless(other, fdn.DeadlineExceeded("late"))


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
