"""A keyed message that a node refuses stays behind the older messages of its key, which that node still holds."""

import asyncio

import pytest

from fdn.messages.dispatch_outcome import DispatchOutcome
from fdn.testing import Cluster, until, virtual


@pytest.mark.parametrize("gives_back", [True, False])
@virtual
async def test_refused_casts_wait_for_the_older_casts_of_their_key(monkeypatch, gives_back):
    async with Cluster(3) as cluster:
        seen, may_end = [], asyncio.Event()

        async def handle(number):
            seen.append(number)
            await may_end.wait()

        first = cluster.client(0)
        await first.serve("s", handle, concurrency=1)
        await asyncio.sleep(1)
        for number in range(20):
            if number == 10:  # as after a thaw, the node refuses new casts before it reports on the acknowledged ones
                await asyncio.sleep(0.1)
                await cluster.client(1).serve("s", seen.append, concurrency=1)
                await asyncio.sleep(1)
                refuse = lambda *message: DispatchOutcome.REFUSED  # noqa: E731
                monkeypatch.setattr(cluster[0]._kernel.dispatcher, "accept_acked_cast", refuse)
            await cluster[2].cast("s", number, key="k", delivery="at_least_once")
        await asyncio.sleep(0.5)
        if gives_back:
            await first.close()
        may_end.set()
        await until(lambda: len(set(seen)) == 20, 60)
        assert list(dict.fromkeys(seen)) == list(range(20))
