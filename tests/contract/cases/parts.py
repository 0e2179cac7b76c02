"""The handles of the parts. The tests of each part cover its options."""

import pytest

import fdn
from tests.contract.app import Shop, Walker, double, idle
from tests.contract.forms import PATIENCE_S


async def case_a_task_returns_its_result(api, scene):
    run = await api.submit(double, 4, id=scene.name)
    assert await run.result() == 8
    assert (await api.tasks.get(scene.name)).id == scene.name
    with pytest.raises(fdn.Conflict):
        await api.submit(double, 5, id=scene.name)


async def case_an_actor_keeps_its_state(api, scene):
    assert [await api.actor(Walker, scene.name).step() for _ in range(2)] == [1, 2]
    assert (await api.actors.show("walker", scene.name)).key == scene.name


async def case_a_stream_stores_an_event_once(api, scene):
    name = scene.name
    await api.streams.create(name, [name])
    for is_repeated in (False, True):
        assert (await api.publish(name, 7, id="a", durable=True)).duplicate is is_repeated
    assert [event.payload async for event in api.replay(name)] == [7]
    async with await api.subscribe(name, durable="group") as events:
        assert (await events.next(PATIENCE_S)).payload == 7
    await api.streams.delete(name)


async def case_a_spawned_child_is_listed(api, scene):
    tree = await api.spawn(idle, name=scene.name)
    assert scene.name in repr(await api.children.ls())
    await tree.stop()


async def case_configuration_is_read(api, scene):
    assert await api.call("shapes.batch") == (await api.config(Shop).get()).batch == api.config(Shop).now.batch == 16


async def case_reports_are_read(api, scene):
    assert not (await api.problems.ls()).missing
    assert list(await api.healing.history()) == []
    assert await api.tuning.status() is not None
    assert await api.models.ls() == []
    assert "double" in repr(await api.code.find("double"))
    assert "shapes" in repr(await api.capacity("shapes"))
