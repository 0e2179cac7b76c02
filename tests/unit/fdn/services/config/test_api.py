import subprocess
import sys

from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import started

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


@virtual
async def test_watch_yields_changes_until_the_node_stops():
    async with started(1) as (_, (config,)):
        changes = config.watch()
        first = await anext(changes)
        await config.set(batch=2)
        assert (first.batch, (await anext(changes)).batch) == (1, 2)
    assert ([it async for it in changes], config.now.batch) == ([], 2)
