import asyncio

from fdn.registry.index import Change
from fdn.registry.instance import Instance
from fdn.registry.watching import Watch, Watches
from fdn.testing import virtual


def one(service: str = "math", node: str = "a", **facts: object) -> Instance:
    return Instance(service, node, node, **facts)  # type: ignore[arg-type]


IDLE, HALF, FULL = one(load=0.0), one(load=0.5), one(load=1.0)


@virtual
async def test_a_watch_begins_with_the_current_instances():
    watch = Watches().add(Watch("math", [IDLE]))
    assert await anext(watch) == Change(None, IDLE)


@virtual
async def test_a_slow_watcher_misses_steps_but_not_the_final_state():
    watches = Watches()
    watch = watches.add(Watch("", ()))
    watches.notify([Change(None, IDLE), Change(None, one("db"))])
    watches.notify([Change(IDLE, HALF)])
    watches.notify([Change(HALF, FULL)])
    assert [await anext(watch), await anext(watch)] == [Change(None, one("db")), Change(None, FULL)]
    watches.notify([Change(FULL, HALF), Change(HALF, FULL)])  # as it was when it was read
    watches.notify([Change(FULL, None)])
    assert await anext(watch) == Change(FULL, None)


@virtual
async def test_one_service_only_and_the_end():
    watches = Watches()
    watch = watches.add(Watch("math", ()))
    reader = asyncio.create_task(anext(watch))
    await asyncio.sleep(0)
    watches.notify([Change(None, one("db"))])
    watches.notify([Change(None, IDLE)])
    assert await reader == Change(None, IDLE)
    watches.close()
    assert [change async for change in watch] == []
    assert [change async for change in watches.add(Watch("math", ()))] == []
