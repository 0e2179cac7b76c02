"""A client that has lost its connection gets each event once, or a log line names the loss."""

import asyncio

import pytest

from fdn.testing import Cluster, until, virtual


def break_connection(client):
    """Lose everything that is in flight, as an address change does. Return a function that lets the client notice."""
    sockets = list(client._sockets._open.values())
    for socket in sockets:
        socket.send = socket.on_frame = lambda *_: None

    def notice():
        for socket in sockets:
            socket.on_listener_closed()

    return notice


@pytest.mark.parametrize(("delivery", "runs"), [("effectively_once", [1, 2]), ("at_least_once", [1, 1, 2])])
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("count", [1, 2])
@virtual
async def test_an_effectively_once_event_runs_once_although_its_report_was_lost(count, concurrency, delivery, runs):
    begun, may_end = [], asyncio.Event()

    async def dispense(event):
        begun.append(event.payload)
        await may_end.wait()

    async with Cluster(count) as cluster, cluster.client(0) as client:
        await client.subscribe("doses", dispense, queue="pumps", concurrency=concurrency)
        await cluster[count - 1].publish("doses", 1, delivery=delivery)
        await until(lambda: begun)
        break_connection(client)()
        await asyncio.sleep(10)
        may_end.set()
        await cluster[count - 1].publish("doses", 2, delivery=delivery)
        await asyncio.sleep(10)
        assert begun == runs
        await client.close()
        await cluster[0].subscribe("doses", dispense, queue="pumps")
        await asyncio.sleep(10)
        assert begun == runs
