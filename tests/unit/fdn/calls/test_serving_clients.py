"""Casts for several clients of one node keep their order while the node pings those clients."""

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.client_workers.test_workers import blocked

NUMBERS = list(range(12))


class Passing(fdn.Interceptor):
    """Makes the node forward each job in a worker task."""

    async def on_dispatch(self, incoming, proceed):
        return await proceed(incoming)


@pytest.fixture(params=[[], [Passing()]], ids=["switched", "intercepted"])
def app(request) -> fdn.App:
    return fdn.App("relay", interceptors=request.param)


async def silent_server(cluster: Cluster) -> tuple[fdn.Client, list[int]]:
    client, begun = cluster.client(), []

    async def work(number: int) -> None:
        begun.append(number)

    await client.serve("work", work)
    await cluster.advance(0.2)
    return client, begun


@virtual
async def test_casts_go_around_a_silent_client_in_order(app):
    async with Cluster(1, app=app) as cluster:
        silent, _ = await silent_server(cluster)
        _, begun = await silent_server(cluster)
        with blocked(silent):
            for number in NUMBERS:
                await cluster[0].cast("work", number)
            await cluster.advance(0.1)
            assert begun == NUMBERS
        await silent.close()
        await cluster.advance(1)
        assert begun == NUMBERS


@pytest.mark.parametrize("pause_s", [0, 0.3])
@virtual
async def test_silent_clients_that_reply_share_the_casts(app, pause_s):
    cluster = Cluster(1, app=app)
    cluster.use_latencies()
    async with cluster:
        shares = [(await silent_server(cluster))[1] for _ in range(3)]
        for number in NUMBERS:
            await cluster[0].cast("work", number)
            await cluster.advance(pause_s)
        await cluster.advance(1)
        assert sorted(number for share in shares for number in share) == NUMBERS
        assert all(len(share) > 1 and share == sorted(share) for share in shares)
