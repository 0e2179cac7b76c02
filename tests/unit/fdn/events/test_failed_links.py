"""A publisher whose events link to a member cannot be opened for a while."""

from fdn.testing import Cluster, virtual


@virtual
async def test_the_first_event_after_a_failed_dial_arrives():
    async with Cluster(2) as cluster:
        subscription = await cluster[1].subscribe("news")
        await cluster.advance(1)
        port = (cluster[0].endpoints["events"], cluster[1].endpoints["events"])
        cluster.network.cut(*port)
        assert await cluster[0].publish("news", "lost") == 0
        await cluster.advance(30)
        cluster.network.heal(*port)
        await cluster.advance(10)
        assert await cluster[0].publish("news", "first") == 1
        assert (await subscription.next(1)).payload == "first"
