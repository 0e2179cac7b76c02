import subprocess
import sys

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import Shop, started

PROGRAM = """
import multiprocessing, fdn
from tests.unit.fdn.services.config.shop import Shop, report

with fdn.sync.Node(parts={"config": {"check_timeout_s": 60}}, calls=fdn.settings.CallSettings(timeout_s=90)) as node:
    for number, method in enumerate(("fork", "spawn"), 3):
        here, there = multiprocessing.Pipe()
        multiprocessing.get_context(method).Process(target=report, args=(node.config(Shop), there), daemon=True).start()
        here.send(True), here.recv()
        node.config(Shop).set(timeout_s=number, key=method)
        here.send(True), print(*here.recv()), here.send(False)
"""


def test_forked_and_spawned_workers_see_changes(pytestconfig):
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=pytestconfig.rootpath, timeout=100)
    assert printed == b"3.0 fork\n4.0 spawn\n"


def test_a_clients_watch_reports_a_new_secret_and_survives_outages(monkeypatch):
    with fdn.sync.Node(parts={"config": {"check_timeout_s": 60}}) as node:
        node.config(Shop)
        with fdn.sync.Client(node.endpoint, timeout=60) as client:
            config, ask = client.config(Shop), client._ask_node
            changes, outages = config.watch(), [fdn.Unreachable("lost"), fdn.NotFound("restarting")]

            async def failing(*request):
                if outages:
                    raise outages.pop()
                return await ask(*request)

            first = next(changes)
            config.override(key="rotated")
            monkeypatch.setattr(client, "_ask_node", failing)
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
