"""A match reads a label as its author expects, or is refused."""

import pytest

import fdn
from fdn.registry.registry_handlers import instance_from
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize(
    ("labels", "match", "expected"),
    [
        ({"cost": "0.25"}, "cost<0.3", fdn.BadRequest),
        ({"cost": "0.25"}, "cost<0.30", True),
        ({"cost": "0.2"}, "cost<0.3", True),
        ({"python": "3.12"}, "python>=3.9", fdn.BadRequest),
        ({"python": "3.12"}, "python>=3.9.0", True),
        ({}, "version>=1.9", True),
        ({"degrees": "-5"}, "degrees>0", False),
        ({}, "zone!=us", False),
        ({}, "zone=us & zone", True),
        ({"zone": "eu"}, "zone!=us", True),
        ({}, "rack!=1", True),
    ],
)
@virtual
async def test_queries_and_calls_agree_on_labels_and_tags(labels, match, expected):
    async def outcome(request):
        try:
            return bool(await request())
        except fdn.NotFound:
            return False
        except fdn.BadRequest:
            return fdn.BadRequest

    async def query():
        return node.registry.instances("who", match=match)

    async with Cluster(1, tags={"zone": "us"}) as cluster, cluster.client() as client:
        node = cluster[0]
        assert not await query()  # the cached result has to follow the new instance
        node.serve("who", lambda: 1, labels=labels, version="1.10")
        assert await outcome(query) is expected
        for caller in (node, client):
            assert await outcome(lambda it=caller: it.call("who", match=match)) is expected
            assert await outcome(lambda it=caller: it.call_all("who", match=match)) is expected


@virtual
async def test_the_command_line_gets_the_tags_of_a_nodes_own_instances_only():
    async with Cluster(1, tags={"zone": "us"}) as cluster, cluster.client() as client:
        cluster[0].serve("own", lambda: 1)
        await client.serve("remote", lambda: 1)
        await cluster.advance(1)
        listed = map(instance_from, await cluster[0].ask("n1", "fdn.node.services"))
        assert {it.service: it.node_tags for it in listed} == {"own": {"zone": "us"}, "remote": {}}


@pytest.mark.parametrize("name", ["version", "status"])
@virtual
async def test_a_label_cannot_have_the_name_of_a_field(name):
    async with Cluster(1) as cluster, cluster.client() as client:
        with pytest.raises(fdn.ConfigError, match="the name of a field"):
            cluster[0].serve("who", lambda: 1, labels={name: "9"})
        with pytest.raises(fdn.ConfigError, match="the name of a field"):
            await client.serve("who", lambda: 1, labels={name: "9"})


@virtual
async def test_a_match_that_fits_only_a_held_instance_names_the_hold():
    async with Cluster(2) as cluster:
        for node in cluster:
            node.serve("who", lambda: 1)
        changes = cluster[1].registry.watch("who")
        while len(cluster[1].registry.instances("who")) < 2:
            await anext(changes)
        cluster[1].registry.hold("who")
        with pytest.raises(fdn.NotFound, match=r"no instance of 'who' that matches 'node=n2' takes calls now \(n2: "):
            await cluster[1].call("who", match="node=n2")
