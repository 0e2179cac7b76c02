"""Refusals of actors, and the limits of the node that relays a client's calls. In virtual time."""

import asyncio

import pytest

import fdn
from fdn.settings.messages import CallSettings
from fdn.testing import Cluster, virtual


class Refused(fdn.Conflict):
    pass


class NoFunds(Refused):
    pass


class Broken(fdn.Error):
    pass


@pytest.mark.parametrize(
    ("error", "counts"), [(fdn.Conflict, False), (NoFunds, False), (Broken, True), (ValueError, True)]
)
@virtual
async def test_only_a_failure_uses_the_error_budget(error: type[Exception], counts: bool):
    app = fdn.App("bank")

    @app.actor("account")
    class Account:
        state: int

        async def withdraw(self) -> None:
            raise error("no funds")

    async with Cluster(1, app=app) as cluster:
        caller = await cluster.start("caller", fdn.App("caller"), stateless=True)
        for _ in range(20):
            with pytest.raises(fdn.RemoteError if error is ValueError else error, match="no funds"):
                await caller.actor(Account, "ann").withdraw()
            await cluster.advance(0.5)
        assert [it.id for it in await caller.problems.ls() if it.service] == ["error_budget:account"] * counts


@virtual
async def test_client_calls_are_relayed_as_movable_calls_and_leave_the_capacity_of_the_nodes_own():
    app, opened = fdn.App(), asyncio.Event()

    @app.actor("gate")
    class Gate:
        async def wait(self) -> None:
            await opened.wait()

        async def echo(self, value: bytes) -> bytes:
            if not value:
                raise fdn.Conflict("a planned failure")
            return value

    async with Cluster(1, app=app, calls=CallSettings(in_flight_max=80)) as cluster, cluster.client() as client:
        for value in (b"1", b"2", b"3", bytes(300_000)):
            assert await client.actor(Gate, 0).echo(value) == value
        with pytest.raises(fdn.Conflict):
            await client.actor(Gate, 0).echo(b"")
        calls = [asyncio.create_task(client.actor(Gate, key).wait()) for key in range(30)]
        await asyncio.sleep(1)
        stats = cluster[0]._parts.get("actors").kernel.caller.stats()
        assert (stats.in_flight, stats.streams) == (0, 30)
        opened.set()
        await asyncio.gather(*calls)
