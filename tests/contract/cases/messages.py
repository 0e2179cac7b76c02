"""Calls, streams, casts, events and services."""

import contextvars
import inspect
from asyncio import sleep
from contextlib import aclosing

import pytest

import fdn
from tests.contract.app import Point, Shapes
from tests.contract.forms import PATIENCE_S, Inbox, resolved


async def case_members_are_listed(api, scene):
    for verb in (api.members, api.reachable, api.neighbours):
        listing = verb()
        scene.differs("`members`, `reachable` and `neighbours` need `await`", inspect.isawaitable(listing))
        assert {"n1", "n2"} - {api.node_name} <= {member.node_name for member in await resolved(listing)}
    members = await resolved(api.members())
    assert (api.node_name, api.node_id) in [(member.name, member.node_id) for member in members]
    assert "<td>n2</td>" in members._repr_html_()
    assert "://" in api.endpoint
    scene.differs("`id` is the `node_id`", api.id == api.node_id)
    member = () if scene.is_client else ("n1",)
    assert await api.ping(*member, timeout=PATIENCE_S) >= 0


async def case_messages_take_headers_and_match(api, scene):
    ids = {member.name: member.node_id for member in await resolved(api.members())}
    async with await api.subscribe(scene.name, payload=str) as events:
        for node in ("n1", "n2", "n2", "n1"):
            options = {"match": f"zone={node}", "headers": {"a": "b"}}
            assert await api.call("shapes.about", **options) == [node, {"a": "b"}]
            assert [item async for item in api.stream("shapes.about", **options)] == [[node, {"a": "b"}]]
            assert await api.cast("shapes.tell", scene.name, **options) is None
            event = await events.next(PATIENCE_S)
            assert (event.payload, event.headers, event.node_name, event.node_id) == (node, {"a": "b"}, node, ids[node])
    with fdn.headers({"tenant": "a"}):
        assert (await api.call("shapes.about"))[1] == {"tenant": "a"}
    assert (await api.call("shapes.about"))[1] == {}


async def case_replies_have_the_wanted_type(api, scene):
    assert await api.call("shapes.point", 1) == {"x": 1, "y": b""}
    assert await api.call("shapes.point", 1, returns=Point, retry=fdn.Retry(retries=1)) == Point(1)
    assert await api.call("shapes.total", items=range(4)) == 6
    assert [it async for it in api.stream("shapes.points", 2, returns=Point)] == [Point(0), Point(1)]
    async with aclosing(api.stream("shapes.points", 100, returns=Point)) as points:
        assert await anext(points) == Point(0)
    assert [point async for point in points] == []
    assert await api.proxy(Shapes, "shapes").point(3) == Point(3)
    assert [it async for it in api.proxy(Shapes, "shapes").points(1)] == [Point(0)]


async def case_failed_calls_and_streams_raise_alike(api, scene):
    for error, target, payload, options in [
        (fdn.BadRequest, "shapes.point", "text", {}),
        (fdn.BadRequest, "shapes.point", 1, {"returns": int}),
        (fdn.BadRequest, "shapes.point", 1, {"match": "zone=="}),
        (fdn.BadRequest, "shapes.point", 1, {"headers": {"a": 1}}),
        (fdn.BadRequest, "shapes.point", 1, {"timeout": "soon"}),
        (fdn.NotFound, "shapes.point", 1, {"match": "zone=moon"}),
        (fdn.NotFound, "shapes.absent", None, {}),
        (fdn.RemoteError, "shapes.fail", None, {}),
        (fdn.DeadlineExceeded, "shapes.hang", None, {"timeout": "20ms"}),
    ]:
        with pytest.raises(error):
            await api.call(target, payload, **options)
        with pytest.raises(error):
            await anext(api.stream(target, payload, **options))
    with pytest.raises(fdn.BadRequest) as remote:
        await api.call("shapes.point@n2", "text")
    assert remote.value.node_name == "n2"
    assert remote.value.node_id.startswith("n2")


async def case_a_cast_to_no_service(api, scene):
    raised = False
    try:
        await api.cast(scene.name)
    except fdn.NotFound:
        raised = True
    scene.differs(
        "A plain send knows its receivers, so `publish` counts them, and a `cast` to none raises before `flush`", raised
    )


