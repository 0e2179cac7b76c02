"""Type notes enter a cluster only after the confirmation of its upgrade (spec 0001, section 4.25)."""

import asyncio

import pytest

import fdn
from fdn.client.connection import Phase
from fdn.messages.payloads import packed_value
from fdn.services.tasks.requests import NewTask, SubmitTasks
from fdn.services.tasks.value_encoding import noted_arguments
from fdn.testing import Cluster, until, virtual
from fdn.values.type_notes import always_note
from tests.doubles.upgrades import restart_unconfirmed
from tests.interop.exits_app import CHUNKS, SMALL, app, plain, shown, typed
from tests.unit.fdn.services.federation.bridges import World

WINDOW_ITEMS = 40_000  # their notes alone exceed a stream's window of bytes


def expected(is_confirmed, size=SMALL):
    return shown(typed(size) if is_confirmed else plain(size))


async def values(count):
    for _ in range(count):
        yield typed()


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.parametrize("size", [SMALL, CHUNKS])
@virtual
async def test_a_value_from_before_the_first_welcome_arrives_as_its_cluster_allows(is_confirmed, size):
    async with Cluster(1, app=app) as cluster:
        if not is_confirmed:
            await restart_unconfirmed(cluster, "n1")
        assert await cluster.client().call("sample.show", typed(size)) == expected(is_confirmed, size)
        async with await cluster[0].subscribe("news") as news:
            await cluster.client().publish("news", typed(size))
            assert shown((await news.next(5)).payload) == expected(is_confirmed, size)


@virtual
async def test_a_connected_client_learns_of_the_confirmation():
    async with Cluster(1, app=app) as cluster:
        await restart_unconfirmed(cluster, "n1")
        await cluster.start("n2")
        await cluster.settle()
        client = cluster.client("n2")
        assert await client.call("sample.show", typed()) == expected(False)
        await cluster["n1"].ask("n1", "fdn.upgrade.confirm")
        await asyncio.sleep(2)
        assert await client.call("sample.show", typed()) == expected(True)
        assert client._core.connection.connected == 1


@virtual
async def test_queued_messages_lose_their_notes_for_an_unconfirmed_node():
    received = []
    listening = fdn.App()
    listening.service("keep")(lambda value: received.append(shown(value)))
    async with Cluster(1, app=listening) as cluster, cluster.client() as client:
        await client.call("keep", typed())
        identity = cluster[0]._identity
        await cluster.stop("n1")
        await until(lambda: client._core.connection.phase is not Phase.READY)
        for _ in range(3):  # as if they had waited for credit when the connection ended
            client._core.cast("keep", packed_value(typed(), always_note), None, {})
        identity.confirm("0.6.0")
        await cluster.start("n1")
        await client.call("keep", typed(), retry=5)
        assert received == [expected(True), *[expected(False)] * 4]


@virtual
async def test_the_bins_of_a_system_request_lose_their_notes_for_an_unconfirmed_node():
    packed = noted_arguments("task show", [typed()], {})
    async with Cluster(1, app=app) as cluster:
        node = await restart_unconfirmed(cluster, "n1")
        request = SubmitTasks("show", [NewTask("one", packed=packed)])
        await cluster.client()._port.send_request(request)
        assert await node.tasks.run("show", "one").result() == expected(False)


@pytest.mark.long
@virtual
async def test_a_long_request_stream_to_an_unconfirmed_node_keeps_its_credit():
    async with Cluster(1, app=app) as cluster:
        await restart_unconfirmed(cluster, "n1")
        async with cluster.client().stream("sample.show_all", items=values(WINDOW_ITEMS)) as reply:
            assert {*await anext(reply)} == {expected(False)}


@pytest.mark.parametrize("unconfirmed", ["", "near", "far"])
@pytest.mark.parametrize("dialler", ["near", "far"])
@virtual
async def test_a_link_keeps_the_types_only_between_two_confirmed_clusters(dialler, unconfirmed):
    to_far = {"gateways": ["f1"] * (dialler == "near"), "events": ["news"] * (dialler == "near")}
    to_near = {"gateways": ["n1"] * (dialler == "far"), "exports": ["sample"]}
    async with World() as world:
        await world.start("near", "n1", far=to_far)
        await world.start("far", "f1", app, near=to_near)
        if unconfirmed:
            await restart_unconfirmed(world[unconfirmed], world[unconfirmed][0].name)
        near, far = world["near"][0], world["far"][0]
        await asyncio.sleep(15)
        for size in (SMALL, CHUNKS):
            assert await near.call("far.sample.show", typed(size)) == expected(not unconfirmed, size)
            assert shown(await near.call("far.sample.reply", size)) == expected(not unconfirmed, size)
        async with near.stream("far.sample.items", 1) as items:
            assert shown(await anext(items)) == expected(not unconfirmed)
        async with near.stream("far.sample.show_all", items=values(1)) as reply:
            assert await anext(reply) == [expected(not unconfirmed)]
        if dialler == "near":
            async with await far.subscribe("news") as news:
                await near.publish("news", typed())
                assert shown((await news.next(5)).payload) == expected(not unconfirmed)
