"""`fdn restart` with real processes."""

import asyncio
import json

import pytest

import fdn
from fdn.services.healing.part import HealingPart
from fdn.testing import Cluster, ProcessCluster, eventually, virtual


@pytest.mark.long
def test_a_node_restarts_in_its_own_process_or_through_its_supervisor(tmp_path):
    with ProcessCluster(tmp_path, name="fdn") as cluster:
        first, second = cluster(2)  # the first node has no seed, and returns at another port
        cluster.environment["FDN_SUPERVISED"] = "1"
        (third,) = cluster(1)
        pid, before = first.pid, second.members()["n1"]["incarnation"][0]
        done = cluster.command("restart", "n1", "--json", "--join", second.endpoint)
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["way"] == "exec"
        after = second.members()["n1"]
        assert (after["status"], after["incarnation"][0], first.runs, first.pid) == ("alive", before + 1, True, pid)

        with third.client() as client:
            assert client.call("fdn.restart.begin", {}, channel="coordination")["way"] == "supervisor"
        assert third.wait() == 75


@virtual
async def test_an_embedded_node_refuses():
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.Conflict, match="nothing would start it again"):
            await cluster[0].ask("n1", "fdn.restart.begin", {"force": True})


@virtual
async def test_healing_that_is_enabled_before_its_part_is_ready_gets_a_healer(monkeypatch):
    on_ready = HealingPart.on_ready
    monkeypatch.setattr(HealingPart, "on_ready", lambda part: asyncio.get_running_loop().call_later(5, on_ready, part))
    async with Cluster(1) as cluster:
        await cluster[0].healing.enable("restart")
        await cluster.advance(10)
        assert (await cluster[0].healing.plan()).healer == "n1"


_POISON = """
import time, fdn
app = fdn.App("shop")
@app.task(name="report")
async def month_end() -> None:
    time.sleep(600)
"""


@pytest.mark.long
def test_a_hang_that_follows_a_task_stops_the_remedy_and_names_the_task(tmp_path):
    settings = "[data]\nstall_max_s = 2\n[healing]\nlong_work_s = 0\ninterval_s = 0.5\n"
    with ProcessCluster(tmp_path) as cluster:
        (tmp_path / "shop.py").write_text(_POISON)
        (tmp_path / "fdn.toml").write_text(settings)
        (store,) = cluster(1)
        workers = cluster.start(2, "--stateless", app="shop:app", names=["w1", "w2"])
        with store.client() as client:
            client.healing.enable("restart")
            client.submit("report")
            eventually("the stop", lambda: any(it.kind == "healing_stopped" for it in client.problems.ls()), 90)
            (step,) = client.healing.plan()
            assert "task report in month_end (shop.py) has blocked w" in step.obstacle
            eventually("the verdict", lambda: [it.outcome for it in client.healing.history()] == ["failed"])
        for worker in workers:
            worker.kill()
