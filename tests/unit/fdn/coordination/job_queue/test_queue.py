import asyncio

import pytest

from fdn.errors import BadRequest, DeadlineExceeded
from fdn.testing import Cluster, virtual
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_each_item_is_dealt_with_by_one_and_in_order() -> None:
    async with Cluster(2) as cluster:
        got: list[bytes] = []

        async def take(place: int) -> None:
            for _ in range(5):
                async with cluster[place].queue("jobs", timeout=30.0) as item:
                    got.append(item.value)

        takers = [asyncio.create_task(take(place)) for place in (0, 1)]
        for number in range(10):
            await cluster[0].queue("jobs").put(str(number))
        await asyncio.gather(*takers)
        assert sorted(got) == [b"%d" % number for number in range(10)]
        assert await cluster[1].queue("jobs").size() == 0
        with pytest.raises(BadRequest, match="type int"):
            await cluster[0].queue("jobs").put(7)  # type: ignore[arg-type]


@virtual
async def test_an_unfinished_job_is_handed_out_again() -> None:
    async with three_voters() as cluster:
        queue = cluster[0].queue("jobs")
        for value in ("one", "two"):
            await queue.put(value)
        with pytest.raises(ValueError, match="no"):
            async with queue:
                raise ValueError("no")
        lost = await cluster[1].queue("jobs", ttl=2.0).acquire()
        assert (lost.value, lost.attempt) == (b"one", 2)
        cluster.kill(1)
        held = await queue.acquire()
        assert held.value == b"two"
        again = await queue.acquire(timeout=10.0)
        assert (again.value, again.attempt) == (b"one", 3)
        with pytest.raises(DeadlineExceeded):
            await queue.acquire(timeout=1.0)
