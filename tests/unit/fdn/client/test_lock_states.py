"""A client's lock reports its states, as a node's hold does."""

from fdn.testing import Cluster, virtual


@virtual
async def test_the_states_of_a_lock_whose_node_dies():
    async with Cluster(1) as cluster:
        lock = cluster.client().lock("books", ttl=5)
        await lock.acquire()
        states = lock.states()
        assert await anext(states) == "safe"
        cluster.kill(0)
        assert [state async for state in states] == ["jeopardy", "expired"]


@virtual
async def test_a_release_ends_the_states():
    async with Cluster(1) as cluster:
        async with cluster.client().lock("books") as lock:
            states = lock.states()
            assert await anext(states) == "safe"
        assert [state async for state in states] == ["expired"]
