"""A burst of casts reaches a serving client in runs, and each cast arrives as if it had travelled alone."""

import asyncio
import collections
import contextvars

import msgspec
import pytest

import fdn
from fdn.forwarding.client_jobs import ClientJobs
from fdn.testing import Cluster, virtual

CASTS = [(number, {"part": f"{number // 150}"} if number % 450 < 300 else {}) for number in range(900)]


@pytest.fixture
def singles(monkeypatch):
    """Collect the messages that a node sends to a serving client one by one."""
    sent, send = [], ClientJobs._send
    monkeypatch.setattr(ClientJobs, "_send", lambda *arguments: sent.append(arguments[1]) or send(*arguments))
    return sent


@pytest.mark.parametrize("sender", ["client", "far client", "member"])
@virtual
async def test_a_burst_costs_the_node_no_jobs_and_is_counted(sender, singles):
    seen = []

    async def job(number: int, context: fdn.ClientContext) -> None:
        seen.append((number, context.caller))

    async with Cluster(2) as cluster, cluster.client(0) as near, cluster.client(1) as far, cluster.client(0) as server:
        side = {"client": near, "far client": far, "member": cluster[1]}[sender]
        await server.serve("job", job)
        await asyncio.sleep(2)
        await side.call("job", 0)
        await side.cast_many("job", range(1, 1000))
        await side.call("job", 1000)
        assert seen == [(number, seen[0][1]) for number in range(1001)]
        assert len(singles) < 10
        assert cluster[0]._dispatcher.stats().services["job"].casts == 999


@pytest.mark.parametrize("node", [0, 1])
@virtual
async def test_each_cast_of_a_run_keeps_its_own_headers(node, singles):
    seen = []

    async def job(number: int, context: fdn.ClientContext) -> None:
        seen.append((number, dict(context.headers)))
        context.headers["changed"] = "by an earlier handler"

    async with Cluster(2) as cluster, cluster.client(0) as sender, cluster.client(node) as server:
        await server.serve("job", job)
        await asyncio.sleep(2)
        for _ in range(2):  # the first burst teaches the node its route
            seen.clear()
            singles.clear()
            for number, headers in CASTS:
                await sender.cast("job", number, headers=headers)
            await asyncio.sleep(1)
            assert seen == CASTS
        assert (len(singles) < 10) == (node == 0)


@virtual
async def test_a_run_overtakes_no_call_that_waits_at_the_node():
    seen = []

    async def job(number: int) -> None:
        seen.append(number)
        await asyncio.sleep(0.01)

    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as server:
        await server.serve("job", job, concurrency=1)
        await sender.call("job", 0)
        calls = [asyncio.create_task(sender.call("job", number)) for number in range(1, 5)]
        await asyncio.sleep(0.015)
        await sender.cast_many("job", range(5, 20))
        await asyncio.gather(*calls, sender.call("job", 20))
        assert seen == list(range(21))


@virtual
async def test_several_clients_share_a_run():
    shares = collections.Counter()
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as one, cluster.client() as two:
        for server in (one, two):
            await server.serve("job", lambda number, server=server: shares.update([server.id]))
        while len(shares) < 2:  # a client that has been silent would get a ping first
            await sender.call("job", {"number": 0})
        shares.clear()
        await sender.cast_many("job", [{"number": 1}] * 100)
        await asyncio.sleep(1)
        assert list(shares.values()) == [50, 50]


@virtual
async def test_a_hung_handler_loses_no_cast_and_delays_no_other_service():
    async def hang(number: int) -> None:
        await asyncio.Future()

    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as server:
        service = (await server.serve("hang", hang, concurrency=2))._service
        await server.serve("other", lambda: "replied")
        await sender.cast("hang", 0)
        await asyncio.sleep(0.1)
        await sender.cast_many("hang", range(2000))
        assert await sender.call("other", timeout=1) == "replied"
        assert (service.running, service.queued, service.dropped) == (2, 1999, 0)


@virtual
async def test_an_undecodable_cast_costs_no_other_of_its_run():
    seen = []
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as server:
        service = (await server.serve("job", lambda number: seen.append(number)))._service
        await sender.call("job", 0)
        await sender.cast_many("job", [1, 2, msgspec.Raw(b"\xa2\xff\xff"), 3])
        await sender.call("job", 4)
        assert (seen, service.dropped) == ([0, 1, 2, 3, 4], 1)


@pytest.mark.parametrize("at", [1, 5])
@pytest.mark.parametrize("act", ["sets", "raises", "suspends", "yields", "cancels"])
@virtual
async def test_no_cast_of_a_run_affects_or_delays_the_next_one(act, at):
    variable, seen = contextvars.ContextVar("variable", default="unset"), []

    async def job(number: int) -> None:
        seen.append((number, variable.get(), asyncio.current_task().cancelling()))
        if number != at:
            return
        if act == "sets":
            variable.set("set")
        elif act == "raises":
            raise ValueError(number)
        elif act == "cancels":
            asyncio.current_task().cancel()
        else:
            await asyncio.sleep(60 if act == "suspends" else 0)

    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as server:
        await server.serve("job", job, concurrency=4)
        await sender.call("job", 0)
        await sender.cast_many("job", range(1, 300))
        await sender.call("job", 300, timeout=1)
        assert seen == [(number, "unset", 0) for number in range(301)]


@virtual
async def test_the_casts_of_a_run_use_the_whole_concurrency_and_no_more():
    begun = []

    async def job(number: int) -> None:
        begun.append(number)
        await asyncio.sleep(number and 10)

    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as server:
        await server.serve("job", job, concurrency=8)
        await sender.call("job", 0)
        await sender.cast_many("job", range(1, 30))
        await asyncio.sleep(1)
        assert begun == list(range(9))
