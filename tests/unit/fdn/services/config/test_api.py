import asyncio
import subprocess
import sys
import threading

import pytest

import fdn
from fdn.testing import Cluster, eventually, virtual
from tests.unit.fdn.services.config.shop import Shop, started

PROGRAM = """
import multiprocessing, fdn
from tests.unit.fdn.services.config.shop import Shop, report

calls = fdn.settings.CallSettings(timeout_s=90)
with fdn.sync.Node(data_dir=":temp:", parts={"config": {"check_timeout_s": 60}}, calls=calls) as node:
    for number, method in enumerate(("fork", "spawn"), 3):
        here, there = multiprocessing.Pipe()
        multiprocessing.get_context(method).Process(target=report, args=(node.config(Shop), there), daemon=True).start()
        here.send(True), here.recv()
        node.config(Shop).set(timeout_s=number, key=method)
        here.send(True), print(*here.recv()), here.send(False)
"""


@pytest.mark.long
def test_forked_and_spawned_workers_see_changes(pytestconfig):
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=pytestconfig.rootpath, timeout=100)
    assert printed == b"3.0 fork\n4.0 spawn\n"


def test_a_clients_watch_reports_a_new_secret_and_survives_outages(monkeypatch):
    with fdn.sync.Node(data_dir=":temp:", parts={"config": {"check_timeout_s": 60}}) as node:
        node.config(Shop)
        with fdn.sync.Client(node.endpoint, timeout=60) as client:
            config, call = client.config(Shop), client._operations.call
            changes, outages = config.watch(), [fdn.Unreachable("lost"), fdn.NotFound("restarting")]

            def failing(*request, **options):
                if outages:
                    raise outages.pop()
                return call(*request, **options)

            first = next(changes)
            config.override(key="rotated")
            monkeypatch.setattr(client._operations, "call", failing)
            assert (next(changes), outages) == (first, [])
        with pytest.raises(fdn.Error, match="closed"):
            next(changes)


@virtual
async def test_watch_yields_changes_until_the_node_stops():
    async with started(1) as (_, (config,)):
        changes = config.watch()
        first = await anext(changes)
        await config.set(batch=2)
        assert (first.batch, (await anext(changes)).batch) == (1, 2)
    assert ([it async for it in changes], config.now.batch) == ([], 2)


def test_now_works_at_once_on_both_clients_and_follows_changes():
    async def on_asyncio(node):
        async with fdn.Client(node.endpoint, timeout=60) as client:
            assert client.config(Shop).now.timeout_s == 3
            await client.config(Shop).set(timeout_s=4)
            assert client.config(Shop).now.timeout_s == 4

    with fdn.sync.Node(data_dir=":temp:", parts={"config": {"check_timeout_s": 60}}) as node:
        node.config(Shop).set(timeout_s=3)
        with fdn.sync.Client(node.endpoint, timeout=60) as client:
            assert client.config(Shop).now.timeout_s == 3
            asyncio.run(on_asyncio(node))
            eventually("the blocking client has the change", lambda: client.config(Shop).now.timeout_s == 4)
        eventually("the watch ends", lambda: all(each.name != "fdn-client" for each in threading.enumerate()))


@virtual
async def test_now_of_a_client_in_virtual_time_needs_one_get():
    async with Cluster(2) as cluster, cluster.client() as client:
        await cluster[1].config(Shop).set(timeout_s=3)
        with pytest.raises(fdn.Error, match="has not fetched the section shop"):
            _ = client.config(Shop).now
        assert await client.config(Shop).get() == client.config(Shop).now
        await cluster[1].config(Shop).set(timeout_s=4)
        await cluster.advance(1)
        assert client.config(Shop).now.timeout_s == 4
