"""Handlers with positional-only parameters, on a client and on a node."""

import pytest

from fdn.testing import Cluster, virtual


def mixed(first: int, second: int = 2, /, *, third: int = 3) -> list[int]:
    return [first, second, third]


@pytest.mark.parametrize("on_client", [True, False])
@virtual
async def test_positional_only_parameters_are_given_by_position(on_client):
    seen = []
    async with Cluster(1) as cluster, cluster.client() as client:
        [node] = cluster.nodes
        for name, handler in (("append", seen.append), ("mixed", mixed)):
            if on_client:
                await client.serve(name, handler)
            else:
                node.serve(name, handler)
        await node.call("append", 5)
        assert seen == [5]
        assert await node.call("mixed", {"first": 1, "third": 4}) == [1, 2, 4]
        assert await node.call("mixed", [7, 8]) == [7, 8, 3]
