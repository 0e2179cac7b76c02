from fdn.testing import Cluster, virtual


@virtual
async def test_the_kernel_follows_the_state_of_its_node():
    async with Cluster(1) as cluster:
        kernel = (await cluster[0]._parts.load("dependencies")).kernel
        before = kernel.offer_bytes_left()
        cluster[0].serve("one", lambda: 1)
        assert kernel.offer_bytes_left() < before
        assert kernel.is_ready()
        await cluster[0].drain()
        assert not kernel.is_ready()
