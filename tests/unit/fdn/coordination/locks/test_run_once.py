import asyncio

import pytest

from fdn.testing import Cluster, virtual


@virtual
async def test_one_does_it_for_all() -> None:
    async with Cluster(2) as cluster:
        done = 0

        async def work() -> str:
            nonlocal done
            done += 1
            await asyncio.sleep(0.2)
            if done == 1:
                raise RuntimeError("the first attempt fails")
            return "ready"

        async def ask(place: int) -> bytes:
            return await cluster[place].once("init", work)

        with pytest.raises(RuntimeError):
            await ask(0)
        assert await asyncio.gather(*(ask(number % 2) for number in range(6))) == [b"ready"] * 6
        assert done == 2
