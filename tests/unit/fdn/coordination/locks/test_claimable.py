import asyncio

from fdn.testing import Cluster, virtual


@virtual
async def test_one_object_serves_many_tasks() -> None:
    async with Cluster(1) as cluster:
        lock, order = cluster[0].lock("x", timeout=30.0), []

        async def work(number: int) -> None:
            async with lock as hold:
                order.append(hold.token)
                await asyncio.sleep(0.1)

        await asyncio.gather(*map(work, range(5)))
        assert order == sorted(set(order))
        assert await lock.look() is None
        hold = await lock.try_acquire()
        assert hold is not None
        assert await lock.try_acquire() is None
        line = await lock.look()
        assert line is not None
        assert (line.held, line.waits) == (1, 0)
        assert repr(hold) == f"<lock 'x' token={hold.token} safe>"
        assert await hold.release()
        assert await hold.release(), "it says the same again"
