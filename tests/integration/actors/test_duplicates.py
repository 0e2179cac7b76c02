"""Each return of a member ends the duplicates of actors without saved state."""

import asyncio
import itertools

import pytest

import fdn
from fdn.testing import Cluster, until, virtual

app = fdn.App("chat")
numbers = itertools.count()


@app.actor("room")
class Room:
    def __init__(self) -> None:
        self.number = next(numbers)

    async def which(self) -> int:
        return self.number


async def objects(node: fdn.Node) -> list[int]:
    return await asyncio.gather(*(node.actor("room", key).which() for key in range(18)))


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("rank", range(3), ids=["lowest id", "middle id", "highest id"])
@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "cut"])
@virtual
async def test_one_object_remains_after_each_return(rank, is_paused):
    async with Cluster(3, app=app) as cluster:
        others = sorted(cluster.nodes, key=lambda it: it.id)
        absent = others.pop(rank)
        for _ in range(2):
            before = await objects(absent)
            await cluster.advance(12)
            cluster.partition([absent])
            if is_paused:
                cluster.pause(absent)
            await until(lambda: all("dead" in [it.status for it in node.members()] for node in others), "dead", 60)
            during = await objects(others[0])
            cluster.heal()
            cluster.resume(absent)
            await cluster.settle()
            await cluster.advance(2)
            after = await objects(absent)
            assert [await objects(node) for node in others] == [after, after]
            assert set(after) <= {*before, *during}, "no actor has lost both of its objects"
