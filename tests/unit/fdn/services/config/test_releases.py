import asyncio
from typing import Annotated

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import started


@virtual
async def test_releases_are_checked_everywhere_and_can_be_undone():
    class Strict(fdn.Config, name="shop"):
        batch: Annotated[int, fdn.option(le=3)] = 1

    async with started(2, parts={"config": {"releases_max": 4}}) as (cluster, (one, two)):
        strict = (await cluster.start("strict")).config(Strict)
        await one.set(batch=2, db={"pool": 20, "limit": 20})
        for values, error, text in (
            ({"batch": 4, "open": False}, fdn.ConfigError, "refused by strict"),
            ({"unset": "db.limit"}, fdn.ConfigError, "pool exceeds limit"),
            ({"bach": 1}, fdn.NotFound, "did you mean shop.batch"),
            ({"batch": 1, "node": "n9"}, fdn.NotFound, "n9"),
            ({"batch": 3, "base": 0}, fdn.Conflict, "release 1 by n1"),
            ({"banner": "x" * 200_000}, fdn.BadRequest, "release_bytes_max"),
            ({"banner": fdn.Secret("x")}, fdn.ConfigError, "would show"),
            ({}, fdn.BadRequest, "empty"),
        ):
            with pytest.raises(error, match=text):
                await two.set(**values)
        await asyncio.gather(one.set(open=False, base=0), two.set(mode="fast", base=0))
        assert (one.now.mode, two.now.open, strict.now.batch) == ("fast", False, 2)
        assert [it.path for it in await one.diff(1)] == ["shop.mode", "shop.open"]
        await two.rollback(1)
        assert (one.now.mode, one.now.db.pool) == ("safe", 20)
        await two.rollback(3)
        assert ([it.number for it in await one.history()], one.now.mode) == ([5, 4, 3, 2], "fast")
        assert len(await cluster[0].kv.list("fdn.config/releases/")) == 4
        releases = await asyncio.gather(*(one.set(cache_bytes=size) for size in range(6)))
        assert ([it.number for it in releases], two.now.cache_bytes) == ([*range(6, 12)], 5)
