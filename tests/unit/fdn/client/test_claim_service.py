"""Clients under contention. tests/contract/ compares each verb with a node's."""

import asyncio
import concurrent.futures

import pytest

import fdn


def test_tasks_that_share_one_object_take_turns_and_leave_a_barrier_together(agreeing):
    async def work(client, things, log):
        for thing in things:
            async with thing:
                row = await client.kv.get(repr(type(thing)))
                await client.kv.cas(repr(type(thing)), "", revision=row.modified if row else 0)
        async with client.barrier("claim_service", 3), things[0]:
            log.append("inside")
        log.append("left")

    async def main():
        async with fdn.Client(agreeing.endpoint, timeout=30) as client:
            things, log = [client.lock("claim_service"), client.semaphore("claim_service", 1)], []
            await asyncio.gather(*(work(client, things, log) for _ in range(3)))
            assert log == ["inside"] * 3 + ["left"] * 3

    asyncio.run(main())


def test_threads_share_a_sequence(agreeing):
    with fdn.sync.Client(agreeing.endpoint) as client, concurrent.futures.ThreadPoolExecutor(4) as pool:
        sequence = client.sequence("claim_service", block=3)
        assert sorted(pool.map(lambda _: sequence.next(), range(12))) == [*range(1, 13)]


def test_a_wait_sees_a_later_write_and_a_watch_ends_with_its_client(agreeing):
    with fdn.sync.Client(agreeing.endpoint) as client:
        row = client.kv.wait("later", lambda row: row or not client.kv.put("later", "x"))
        watches = client.kv.watch("later", since=row.modified), client.election("claim_service").observe()
        assert next(watches[0]).now == row
        assert next(watches[1]) is None
    for watch in watches:
        with pytest.raises(fdn.Error, match="closed"):
            next(watch)


def test_a_closed_client_stops_renewing_its_leadership(agreeing):
    async def main():
        async with fdn.Client(agreeing.endpoint) as client:
            leadership = await client.election("closed").acquire()
            await client.ping("coordination")
        await asyncio.wait_for(leadership.wait_lost(), 30)

    asyncio.run(main())


def test_no_renewal_reopens_a_closed_client_or_keeps_it_from_another_loop(agreeing):
    async def use(name):
        async with client:
            await client.kv.put(name, "", ephemeral=True)
            await client.lock(name).acquire()
            await client.ping("coordination")
        async with asyncio.timeout(10):
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    client = fdn.Client(agreeing.endpoint, timeout=30)
    for name in ("first loop", "second loop"):
        asyncio.run(use(name))
    assert client.connections == 2
