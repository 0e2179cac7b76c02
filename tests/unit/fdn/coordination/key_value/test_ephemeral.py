"""An ephemeral key ends with its owner."""

import asyncio

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual
from tests.unit.fdn.client.intercepting import intercept
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_the_keys_of_a_client_survive_a_failover_and_end_with_it():
    async with three_voters() as cluster:
        async with cluster.client(0) as client:
            await asyncio.gather(*(client.kv.put(f"w/{number}", "", ephemeral=True) for number in range(20)))
            await client.kv.put("w/lasting", "")
            cluster.kill(0)
            await asyncio.sleep(25)
            rows = await client.kv.list("w/")
            assert (len(rows), len({row.session for row in rows})) == (21, 2)
        assert [row.key for row in await cluster["n2"].kv.list("w/")] == ["w/lasting"]


@virtual
async def test_a_silent_client_loses_its_keys_and_reports_it(caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.put("k", "", ephemeral=True)
        errors = {"fdn.session.renew": fdn.NoQuorum("cut")}
        intercept(client, lambda request, _: errors.get(request))
        await cluster[0].kv.wait("k", lambda row: row is None, timeout=20)
        errors.clear()
        await asyncio.sleep(1)
        assert "lost its ephemeral keys" in caplog.text
        await client.kv.put("k", "", ephemeral=True)


@virtual
async def test_a_client_writes_in_a_new_session_before_it_learns_that_its_session_has_expired():
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.put("k", "", ephemeral=True)
        errors = {"fdn.session.renew": fdn.NoQuorum("cut")}
        intercept(client, lambda request, _: errors.get(request))
        await cluster[0].kv.wait("k", lambda row: row is None, timeout=20)
        errors.clear()
        await client.kv.put("k", "again", ephemeral=True)
        await asyncio.sleep(40)
        await client.kv.put("later", "", ephemeral=True)
        assert (await client.kv.get("k")).session == (await client.kv.get("later")).session


@virtual
async def test_a_client_keeps_its_session_if_the_renewals_are_only_late():
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.put("first", "", ephemeral=True)
        errors = {"fdn.session.renew": fdn.NoQuorum("cut")}
        intercept(client, lambda request, _: errors.get(request))
        await asyncio.sleep(9)
        errors.clear()
        await client.kv.put("second", "", ephemeral=True)
        assert (await client.kv.get("first")).session == (await client.kv.get("second")).session


def test_the_keys_of_a_blocking_client_end_with_it(agreeing):
    with fdn.sync.Client(agreeing.endpoint, timeout=30) as client:
        client.kv.put("blocking", "1", ephemeral=True)
        assert client.kv.update("blocking", int, abs) == 1
    agreeing.kv.wait("blocking", lambda row: row is None, timeout=10)
