"""One `expect` on any number of nodes gives one group, on in-process clusters in virtual time."""

import asyncio

import pytest

import fdn
from fdn.consensus.identity import NodeId
from fdn.consensus.raft.configuration import Configuration
from fdn.coordination.founding.rule import BootstrapRule
from fdn.coordination.raft_group.log_opening import open_log
from fdn.runtime.membership.identity import establish_identity
from fdn.runtime.membership.join_attempt import VACANT
from fdn.runtime.membership.view import Member, Standing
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
        await cluster.advance(35)
        with pytest.raises(fdn.NoQuorum, match="start the nodes at memory://n3"):
            await first.kv.put("k", "v", timeout=1)
        await cluster.start(join=join)
        await first.kv.put("k", "v")


@pytest.mark.parametrize(
    ("seeds", "wait_s"),
    [({"a": VACANT, "b": VACANT}, 2.0), ({"a": VACANT, "b": ""}, 30.0), ({"a": "", "b": ""}, 30.0), (None, 30.0)],
)
def test_the_wait_for_dead_discovered_addresses_is_bounded(seeds, wait_s):
    members = {"me": Member("me", "me", "alive", (1, 0), {}, {}, reachable=True, raft_status=Standing(expect=1))}
    rule = BootstrapRule("me", fdn.Settings(expect=1), 0.0)
    voters = [rule.decide("", members, {}, 100 + it, "", seeds).voters for it in (0.0, wait_s - 0.1, wait_s)]
    assert voters == [(), (), ("me",)]


@pytest.mark.parametrize("crashes", [False, True])
@virtual
async def test_an_overtaken_bootstrapper_does_not_lead_under_the_winners_id(tmp_path, crashes):
    identity = establish_identity("n1", str(tmp_path))
    founding = Configuration((NodeId(identity.node),))
    if crashes:  # between the creation of the log and the record of it
        await (await open_log(identity, founding, "own", print))[0].close()
        identity.set_cluster("winner", has_log=False)
    opening = asyncio.create_task(open_log(identity, Configuration() if crashes else founding, "own", print))
    identity.set_cluster("winner", has_log=False)
    thread, opened, _ = await opening
    await thread.close()
    identity.release()
    assert (identity.cluster_id, opened.durable.snapshot.configuration.voters) == ("winner", ())
