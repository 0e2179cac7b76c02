"""`call_all` accounts for every instance, also for each of several clients that serve at one node."""

import asyncio
import collections
import contextlib

import numpy as np
import pytest

import fdn
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual
from tests.unit.fdn.keys.test_every_request import guest_of_a_node

pytestmark = pytest.mark.timeout(120)
on_node_and_client = pytest.mark.parametrize("is_client", [False, True])


@contextlib.asynccontextmanager
async def serving(cluster, nodes, make_handler, **options):
    """Yield one client of each node in `nodes`. Each serves `work` with the handler for its id."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.client(cluster[node])) for node in nodes]
        for client in clients:
            await client.serve("work", make_handler(client.id), **options)
        yield clients


def kinds(results):
    return {name: type(it) if isinstance(it, fdn.Error) else it for name, it in results.items()}


@on_node_and_client
@virtual
async def test_each_node_and_each_client_gets_one_call_with_the_callers_headers(is_client):
    runs = collections.Counter()

    def handler(name):
        async def work(values):
            runs[name] += 1
            return [name, dict(current_scope().headers), values * 2]

        return work

    async with Cluster(3) as cluster, serving(cluster, [0, 0, 0, 1, 1], handler) as clients:
        cluster[2].serve("work", handler("n3"))
        await cluster.settle()
        values = np.arange(200_000)
        results = await (clients[0] if is_client else cluster[0]).call_all("work", values, headers={"a": "b"})
        names = sorted(["n3", *(it.id for it in clients)])
        assert [(name, *it[:2]) for name, it in results.items()] == [(name, name, {"a": "b"}) for name in names]
        assert all((it[2] == 2 * values).all() for it in results.values())
        assert runs == dict.fromkeys(names, 1)


@on_node_and_client
@virtual
async def test_a_hung_client_holds_up_neither_the_others_nor_later_calls(is_client):
    hung, running = [], collections.Counter()

    def handler(name):
        async def work():
            running[name] += 1
            assert running[name] == 1
            try:
                await asyncio.sleep(1000 if name in hung else 0.01)
            finally:
                running[name] -= 1
            return name

        return work

    loop = asyncio.get_running_loop()
    async with Cluster(2) as cluster, serving(cluster, [0, 0], handler, concurrency=1) as (good, bad):
        hung.append(bad.id)
        caller, began = good if is_client else cluster[1], loop.time()
        calls = [asyncio.create_task(caller.call_all("work", timeout=3)) for _ in range(20)]
        await asyncio.sleep(1)
        assert await caller.call("work", timeout=0.5) == good.id
        for results in await asyncio.gather(*calls):
            assert kinds(results) == {good.id: good.id, bad.id: fdn.DeadlineExceeded}
        assert loop.time() - began < 3.5
        hung.clear()
        await asyncio.sleep(1)
        assert await caller.call_all("work") == {good.id: good.id, bad.id: bad.id}


@on_node_and_client
@virtual
async def test_a_killed_node_has_an_error_under_its_name(is_client):
    async with Cluster(3) as cluster, cluster.client(cluster[0]) as client:
        for name in ("n1", "n2", "n3"):
            cluster[name].serve("work", lambda: "done")
        await cluster.settle()
        await asyncio.sleep(1)
        cluster.crash("n3")
        results = await (client if is_client else cluster[0]).call_all("work", timeout=1)
        assert isinstance(results.pop("n3"), fdn.Unreachable | fdn.DeadlineExceeded)
        assert results == {"n1": "done", "n2": "done"}


@pytest.mark.long(keep_one_in=6)
@on_node_and_client
@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_a_moving_client_is_called_once_and_a_stopping_node_has_no_error(is_client, seed):
    runs = collections.Counter()

    def handler(name):
        async def work(number):
            runs[name, number] += 1
            await asyncio.sleep(0.002)

        return work

    async def call(number):
        await asyncio.sleep(number * 0.002)
        return await (client if is_client else cluster[2]).call_all("work", number)

    cluster = Cluster(4, seed=seed)
    cluster.use_latencies()
    async with cluster, serving(cluster, [0, 0, 1], handler) as clients:
        client = clients[seed]
        cluster[3].serve("work", handler("n4"))
        await asyncio.sleep(2)
        calls = asyncio.gather(*map(call, range(150)))
        await asyncio.sleep(0.02)
        await cluster.stop("n4")
        await cluster.stop("n1")
        for results in await calls:
            assert results.pop("n4", None) is None
            assert results == dict.fromkeys(it.id for it in clients)
        assert set(runs.values()) == {1}
        assert "n1" not in {it.node_name for it in clients}


@on_node_and_client
@virtual
async def test_a_cancelled_call_cancels_every_handler(is_client):
    cancelled = []

    def handler(name):
        async def work():
            try:
                await asyncio.sleep(1000)
            finally:
                cancelled.append(name)

        return work

    async with Cluster(2) as cluster, serving(cluster, [0, 1, 1], handler) as clients:
        calling = asyncio.create_task((clients[0] if is_client else cluster[0]).call_all("work", timeout=100))
        await asyncio.sleep(1)
        calling.cancel()
        await asyncio.sleep(1)
        assert sorted(cancelled) == sorted(it.id for it in clients)


@on_node_and_client
@virtual
async def test_an_enclosing_deadline_limits_the_calls(is_client):
    loop = asyncio.get_running_loop()

    async def hang():
        await asyncio.sleep(1000)

    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("work", hang)
        began = loop.time()
        with fdn.deadline(1):
            results = await (client if is_client else cluster[0]).call_all("work", timeout=100)
        assert (kinds(results), loop.time() - began < 1.5) == ({"n1": fdn.DeadlineExceeded}, True)


@virtual
async def test_the_permission_to_call_is_enough_and_is_needed(tmp_path):
    async with guest_of_a_node(tmp_path, "call work", "serve work") as (node, client):
        ran = []
        node.serve("secret", lambda: ran.append(True))
        await client.serve("work", lambda: "done")
        assert await client.call_all("work") == await node.call_all("work") == {client.id: "done"}
        with pytest.raises(fdn.Denied):
            await client.call_all("secret")
        with pytest.raises(fdn.Denied):
            await client.call("fdn.node.clients", {"service": "secret"}, channel="coordination")
        assert not ran


@pytest.mark.long
@virtual
async def test_a_node_reaches_the_members_that_are_not_its_neighbours():
    async with Cluster(12, topology="hyparview") as cluster:
        for index in range(12):
            cluster[index].serve("work", lambda index=index: index)
        await asyncio.sleep(30)
        assert len(cluster[0].neighbours()) < 11
        assert await cluster[0].call_all("work") == {f"n{index + 1}": index for index in range(12)}


@on_node_and_client
@virtual
async def test_a_client_that_drains_has_a_reply_or_is_left_out(is_client):
    async def call(number):
        await asyncio.sleep(number * 0.003)
        return await (staying if is_client else cluster[1]).call_all("work")

    cluster = Cluster(2)
    cluster.use_latencies()
    async with cluster, serving(cluster, [0, 1], lambda _: lambda: "done") as (leaving, staying):
        calls = asyncio.gather(*map(call, range(100)))
        await asyncio.sleep(0.02)
        await leaving.drain()
        outcomes = {(it[staying.id], it.get(leaving.id)) for it in await calls}
        assert outcomes == {("done", "done"), ("done", None)}


@virtual
async def test_a_member_of_the_last_release_can_list_the_matching_clients_of_a_node():
    async with Cluster(1) as cluster, serving(cluster, [0, 0], lambda _: lambda: "done", version="2") as clients:
        serve = cluster[0]._control.requests.handlers["fdn.node.clients"]
        assert await serve({"service": "work", "match": ""}) == sorted(it.id for it in clients)
        assert await serve({"service": "work", "match": "version=1"}) == []
