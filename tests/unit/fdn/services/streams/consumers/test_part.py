import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


@virtual
async def test_an_app_waits_for_its_stream_and_a_stop_repeats_nothing(caplog):
    app, seen = fdn.App(), []

    @app.subscribe("orders.*.created", durable="billing", retries=5)
    async def bill(order: int, node: fdn.Node):
        seen.append(order)
        await asyncio.sleep(1)

    async with Cluster(1, app=app) as cluster:
        await cluster.advance(1)
        assert "durable subscription billing waits: no stream stores" in caplog.text
        await cluster[0].streams.create("orders", ["orders.>"])
        for order in range(3):
            await cluster[0].publish("orders.eu.created", order)
        await cluster.advance(0.8)
        await cluster[0].stop()
        assert seen == [0]
        await cluster.start("n1")
        await cluster.advance(6)
        assert seen == [0, 1, 2]


@virtual
async def test_an_event_whose_handler_a_stop_cancels_is_handled_again():
    app, seen = fdn.App(), []
    app.stream("orders", ["orders"])

    @app.subscribe("orders", durable="billing")
    async def bill(order: int):
        seen.append(order)
        if len(seen) == 1:
            await asyncio.Event().wait()

    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", app, stateless=True, drain_timeout_s=1)
        await worker.publish("orders", 7, durable=True)
        await until(lambda: seen, "the handler runs")
        await worker.stop()
        await cluster.start("worker")
        await until(lambda: seen == [7, 7], "the handler runs again")


@virtual
async def test_a_client_learns_that_its_stream_lacks_a_data_dir():
    app = fdn.App()
    app.stream("orders", ["orders.>"], copies=1)
    async with Cluster(1, app=app, data_dir="") as cluster:
        with pytest.raises(fdn.DeadlineExceeded, match="data_dir"):
            await cluster.client(cluster[0]).subscribe("orders.>", durable="billing")
