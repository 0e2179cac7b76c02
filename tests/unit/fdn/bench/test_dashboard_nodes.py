import asyncio

import msgspec

from fdn.bench.dashboard_nodes import SimulatedMembers
from fdn.services.dashboard.feeds import merge_patch


def test_new_figures_from_every_node_make_a_small_patch():
    async def main():
        collector = SimulatedMembers(220).collector
        query = {"wait_s": 60, "last": 60}
        return [await collector.overview(query | more) for more in ({}, {"from": 100, "to": 200})]

    first, second = asyncio.run(main())
    assert first["status"]["coverage"] == "220 of 220 nodes answered"
    patch = merge_patch(first, second)
    assert "nodes" not in patch
    assert 1000 < len(msgspec.json.encode(patch)) < 12_000
