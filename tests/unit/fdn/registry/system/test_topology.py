"""`node.topology`, and what clients may ask of it. Changes of whole clusters are tested with the overlays."""

import pytest

import fdn
from fdn.transports.channel import Channel
from tests.unit.fdn.calls.test_gateway import FrameClient
from tests.unit.fdn.harness import World, virtual


@virtual
async def test_a_node_reports_its_links_and_the_cost_of_other_topologies():
    async with World() as world:
        first, second = await world.cluster(2)
        shown = await first.topology.show()
        assert (shown["topology"], shown["epoch"], shown["members"], shown["neighbours"]) == ("full-mesh", 1, 2, 1)
        (link,) = shown["links"]
        assert link == {"node": second.id, "name": "n2", "neighbour": True, "open": True, "why": "neighbour"}
        plan = await first.topology.plan()
        assert (plan["topology"], plan["recommended"], plan["automatic"]) == ("full-mesh", "full-mesh", False)
        assert plan["saw"]["members"] == 2
        assert [cost["shape"] for cost in plan["costs"]] == ["full-mesh", "hyparview"]
        assert await first.topology.history() == []


@virtual
async def test_any_node_forwards_a_change_to_the_leader():
    async with World() as world:
        nodes = await world.cluster(3)
        client = await FrameClient(world).connect(nodes[2], Channel.COORDINATION)
        ended = await client.call("fdn.topology.set", "hyparview")
        assert (ended["topology"], ended["why_not"]) == ("hyparview", "")
        leads = [
            node for node in nodes if any("all have followed" in it["said"] for it in await node.topology.history())
        ]
        assert [node.id for node in leads] == [min(node.id for node in nodes)]
        with pytest.raises(fdn.BadRequest, match="takes a name"):
            await client.call("fdn.topology.set", 7)
