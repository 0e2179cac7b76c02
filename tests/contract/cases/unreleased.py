"""The options and mended results that the last release lacks. Move each case to its feature after the next release."""

import pytest

import fdn
from tests.contract.forms import PATIENCE_S, Inbox


async def case_a_subscriber_keeps_the_newest_event_of_each_subject(api, scene):
    seen = Inbox()
    may_end = Inbox()

    async def show(value):
        seen.put(getattr(value, "payload", value))
        await may_end.get()

    async with (
        await api.subscribe(f"{scene.name}.*", show, latest=True) as newest,
        await api.subscribe(f"{scene.name}.*") as every,
    ):
        await api.publish(f"{scene.name}.tea", "tea 0")
        assert await seen.get() == "tea 0"
        for price in range(1, 50):
            symbol = "tin" if price == 20 else "tea"
            await api.publish(f"{scene.name}.{symbol}", f"{symbol} {price}")
        assert [(await every.next(PATIENCE_S)).payload[4:] for _ in range(50)] == [*map(str, range(50))]
        for _ in range(2):
            await api.ping(*() if scene.is_client else ("n1",))
        for expected in ("tea 49", "tin 20"):
            may_end.put(None)
            assert await seen.get() == expected
        may_end.put(None)
        assert newest.pending == 0
    for options in ({"latest": "tea"}, {"latest": True, "durable": "group"}):
        with pytest.raises(fdn.ConfigError, match="latest="):
            await api.subscribe(scene.name, **options)