async def case_a_subscription_yields_events_of_its_type(api, scene):
    async with await api.subscribe(f"{scene.name}.*", payload=str) as events:
        assert (events.pattern, events.queue) == (f"{scene.name}.*", "")
        await api.publish(f"{scene.name}.a", 7)  # dropped: not a str
        receivers = await api.publish(f"{scene.name}.b", "text", headers={"c": "d"})
        scene.differs(
            "A plain send knows its receivers, so `publish` counts them, and a `cast` to none raises before `flush`",
            {1: True, None: False}[receivers],
        )
        assert not await api.flush()
        event = await anext(events)
        assert (event.subject, event.payload, event.headers) == (f"{scene.name}.b", "text", {"c": "d"})
        assert await events.next(0.001) is None
    assert [event async for event in events] == []


async def case_a_subscription_runs_its_handler(api, scene):
    inbox = Inbox()

    async def handler(value):
        inbox.put(value)

    async with await api.subscribe(scene.name, handler):
        await api.publish(scene.name, 7)
        value = await inbox.get()
    assert getattr(value, "payload", value) == 7
    scene.differs(
        "A handler of `subscribe` without annotations receives", "the payload" if value == 7 else type(value).__name__
    )


async def case_a_served_function_answers(api, scene):
    async def twice(cents: int):
        return [2 * cents, (await api.call("shapes.about"))[1]]

    await resolved(api.serve(scene.name, twice))
    cents, _ = await api.call(scene.name, 50)
    assert cents == 100


async def case_many_casts_arrive(api, scene):
    subjects = [f"{scene.name}.{number}" for number in range(3)]
    async with await api.subscribe(f"{scene.name}.*") as events:
        assert await api.cast_many("shapes.tell", subjects) is None
        assert sorted([(await events.next(PATIENCE_S)).subject for _ in subjects]) == subjects


async def case_handlers_run_at_once_keep_the_order_of_a_key_and_drain(api, scene):
    begun = Inbox()
    may_end = Inbox()
    ended = []

    def payload_of(value):
        return getattr(value, "payload", value)

    async def handler(value):
        begun.put(payload_of(value))
        await may_end.get()
        ended.append(payload_of(value))

    subscription = await api.subscribe(scene.name, handler, concurrency=3, ordered_by=lambda it: payload_of(it)[0])
    for payload in ("a1", "a2", "b1"):
        await api.publish(scene.name, payload)
    assert {await begun.get(), await begun.get()} == {"a1", "b1"}
    for _ in range(3):
        may_end.put(None)
    await subscription.drain()
    assert sorted(ended, key=lambda it: it[0]) == ["a1", "a2", "b1"]
    assert subscription.pending == 0


async def case_each_message_begins_in_a_clean_context(api, scene):
    tenant = contextvars.ContextVar("tenant", default=None)
    seen = Inbox()

    def plain(value):
        found = tenant.get()
        tenant.set("an earlier message")
        seen.put(found)

    async def waiting(value):
        found = tenant.get()
        tenant.set("an earlier message")
        await sleep(0)
        seen.put(found if tenant.get() == "an earlier message" else "the handler has lost its own value")

    in_order = {"concurrency": 2, "ordered_by": lambda _: "one key"}
    for number, (handler, options) in enumerate([(plain, {}), (waiting, {}), (waiting, in_order)]):
        name = f"{scene.name}{number}"
        await resolved(api.serve(name, handler))
        async with await api.subscribe(name, handler, **options):
            for send in (api.publish, api.cast, api.call) * 3:
                await send(name, 1)
            assert [await seen.get() for _ in range(9)] == [None] * 9


async def case_latest_replaces_the_values_that_wait_for_a_slow_handler(api, scene):
    seen = Inbox()
    may_end = Inbox()

    async def show(value):
        seen.put(getattr(value, "payload", value))
        await may_end.get()

    async def send_prices(send, wait_queued):
        await send(scene.name, "tea 0", latest="tea")
        assert await seen.get() == "tea 0"
        for price in range(1, 50):
            symbol = "tin" if price == 20 else "tea"
            await send(scene.name, f"{symbol} {price}", latest=symbol)
        await wait_queued()
        for expected in ("tea 49", "tin 20"):
            may_end.put(None)
            assert await seen.get() == expected
        may_end.put(None)

    async def after_casts():
        await api.call(f"{scene.name}probe")

    await resolved(api.serve(f"{scene.name}probe", lambda: None))
    await resolved(api.serve(scene.name, show, concurrency=1))
    await send_prices(api.cast, after_casts)

    async with await api.subscribe(f"{scene.name}probe") as probes:

        async def after_events():
            await api.publish(f"{scene.name}probe")
            await probes.next(PATIENCE_S)

        async with await api.subscribe(scene.name, show):
            await send_prices(api.publish, after_events)
