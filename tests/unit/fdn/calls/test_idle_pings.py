"""The pings that idle clients cost their node."""

import asyncio

from fdn.forwarding.client_liveness import ClientLiveness
from fdn.testing import Cluster, virtual


@virtual
async def test_many_idle_clients_share_a_rate_of_pings(monkeypatch):
    asked, ask = [], ClientLiveness._send_ping
    monkeypatch.setattr("fdn.forwarding.client_liveness._PINGS_PER_S", 2)
    monkeypatch.setattr(ClientLiveness, "_send_ping", lambda self: asked.append(self) or ask(self))
    async with Cluster(1) as cluster:
        for _ in range(8):
            await cluster.client().serve("echo", lambda it: it)
        await asyncio.sleep(12)
    assert len(set(asked)) == 8
    assert len(asked) <= 2 * 12 + 8
