import pytest

import fdn
from tests.unit.fdn.harness import World, virtual


@virtual
async def test_options_of_an_event():
    async with World() as world:
        node = await world.start("n1")
        subscription = await node.subscribe("a", payload=int)
        with pytest.raises(fdn.BadRequest, match="superseded message never arrives"):
            await node.publish("a", 1, causal="c", latest="x")
        with pytest.raises(fdn.BadRequest, match="causal='c' with delivery='at_most_once'"):
            await node.publish("a", 1, delivery="at_most_once", causal="c")
        assert await node.publish("a", 1, delivery="at_most_once") == 1
        assert await node.publish("a", 2, priority=1) == 1
        assert await node.publish("a", 3, delivery="effectively_once", confirm=True) == 1
        assert sorted([(await anext(subscription)).payload for _ in range(3)]) == [1, 2, 3]


@virtual
async def test_a_node_that_has_stopped_publishes_nothing():
    async with World() as world:
        node = await world.start("n1")
        await node.stop()
        for options in ({}, {"priority": 1}, {"delivery": "at_least_once"}):
            with pytest.raises(fdn.Error, match="this node is stopped"):
                await node.publish("a", 1, **options)
