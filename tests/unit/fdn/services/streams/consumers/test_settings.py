import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import group, ordering, refuse


@virtual
async def test_a_group_at_its_limits_waits_and_drops_nothing():
    async with ordering(events=range(9), consumers={"dead_bytes_max": 0, "unacked_max": 4, "groups_max": 1}) as cluster:
        await cluster[0].subscribe("orders.>", refuse, durable="billing", retries=0)
        await cluster.advance(1)
        found = await group(cluster[0], "retrying", "lag", "dead", "problem")
        assert found == [4, 9, 0, "dead letters fill consumers.dead_bytes_max"]
        with pytest.raises(fdn.Overloaded, match="groups_max"):
            await cluster[0].subscribe("orders.>", durable="mail")
