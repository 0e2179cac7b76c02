from fdn.bench.durable_stream_nodes import StreamLoad
from fdn.testing import Cluster, virtual


@virtual
async def test_the_orders_store_and_replay_what_they_count():
    async with Cluster(1) as cluster:
        load = StreamLoad(cluster[0])
        await load.execute({"order": "create", "names": ["s"], "copies": 1})
        await load.fill("s", 0, 1500, 10)
        await load.burst(["s"], 7, 10)
        assert (await load.info("s"))["events"] == (await load.replay("s", 600))["events"] == 1507
        assert (await load.messages())["sent"] > 0
