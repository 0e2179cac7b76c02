import asyncio

import pytest

import fdn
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


@virtual
async def test_work_without_a_result_runs_once() -> None:
    async with Cluster(1) as cluster, cluster.client() as client:
        runs = []

        async def work() -> None:
            runs.append(1)

        assert [await it.once("tables", work) for it in (client, cluster[0])] == [b"", b""]
        assert runs == [1]


@virtual
async def test_finished_work_is_not_repeated_if_its_result_is_refused():
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.BadRequest):
            await cluster[0].once("migrate", lambda: 42)
        assert await cluster[0].once("migrate", pytest.fail) == b""
