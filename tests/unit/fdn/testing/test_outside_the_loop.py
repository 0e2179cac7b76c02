"""Virtual time and its faults, for work that a thread or another server does."""

import asyncio
import socket
import threading
import time
import types

import pytest

import fdn
from fdn.testing import Cluster, under_faults, virtual


@pytest.mark.parametrize("name", ["charge", "order"])
def test_a_fault_strikes_a_plain_def_between_its_effect_and_its_stored_result(name):
    @under_faults(seed=0, kinds=["crash_all"], only=[0, 1])
    async def bill():
        app, charges = fdn.App(), []

        @app.task
        def charge() -> None:
            charges.append(1)

        @app.workflow
        async def order(flow: fdn.Flow) -> None:
            await flow.step(charge)

        async with Cluster(1, app=app) as cluster:
            run = await cluster.client(timeout=60).submit(name)
            await cluster.advance(3)
            await cluster.recover()
            await run.result()
        assert len(charges) < 2, "charged twice"

    with pytest.raises(AssertionError, match="charged twice"):
        bill()


@virtual
async def test_the_clock_waits_for_each_reply_of_a_server_and_jumps_over_an_idle_connection():
    def echo():
        with listener.accept()[0] as connection:
            while request := connection.recv(1):
                time.sleep(0.02)  # the server's work
                connection.send(request)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=echo, daemon=True).start()
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        for request in (b"a", b"b"):
            writer.write(request)
            assert await asyncio.wait_for(reader.read(1), 10) == request
            await asyncio.sleep(86_400)
        writer.close()
        await writer.wait_closed()


def test_the_machines_clock_resolution_fires_no_timer_early(monkeypatch):
    monkeypatch.setattr(time, "get_clock_info", lambda name: types.SimpleNamespace(resolution=0.5))

    @virtual
    async def sleep_side_by_side():
        later = asyncio.create_task(asyncio.sleep(1.25))
        await asyncio.sleep(1)
        await asyncio.sleep(0)
        assert not later.done()

    sleep_side_by_side()
