"""The options and mended results that the last release lacks. Move each case to its feature after the next release."""

from tests.contract.forms import PATIENCE_S, Inbox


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
