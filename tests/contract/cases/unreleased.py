"""The cases that do not run against the last release: it lacks their option, or they need the cluster in memory."""

import pytest

import fdn
from tests.contract.app import Point
from tests.contract.forms import PATIENCE_S, Inbox, resolved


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


async def case_call_all_returns_each_instances_reply_or_error(api, scene):
    nodes = ["n1", "n2", "n3"]
    assert await api.call_all("shapes.about", headers={"a": "b"}) == {it: [it, {"a": "b"}] for it in nodes}
    assert await api.call_all("shapes.point", 1, returns=Point, match="zone=n2") == {"n2": Point(1)}
    for error, target, payload, options in [
        (fdn.RemoteError, "shapes.fail", None, {}),
        (fdn.BadRequest, "shapes.point", "text", {}),
        (fdn.BadRequest, "shapes.point", 1, {"returns": int}),
        (fdn.DeadlineExceeded, "shapes.hang", None, {"timeout": "200ms"}),
    ]:
        results = await api.call_all(target, payload, **options)
        assert {name: isinstance(it, error) for name, it in results.items()} == dict.fromkeys(nodes, True)
    for error, target, payload, options in [
        (fdn.NotFound, "shapes.pint", 1, {}),
        (fdn.NotFound, "shapes.point", 1, {"match": "zone=n9"}),
        (fdn.BadRequest, "shapes.point", 1, {"match": "zone=="}),
        (fdn.BadRequest, "shapes.point@n1", 1, {}),
        (fdn.BadRequest, 5, 1, {}),
        (fdn.BadRequest, "shapes.point", 1, {"headers": {"a": 1}}),
        (fdn.BadRequest, "shapes.point", object(), {}),
    ]:
        with pytest.raises(error):
            await api.call_all(target, payload, **options)
    await resolved(api.serve(scene.name, lambda: "own"))
    assert await api.call_all(scene.name) == {api.id if scene.is_client else api.node_name: "own"}


async def case_a_deletion_equals_its_count(api, scene):
    await api.kv.put(scene.name, "1")
    first, second = [await api.kv.delete(scene.name) for _ in range(2)]
    assert (first, bool(first), second, bool(second)) == (1, True, 0, False)
