from fdn.testing import Cluster, virtual


@virtual
async def test_the_saved_share_counts_the_members_at_the_time_of_each_event():
    async with Cluster(3) as cluster:
        await cluster[1].subscribe("wanted")
        await cluster[0].publish("wanted")
        await cluster[0].publish("wanted", delivery="at_least_once")
        await cluster[0].publish("unwanted")
        await cluster[2].stop()
        await cluster.advance(1)
        await cluster[0].publish("wanted")
        await cluster[0].publish("wanted", key="a")
        found = {each.name: each.value for each in (await cluster[0].metrics.query(by=[], members="n1")).series}
        assert [found[f"fdn_events_{name}"] for name in ("broadcast_total", "saved_total", "saved_ratio")] == [
            8,
            4,
            0.5,
        ]
