"""`fdn restart` with real processes."""

import json

import pytest

import fdn
from fdn.testing import Cluster, ProcessCluster, virtual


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
