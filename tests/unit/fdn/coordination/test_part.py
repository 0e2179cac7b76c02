from fdn.testing import Cluster, virtual


@virtual
async def test_consensus_and_leaderless_data_load_separately_and_again_after_a_restart():
    async with Cluster() as cluster:
        await (await cluster.start("n1", join=())).kv.put("a", "b")
        await (await cluster.start("n2", join=())).eventual.counter("a").add(1)
        for name, part in (("n1", "consensus"), ("n2", "leaderless")):
            assert list(cluster[name]._parts._started) == [part]
            await cluster[name].stop()
            assert list((await cluster.start(name))._parts._started) == [part]
