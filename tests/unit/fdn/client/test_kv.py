"""The sessions and limits of a client's requests to the store."""

import math
import subprocess
import sys

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.client.intercepting import intercept


@virtual
async def test_changes_are_numbered_in_a_session_that_is_replaced_when_it_is_old_or_gone():
    async with Cluster(1) as cluster:
        client = cluster.client()
        sent = intercept(client)

        async def numbers():
            await client.kv.put("k", "v", timeout=math.inf)
            assert sent[-1][1]["timeout_s"] == 3600, "a node refuses more"
            return sent[-1][1]["sequence"], sent[-1][1]["acknowledged"]

        assert [await numbers(), await numbers()] == [(1, 0), (2, 1)]
        await client.call("fdn.session.close", {"session": sent[-1][1]["session"]}, channel="coordination")
        with pytest.raises(fdn.Conflict, match="has ended"):
            await numbers()
        assert await numbers() == (1, 0)
        await cluster.advance(301)
        assert await numbers() == (1, 0)


@virtual
async def test_a_watch_outlasts_an_outage_but_no_refusal():
    async with Cluster(1) as cluster:
        client, errors = cluster.client(), [fdn.Denied("no"), fdn.DeadlineExceeded("late"), fdn.NoQuorum("cut")]
        intercept(client, lambda request, _: request == "fdn.kv.watch" and errors.pop())
        with pytest.raises(fdn.Denied):
            await anext(client.kv.watch())


def test_plain_keys_and_locks_load_no_heavy_module(agreeing):
    script = f"""
import sys, fdn.sync
with fdn.sync.Client({agreeing.endpoint!r}, timeout=30) as client, client.lock("light") as lock:
    client.kv.put("light", "", guard=lock)
    assert client.kv.list("light") and client.kv.delete("light")
print({{"asyncio", "msgspec", "logging"}} & {{*sys.modules}})
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60) == "set()\n"
