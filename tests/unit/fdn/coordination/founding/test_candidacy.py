"""One `expect` on any number of nodes gives one group, on in-process clusters in virtual time."""

import asyncio

import pytest

import fdn
from fdn.consensus.identity import NodeId
from fdn.consensus.raft import Configuration
from fdn.coordination.log_opening import open_log
from fdn.runtime.identity import establish
from fdn.testing import Cluster, virtual


async def groups_of(nodes):
    return {(await node.ask(node.id, "fdn.raft.status"))["cluster_id"] for node in nodes}


@pytest.mark.parametrize(("count", "expect", "listed"), [(5, 3, 3), (4, 1, 2)])
@virtual
async def test_more_nodes_than_expect_found_one_group(count, expect, listed, caplog):
    caplog.set_level("INFO", "fdn.coordination")
    async with Cluster() as cluster:
        join = [f"memory://n{number + 1}" for number in range(listed)]
        await asyncio.gather(*(cluster.make(join=join, expect=expect).start() for _ in range(count)))
        await cluster[-1].kv.put("k", "v")
        assert [(await node.kv.get("k")).value for node in cluster.nodes] == [b"v"] * count
        assert len(await groups_of(cluster.nodes)) == caplog.text.count("begins here") == 1


@virtual
async def test_a_minority_of_the_listed_addresses_waits_and_names_the_others():
    async with Cluster(expect=2) as cluster:
        join = [f"memory://n{number}" for number in range(1, 6)]
        first, _ = [await cluster.start(join=join) for _ in range(2)]
        with pytest.raises(fdn.NoQuorum, match="start the nodes at memory://n3"):
            await first.kv.put("k", "v", timeout=3)
        await cluster.start(join=join)
        await first.kv.put("k", "v")


@pytest.mark.parametrize("crashes", [False, True])
@virtual
async def test_an_overtaken_founder_does_not_lead_under_the_winners_id(tmp_path, crashes):
    identity = establish("n1", str(tmp_path))
    founding = Configuration((NodeId(identity.node),))
    if crashes:  # between the creation of the log and the record of it
        await (await open_log(identity, founding, "own", print))[0].close()
        identity.belong("winner", has_log=False)
    opening = asyncio.create_task(open_log(identity, Configuration() if crashes else founding, "own", print))
    await asyncio.sleep(0)
    identity.belong("winner", has_log=False)
    thread, opened, _ = await opening
    await thread.close()
    identity.release()
    assert (identity.cluster_id, opened.durable.snapshot.configuration.voters) == ("winner", ())
