"""A notebook's cell that runs again replaces the handler of its earlier run."""

import ast
import asyncio
import sys

import pytest

import fdn
from fdn.testing import Cluster, virtual

HANDLER = "async def handle(value): seen.append(RUN)\n"
APP = HANDLER + "app = fdn.App('cell')\n"
START = "\nnode = await cluster.start('', app)"
# each cell, and the method that gives its handler work
CELLS = [
    (HANDLER + "client = cluster.client(0); await client.serve('s', handle)", "call"),
    (HANDLER + "client = cluster.client(0); await client.subscribe('s', handle)", "publish"),
    (HANDLER + "events = await shared.subscribe('s', handle)", "publish"),
    (HANDLER + "events = await shared.subscribe('s', handle, durable='group')", "publish"),
    ("events = await shared.subscribe('s', lambda event: seen.append(1))", "publish"),
    (HANDLER + "events = await cluster[0].subscribe('s', handle)", "publish"),
    (APP + "client = cluster.client(0); await client.work(app.task(name='s')(handle))", "submit"),
    (APP + "app.service('s')(handle)" + START, "call"),
    (APP + "app.subscribe('s')(handle)" + START, "publish"),
    (APP + "app.subscribe('s', durable='group')(handle)" + START, "publish"),
    (APP + "app.task(name='s')(handle)" + START, "submit"),
]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("cell", "method"), CELLS)
@pytest.mark.parametrize("is_renamed", [False, True])
@virtual
async def test_only_a_redefinition_replaces_the_earlier_handler(cell, method, is_renamed, monkeypatch):
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    seen = []
    async with Cluster(1) as cluster:
        if "durable" in cell:
            await cluster[0].streams.create("all", subjects=["s"])
        names = {"__name__": "__main__", "fdn": fdn, "cluster": cluster, "shared": cluster.client(0)}
        names |= {"seen": seen}
        second = cell.replace("handle", "other").replace("lambda event", "lambda it") if is_renamed else cell
        for text in (cell.replace("RUN", "0"), second.replace("RUN", "1")):
            await eval(compile(text, "<cell>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)  # noqa: S307
            await asyncio.sleep(2)
        await asyncio.gather(*(getattr(cluster.client(0), method)("s", it) for it in range(40)))
        await asyncio.sleep(2)
    assert len(seen) >= 40
    assert (seen != [1] * 40) == is_renamed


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
