"""The options and mended results that the last release lacks. Move each case to its feature after the next release."""

import contextvars
import json
from asyncio import sleep
from contextlib import aclosing, contextmanager, suppress
from unittest import mock

import fdn
from tests.contract.app import Point
from tests.contract.forms import PATIENCE_S, Inbox, resolved, together


@contextmanager
def warnings():
    """Collect the ids of warnings. The log would omit a place that the node has reported for another class."""
    ids = []
    with mock.patch("fdn.warnings.log.WarningLog.warn", lambda log, kind, *_: ids.append(kind.id)):
        yield ids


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


async def case_a_block_releases_on_another_task_or_thread(api, scene):
    name = scene.name
    await api.queue(name).put("job")
    for claim in (
        api.lock(name),
        api.rwlock(name).shared(),
        api.semaphore(name, 2),
        api.election(name),
        api.queue(name),
    ):
        (hold,) = await together(claim.__aenter__)
        await claim.__aexit__(None, None, None)
        assert hold.state == "expired"
        line = await claim.look()
        assert line is None or not line.holders


async def case_an_update_keeps_the_lifetime_and_unknown_fields(api, scene):
    await api.kv.put(scene.name, '{"x": 1, "newer": true}', ephemeral=True)
    session = (await api.kv.get(scene.name)).session
    with warnings() as warned:
        assert await api.kv.update(scene.name, Point, lambda point: Point(point.x + 1)) == Point(2)
    row = await api.kv.get(scene.name)
    assert row.session == session != 0
    assert (json.loads(row.value)["newer"], warned) == (True, [])


async def case_cas_warns_when_it_makes_an_ephemeral_key_permanent(api, scene):
    with warnings() as warned:
        await api.kv.cas(scene.name, "1", revision=0, ephemeral=True)
        await api.kv.cas(scene.name, "2", expected="1", ephemeral=True)
        assert (await api.kv.get(scene.name)).session
        assert warned == []
        await api.kv.cas(scene.name, "3", expected="2")
    assert ((await api.kv.get(scene.name)).session, warned) == (0, ["ephemeral_key_made_permanent"])


async def case_a_watch_follows_a_listing(api, scene):
    for number, returns in enumerate((None, None, int)):  # the first listing is empty
        listing = await api.kv.list(scene.name, returns=returns)
        revision = await api.kv.put(scene.name, str(number))
        async with aclosing(api.kv.watch(scene.name, since=listing.revision + 1)) as changes:
            assert (await anext(changes)).revision == revision


async def case_a_deletion_has_a_count_and_a_revision(api, scene):
    revision = await api.kv.put(scene.name, "1")
    first, second = [await api.kv.delete(scene.name) for _ in range(2)]
    assert (first.count, second.count) == (1, 0)
    assert revision < first.revision <= second.revision
    with warnings() as warned:
        assert first
        assert warned == []
        is_true = bool(second)
    assert warned == (["deletion_always_true"] if is_true else [])


async def case_a_wrong_plain_type_is_refused_or_warned_of(api, scene):
    async def twice(cents: int):
        return 2 * cents

    await resolved(api.serve(scene.name, twice))
    result = None
    with warnings() as warned, suppress(fdn.BadRequest):
        result = await api.call(scene.name, "fifty")
    assert (result, warned) == (("fiftyfifty", ["wrong_plain_type"]) if scene.is_client else (None, []))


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
