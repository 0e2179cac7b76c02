import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ordering


@virtual
async def test_since_places_only_a_new_group_and_a_name_has_one_pattern():
    async with ordering(events=[1]) as cluster:
        node = cluster[0]
        await cluster.advance(3)
        await node.publish("orders.new", 2)
        for name, since, first in [("a", None, 1), ("a", "now", 1), ("b", "2s", 2), ("c", "now", None)]:
            events = await node.subscribe("orders.>", durable=name, since=since)
            assert getattr(await events.next(0.3), "payload", None) == first
            await events.close()
        with pytest.raises(fdn.Conflict, match="consumer update orders a"):
            await node.subscribe("orders.new", durable="a")
        with pytest.raises(fdn.NotFound, match="no stream stores"):
            await node.subscribe("users.>", durable="a")
