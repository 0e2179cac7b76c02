"""The session of a client's writes ends with the client."""

from fdn.testing import Cluster, virtual


def sessions(cluster):
    """Return the number of open sessions of clients."""
    return sum(it.owner.startswith("client") for it in cluster[0]._consensus.started_member.group.machine.sessions)


@virtual
async def test_a_closed_client_leaves_no_session():
    async with Cluster(1) as cluster:
        for number in range(5):
            async with cluster.client() as client:
                await client.kv.put("key", str(number))
                assert sessions(cluster) == 1
            assert sessions(cluster) == 0


@virtual
async def test_the_session_of_a_silent_client_ends_soon():
    async with Cluster(1) as cluster:
        await cluster.client(timeout=10).kv.put("key", "1")
        await cluster.advance(65)
        assert sessions(cluster) == 0


@virtual
async def test_a_write_with_a_long_timeout_gets_a_session_that_outlasts_it():
    async with Cluster(1) as cluster:
        client = cluster.client(timeout=10)
        await client.kv.put("key", "1")
        await client.kv.put("key", "2", timeout=100)
        await cluster.advance(110)
        assert sessions(cluster) == 1
