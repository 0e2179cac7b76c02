"""A notebook's cell that runs again warns while the handler of its earlier run still gets work."""

import ast
import asyncio
import sys

import pytest

import fdn
from fdn.testing import Cluster, virtual

HANDLER = "async def handle(value): ...\n"
APP = HANDLER + "app = fdn.App('cell')\n"
START = "\nnode = await cluster.start('', app)"
# each cell, and the statement that ends its handler
CELLS = [
    (HANDLER + "client = cluster.client(0); await client.serve('s', handle)", "await client.close()"),
    (HANDLER + "client = cluster.client(0); await client.subscribe('s', handle)", "await client.close()"),
    (HANDLER + "events = await shared.subscribe('s', handle)", "await events.close()"),
    ("events = await shared.subscribe('s', lambda event: None)", "await events.close()"),
    (HANDLER + "events = await cluster[0].subscribe('s', handle)", "await events.close()"),
    (APP + "client = cluster.client(0); await client.work(app.task(name='t')(handle))", "await client.close()"),
    (APP + "app.service('s')(handle)" + START, "await node.stop()"),
    (APP + "app.subscribe('s')(handle)" + START, "await node.stop()"),
    (APP + "app.task(name='t')(handle)" + START, "await node.stop()"),
]


@pytest.mark.parametrize(("cell", "end"), CELLS)
@virtual
async def test_only_an_earlier_handler_that_still_runs_causes_the_warning(cell, end, monkeypatch, caplog):
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    async with Cluster(1) as cluster:
        names = {"__name__": "__main__", "fdn": fdn, "cluster": cluster, "shared": cluster.client(0)}

        async def run(text):
            await eval(compile(text, "<cell>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)  # noqa: S307
            await asyncio.sleep(1)

        for text in (cell, end, cell):
            await run(text)
        assert "old_handler_runs" not in caplog.text
        await run(cell)
        assert "old_handler_runs" in caplog.text


@virtual
async def test_a_notebook_serves_an_object_whose_getattr_raises_another_error(monkeypatch):
    class Table:
        def __getattr__(self, name):
            raise AttributeError(name) if name.startswith("__fdn") else KeyError(name)

        def size(self):
            return 1

    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    async with Cluster(1) as cluster:
        cluster[0].serve("table", Table())
        assert await cluster[0].call("table.size") == 1
