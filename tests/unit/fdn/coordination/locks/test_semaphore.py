import asyncio

import pytest

from fdn.errors import Conflict, DeadlineExceeded
from fdn.testing import Cluster, virtual


@virtual
async def test_a_semaphore_limits_concurrent_holders() -> None:
    async with Cluster(2) as cluster:
        inside = most = 0

        async def work(place: int) -> None:
            nonlocal inside, most
            async with cluster[place].semaphore("api", 3, timeout=60.0):
                inside += 1
                most = max(most, inside)
                await asyncio.sleep(0.1)
                inside -= 1

        await asyncio.gather(*(work(number % 2) for number in range(10)))
        assert most == 3


@virtual
async def test_a_semaphore_can_be_resized() -> None:
    async with Cluster(1) as cluster:
        semaphore = cluster[0].semaphore("api", 2)
        both = await cluster[0].semaphore("api", 2, take=2).acquire()
        with pytest.raises(Conflict, match="a size of 2, not 3"):
            await cluster[0].semaphore("api", 3).try_acquire()
        assert await semaphore.try_acquire() is None
        await semaphore.resize(3)
        third = await cluster[0].semaphore("api", 7).try_acquire()
        assert third is not None
        with pytest.raises(DeadlineExceeded):
            await semaphore.acquire(timeout=1.0)
        await both.release()
        assert await semaphore.try_acquire() is not None
