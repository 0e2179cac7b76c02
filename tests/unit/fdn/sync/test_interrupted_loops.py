"""An iterator whose read was interrupted never ends as if it were complete."""

import asyncio

import pytest

import fdn.sync
from fdn.testing import Cluster, virtual

app = fdn.App()


@app.task
async def slow(seconds: int) -> int:
    await asyncio.sleep(seconds)
    return seconds


@pytest.mark.timeout(120)
@pytest.mark.parametrize("begin", [lambda node: node.map(slow, [3600]), lambda node: node.kv.watch("never")])
def test_a_blocking_iterator_raises_after_an_interrupted_read(begin, monkeypatch):
    def interrupt(*_):
        monkeypatch.undo()
        raise KeyboardInterrupt

    with fdn.sync.Node(app) as node:
        items = begin(node)
        monkeypatch.setattr(fdn.sync.Node, "_wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            next(items)
        with pytest.raises(fdn.Cancelled, match="interrupted"):
            next(items)
        items.close()
        assert list(items) == []


@virtual
async def test_a_map_raises_after_a_cancelled_read():
    async with Cluster(1, app=app) as cluster:
        results = cluster[0].map(slow, [0, 10])
        assert await anext(results) == 0
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(results), 1)
        with pytest.raises(fdn.Cancelled, match="interrupted"):
            await anext(results)
        await results.aclose()
        assert [it async for it in results] == []
