"""What a node does for consensus before it has any part in it."""

import asyncio
import importlib
import subprocess
import sys
import time
import types

import pytest

from fdn.errors import ConfigError
from fdn.testing import Cluster, virtual


@virtual
async def test_nothing_begins_before_somebody_wants_it() -> None:
    async with Cluster(2) as cluster:
        await cluster.advance(5)
        assert all(node._consensus.started_member is None for node in cluster.nodes)
        standings = {member.name: member.raft_status for member in cluster[0].members()}
        assert standings["n1"] is not None
        assert standings["n2"] is not None
        assert (standings["n1"].founds, standings["n2"].founds) == (True, False)


@pytest.mark.long
def test_a_node_that_does_not_use_it_does_not_import_it() -> None:
    program = (
        "import asyncio, sys, fdn\n"
        "async def main():\n"
        "    async with fdn.Node(): pass\n"
        "asyncio.run(main())\n"
        "print([name for name in sys.modules if name.partition('.')[0] in ('consensus', 'sqlite3')])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "[]"


@virtual
async def test_imports_one_thing_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    importing: list[str] = []
    most = 0

    def import_slowly(name: str) -> object:
        nonlocal most
        importing.append(name)
        most = max(most, len(importing))
        time.sleep(0.02)  # long enough for the other one to begin, if it could
        importing.remove(name)
        return sys.modules.get(name) or importlib.import_module(name)

    async with Cluster(1) as cluster:
        place = cluster[0]._consensus
        monkeypatch.setattr("fdn.parts.importlib", types.SimpleNamespace(import_module=import_slowly))
        await asyncio.gather(place.member(), cluster[0]._parts.load("leaderless"))
    assert most == 1


@virtual
async def test_two_that_have_begun_refuse_each_other_with_both_ids() -> None:
    async with Cluster() as cluster:
        one, two = await cluster.start("n1", join=()), await cluster.start("n2", join=())
        for node in (one, two):
            await node.kv.put("here", node.name)
        ids = [node.members()[0].raft_status.cluster_id for node in (one, two)]  # type: ignore[union-attr]
        assert ids[0] != ids[1]
        with pytest.raises(ConfigError) as refused:
            await two.join(one.endpoint)
        assert all(each in str(refused.value) for each in ids)
        fresh = await cluster.start("n3", join=(one.endpoint,))
        row = await fresh.kv.get("here")
        assert row is not None
        assert row.value == b"n1"
