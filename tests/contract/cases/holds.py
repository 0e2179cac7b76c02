"""Locks, semaphores, elections, barriers and queues."""

from contextlib import aclosing, suppress

import pytest

import fdn
from tests.contract.forms import together


async def exclusive_claims(api, name):
    """Yield each primitive in a state in which it admits one holder."""
    yield api.lock(name)
    yield api.rwlock(name).exclusive()
    yield api.semaphore(name, 1)
    yield api.election(name)
    await api.queue(name).put("job")
    yield api.queue(name)


async def case_a_block_holds_and_releases_also_after_try_acquire(api, scene):
    token = 0
    for tried in (False, True):
        async for claim in exclusive_claims(api, scene.name):
            assert scene.name in repr(claim)
            async with await claim.try_acquire() if tried else claim as hold:
                assert await claim.try_acquire() is None
                assert (await claim.look()).holders[0].token == hold.token > token
                await api.kv.put(scene.name, "", guard=hold)
                assert hold.name == scene.name
                assert hold.state != "expired"
                token = hold.token
            assert hold.state == "expired"


async def case_a_lock_is_acquired_and_released(api, scene):
    lock = api.lock(scene.name)
    result = await lock.acquire()
    hold = lock if result is True else result  # a client of 0.6.0 returns True
    with pytest.raises((fdn.DeadlineExceeded, fdn.NoQuorum)):  # a slow request also ends the wait
        await together(lambda: api.lock(scene.name).acquire(timeout=0.05))
    assert await hold.release() is True
    async with api.lock(scene.name) as later:
        assert later.token > hold.token


async def case_one_lock_object_serves_its_users_in_turn(api, scene):
    lock = api.lock(scene.name)

    async def count():
        async with lock:
            before = await api.kv.get(scene.name, returns=int) or 0
            await api.kv.put(scene.name, str(before + 1))
            return before

    assert sorted(await together(count, count, count)) == [0, 1, 2]


async def case_readers_and_permits_are_shared(api, scene):
    name = scene.name
    async with api.rwlock(name).shared(), api.rwlock(name).shared():
        assert await api.lock(name).try_acquire() is None
    async with api.semaphore(name, 1):
        with pytest.raises(fdn.Conflict):
            await api.semaphore(name, 3).try_acquire()
        await api.semaphore(name, 1).resize(2)
        async with api.semaphore(name, 1):
            assert await api.semaphore(name, 1).try_acquire() is None


async def case_a_failed_item_moves_to_the_dead_letters(api, scene):
    queue = api.queue(scene.name, tries=1)
    await queue.put("job")
    with suppress(KeyError):
        async with queue as item:
            assert (item.value, item.attempt) == (b"job", 1)
            raise KeyError
    assert [await verb() for verb in (queue.size, queue.retry_failed, queue.size)] == [0, 1, 1]


async def case_an_observer_sees_the_leader(api, scene):
    async with api.election(scene.name, value="a") as leadership, aclosing(api.election(scene.name).observe()) as seen:
        assert (await anext(seen)).value == b"a"
        await leadership.proclaim("b")
        assert (await anext(seen)).value == b"b"
    await leadership.wait_lost()
    assert await api.election(scene.name).leader() is None


async def case_a_barrier_opens_for_each_full_round(api, scene):
    async with api.barrier(scene.name, 1) as meeting:
        pass
    one, other = await together(api.barrier(scene.name, 2).wait, api.barrier(scene.name, 2).wait)
    assert one == other > meeting.token


async def case_a_block_releases_on_another_task_or_thread(api, scene):
    name = scene.name
    await api.queue(name).put("job")
    for claim in (
        api.lock(name),
        api.rwlock(name).shared(),
        api.semaphore(name, 2),
        api.election(name),
        api.queue(name),
    ):
        (hold,) = await together(claim.__aenter__)
        await claim.__aexit__(None, None, None)
        assert hold.state == "expired"
        line = await claim.look()
        assert line is None or not line.holders
