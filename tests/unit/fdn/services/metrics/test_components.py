from fdn.testing import Cluster, virtual


@virtual
async def test_components_report_and_channel_totals_outlive_a_link():
    async def read(**where):
        found = await cluster[0].metrics.query(by=[], where=where, members="n1")
        return {each.name: each.value for each in found.series}

    async with Cluster(2) as cluster:
        cluster[1].serve("ping", lambda: None)
        await cluster.settle()
        await cluster[0].kv.put("a", "b")
        await cluster[0].call("ping")
        before = await read()
        assert (before["fdn_swim_members"], before["fdn_registry_instances"], before["fdn_raft_has_leader"]) == (
            2,
            1,
            1,
        )
        sent = (await read(channel="data"))["fdn_channel_sent_messages_total"]
        await cluster[1].stop()
        await cluster.advance(5)
        assert (await read(channel="data"))["fdn_channel_sent_messages_total"] == sent > 0
