from fdn.testing import Cluster, virtual


@virtual
async def test_unused_parts_count_zero_and_stay_unloaded():
    async with Cluster(1) as cluster:
        stats = await cluster[0].stats()
        assert (stats.timers.runs, stats.outside.http_requests, stats.parts) == (0, 0, {})
    assert not cluster[0]._parts._loading
