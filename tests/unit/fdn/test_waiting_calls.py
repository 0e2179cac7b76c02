"""A call with `wait=` on a node whose cluster has not confirmed this version."""

import asyncio

import numpy

from fdn.testing import Cluster, virtual


@virtual
async def test_a_waiting_call_keeps_its_payload_before_the_confirmation(monkeypatch):
    async with Cluster(1) as cluster:
        node = cluster[0]
        monkeypatch.setattr(node._caller, "may_note", lambda: False)
        array = numpy.ones(3)
        call = asyncio.ensure_future(node.call("total", array, wait=True))
        await asyncio.sleep(1)
        array[:] = 5
        await node.serve("total", lambda numbers: float(numbers.sum()))
        assert await call == 3
