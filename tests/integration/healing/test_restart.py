"""`fdn restart` with real processes."""

import json

import pytest

import fdn
from fdn.testing import Cluster, ProcessCluster, virtual


def test_a_node_restarts_in_its_own_process_or_through_its_supervisor(tmp_path):
    with ProcessCluster(tmp_path, name="fdn") as cluster:
        one, two = cluster(2)
        cluster.environment["FDN_SUPERVISED"] = "1"
        (three,) = cluster(1)
        pid, before = two.pid, one.members()["n2"]["incarnation"][0]
        done = cluster.command("restart", "n2", "--json", "--join", one.endpoint)
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["way"] == "exec"
        after = one.members()["n2"]
        assert (after["status"], after["incarnation"][0], two.runs, two.pid) == ("alive", before + 1, True, pid)

        with three.client() as client:
            assert client.call("fdn.restart.begin", {}, channel="coordination")["way"] == "supervisor"
        assert three.wait() == 75


@virtual
async def test_an_embedded_node_refuses():
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.Conflict, match="nothing would start it again"):
            await cluster[0].ask("n1", "fdn.restart.begin", {"force": True})
