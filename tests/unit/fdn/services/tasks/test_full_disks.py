"""Most disks fill suddenly: the errors say why, and whether the work may still be done."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_submission_is_refused_at_once_although_no_write_commits():
    app = fdn.App("shop")

    @app.task
    async def job(number: int) -> None:
        done.append(number)

    done = []
    async with Cluster(3, app=app, expect=3) as cluster:
        await (await cluster[0].submit(job, 0)).result()
        await cluster.advance(10)
        for name in ("n2", "n3"):
            cluster.fill_disk(name)
        await asyncio.gather(cluster[0].submit(job, 1), return_exceptions=True)  # its write finds the disks full
        with pytest.raises(fdn.Overloaded, match="disk is full"):
            await cluster.client(cluster[0]).submit(job, 2)
        await cluster.recover()
        await cluster.advance(30)
        assert 2 not in done


@virtual
async def test_only_a_publish_that_may_be_stored_reports_an_unknown_outcome():
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].streams.create("orders", "orders.>", copies=3)
        client = cluster.client(cluster[0])
        await client.publish("orders.new", "first", durable=True)
        for name in ("n2", "n3"):
            cluster.fill_disk(name)
        with pytest.raises(fdn.Overloaded, match=r"outcome is unknown.*id=") as begun:
            await client.publish("orders.new", "begun", durable=True)
        with pytest.raises(fdn.Overloaded) as refused:
            await client.publish("orders.new", "refused", durable=True)
        assert (begun.value.retryable, refused.value.retryable) == (False, True)
        assert "unknown" not in str(refused.value)
        await cluster.recover()
        await cluster.advance(30)
        assert "refused" not in [event.payload async for event in client.replay("orders.>")]
