from fdn.testing import Cluster, until, virtual


@virtual
async def test_one_full_disk_of_three_stops_nothing_and_catches_up_later():
    async with Cluster(3) as cluster:
        node = cluster[0]
        full = (await node.streams.create("s", "s")).leader
        holder = cluster[full]._parts.get("streaming")._driver
        holder.disk.store.usage = lambda: (0, 0)
        await until(lambda: not holder.leaders)
        await node.publish("s", 1)
        info = await node.streams.info("s")
        assert info.problem == f"the disk of {full} is full or failing"
        assert info.behind[full] > 0
        del holder.disk.store.usage
        await cluster.advance(2)
        assert (await node.streams.info("s")).behind[full] == 0
