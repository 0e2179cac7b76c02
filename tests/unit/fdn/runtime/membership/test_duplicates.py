import asyncio
import json
import shutil

import pytest

from fdn.errors import Conflict
from fdn.testing import Cluster, until, virtual

ORIGINAL, CLONE = "memory://n2.coordination", "memory://clone.coordination"


def clone_of_n2(cluster, tmp_path, join, **changes):
    folder = shutil.copytree(cluster["n2"].settings.data_dir, tmp_path / "clone")
    file = folder / "identity.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    return cluster.make("n2", bind="memory://clone", data_dir=str(folder), join=[f"memory://{it}" for it in join])


def n2_as_seen(cluster):
    member = next(it for it in cluster["n1"].members() if it.name == "n2")
    return member.endpoints["coordination"], member.status, member.incarnation


@pytest.mark.parametrize(
    ("join", "changes"),
    [
        ([], {}),
        (["n1"], {"endpoint": "", "generation": 0}),
        (["n1"], {"endpoint": "", "generation": 7}),
        (["n2"], {"endpoint": ""}),
        (["clone", "n1", "n2"], {"endpoint": ""}),
    ],
)
@virtual
async def test_a_clone_is_refused_with_both_addresses_and_the_original_is_not_disturbed(tmp_path, join, changes):
    async with Cluster(2) as cluster:
        before = n2_as_seen(cluster)
        with pytest.raises(Conflict, match=f"already runs at {ORIGINAL}.* {CLONE} has the same identity"):
            await clone_of_n2(cluster, tmp_path, join, **changes).start()
        await cluster.advance(2.0)
        assert n2_as_seen(cluster) == before


@virtual
async def test_a_clone_that_cannot_reach_the_original_is_refused_too(tmp_path):
    async with Cluster(2, join_timeout_s=3.0) as cluster:
        cluster.network.cut(ORIGINAL, CLONE)
        with pytest.raises(Conflict, match=f"{ORIGINAL}.* {CLONE}"):
            await clone_of_n2(cluster, tmp_path, ["n1", "clone"]).start()


@pytest.mark.parametrize("settings", [{}, {"preset": "wan"}, {"topology": "hyparview"}], ids=str)
@virtual
async def test_a_node_moves_away_from_a_silent_host_and_one_process_stops_when_that_returns(tmp_path, settings):
    async with Cluster(3, **settings) as cluster:
        original = cluster["n2"]
        cluster.partition([original])
        cluster.network.cut(ORIGINAL, CLONE)
        moved = clone_of_n2(cluster, tmp_path, ["n1"])
        await moved.start()
        cluster.heal()
        with pytest.raises(Conflict, match=f"already runs at {CLONE}"):
            await asyncio.wait_for(original.wait_stopped(), 30.0)
        await cluster.advance(2.0)
        await until(lambda: n2_as_seen(cluster)[:2] == (CLONE, "alive") and len(moved.reachable()) == 3)


@virtual
async def test_two_duplicates_that_check_at_once_do_not_both_stop(tmp_path):
    async with Cluster(2) as cluster:
        clone = clone_of_n2(cluster, tmp_path, [], endpoint="")
        await clone.start()
        watches = [node._control.duplicates for node in (cluster["n2"], clone)]
        watches[0].check(CLONE)
        watches[1].check(ORIGINAL)
        await cluster.advance(0.5)
        assert None in [it.conflict for it in watches]
