"""Whom an event is sent to, and what becomes of its publisher, on whole nodes over the in-memory transport."""

import asyncio

import msgspec
import pytest

import fdn
from fdn.settings import EventSettings
from fdn.transports.channel import Channel
from tests.unit.fdn.handlers.apps import payloads
from tests.unit.fdn.harness import World, until, virtual


class Order(msgspec.Struct):
    items: int


async def sent(node: fdn.Node) -> int:
    return (await node.stats()).events.sent


async def _flood(node: fdn.Node, count: int) -> None:
    for number in range(count):
        await node.publish("a", number)


@virtual
async def test_a_node_that_cannot_be_reached_holds_nobody_up_twice():
    async with World() as world:
        first, second, third = await world.cluster(3)
        lost = await second.subscribe("a")
        other = await third.subscribe("a")
        events = next(each for each in second._data._listeners.values() if each.endpoint.endswith("events"))
        events.close()
        loop = asyncio.get_running_loop()
        started = loop.time()
        for number in range(100):
            assert await first.publish("a", number) == 1
        assert loop.time() - started < 1  # one failed attempt, and no pause between attempts
        assert await payloads(other, 100) == list(range(100))
        second._data.listen(Channel.EVENTS, events.endpoint)

        async def arrives() -> bool:
            return await first.publish("a", "again") == 2

        for _ in range(100):
            if await arrives():
                break
            await asyncio.sleep(0.1)
        assert await payloads(lost, 1) == ["again"]


@virtual
async def test_a_member_that_cannot_be_reached_has_its_turn_taken_by_another():
    async with World() as world:
        first, second, third = await world.cluster(3)
        await second.subscribe("jobs", queue="workers")
        staying = await third.subscribe("jobs", queue="workers")
        plain = await third.subscribe("jobs")
        for listener in list(second._data._transport.listeners):  # type: ignore[attr-defined]
            listener.close()  # alive, and its events channel is gone
        for number in range(10):
            assert await first.publish("jobs", number) == 1
        assert await payloads(staying, 10) == list(range(10))
        assert await payloads(plain, 10) == list(range(10))
        assert (await first.stats()).events.unreachable == 1  # after that it is not picked while it cannot be reached


@virtual
async def test_a_member_that_has_not_finished_with_what_it_has_is_passed_over():
    async with World() as world:
        first, second, third = await world.cluster(3, data={"credit_messages": 16})
        slow = await second.subscribe("jobs", queue="workers", queue_max=1)
        quick = await third.subscribe("jobs", queue="workers", queue_max=100_000)
        for number in range(2000):
            await first.publish("jobs", number)
            await asyncio.sleep(0.001)
        await until(lambda: quick.pending + slow.pending == 2000)
        assert slow.pending < 50
        got = [number for each in (slow, quick) for number in await payloads(each, each.pending)]
        assert sorted(got) == list(range(2000))


@virtual
async def test_a_full_member_on_the_publishers_own_node_is_passed_over():
    async with World() as world:
        first, second = await world.cluster(2)
        here = await first.subscribe("jobs", queue="workers", policy="drop_oldest", queue_max=3)
        there = await second.subscribe("jobs", queue="workers")
        for number in range(100):
            assert await first.publish("jobs", number) == 1
        await until(lambda: here.pending + there.pending == 100)
        assert (here.pending, here.dropped) == (3, 0)


@virtual
async def test_wait_holds_the_publisher_and_loses_nothing():
    async with World() as world:
        first, second = await world.cluster(2, data={"credit_messages": 16})
        subscription = await second.subscribe("a", queue_max=4)
        published = 0

        async def publish() -> None:
            nonlocal published
            for number in range(20_000):
                await first.publish("a", number)
                published += 1

        task = asyncio.create_task(publish())
        await asyncio.sleep(2)
        assert published < 20_000
        assert subscription.pending <= 4 + 16 + 512  # its queue, the window, and a batch by which that may be passed
        got = await payloads(subscription, 20_000)
        await task
        assert got == list(range(20_000))
        assert subscription.dropped == 0


@virtual
async def test_a_publisher_that_waits_too_long_is_notified_and_other_receivers_get_the_event():
    async with World() as world:
        first, second, third = await world.cluster(3, data={"credit_messages": 16}, calls={"timeout_s": 1.0})
        await second.subscribe("a", queue_max=1)
        other = await third.subscribe("a", queue_max=100_000)
        with pytest.raises(fdn.DeadlineExceeded, match="granted no credit before the deadline"):
            await _flood(first, 20_000)
        published = (await first.stats()).events.published
        assert await payloads(other, published) == list(range(published))
        assert other.pending == 0


@virtual
async def test_a_waiting_publish_delays_no_other():
    async with World() as world:
        first, second, third, fourth = await world.cluster(
            4, data={"credit_messages": 16}, calls={"timeout_s": 10.0}, links={"idle_close_s": 1.0}
        )
        await second.subscribe("a", queue_max=1)
        await fourth.subscribe("a", queue_max=1)
        filling = asyncio.create_task(_flood(first, 20_000))
        await asyncio.sleep(2)
        other = await third.subscribe("a")  # there is no link to it yet
        late = asyncio.ensure_future(first.publish("a", "late"))
        event = await asyncio.wait_for(anext(other), 1)
        assert isinstance(event, fdn.Event)
        assert event.payload == "late"
        for task in (filling, late):
            with pytest.raises(fdn.DeadlineExceeded):
                await task


@virtual
async def test_a_full_subscription_on_the_publishers_own_node():
    async with World() as world:
        (node,) = await world.cluster(1, calls={"timeout_s": 1.0})
        subscription = await node.subscribe("a", queue_max=2)
        assert [await node.publish("a", number) for number in range(2)] == [1, 1]
        with pytest.raises(fdn.DeadlineExceeded, match="took nothing in"):
            await node.publish("a", 2)
        publishing = asyncio.ensure_future(node.publish("a", 3))
        assert await payloads(subscription, 3) == [0, 1, 3]
        assert await publishing == 1


@virtual
async def test_an_invalid_publish_is_refused():
    async with World() as world:
        first, second = await world.cluster(2, data={"body_bytes_max": 1024})
        await second.subscribe("a")
        for subject in ("", "a..b", "a.*", "fdn.members"):
            with pytest.raises(fdn.BadRequest):
                await first.publish(subject)
        with pytest.raises(fdn.BadRequest, match=r"exceeds data\.body_bytes_max=1024"):
            await first.publish("a", b"x" * 2000)
        with pytest.raises(fdn.BadRequest, match="object cannot be sent"):
            await first.publish("a", object())


@virtual
async def test_a_key_chooses_the_member_of_a_queue_group():
    async with World() as world:
        first, *others = await world.cluster(4)
        shared = [await node.subscribe("orders", queue="q") for node in others]
        plain = await others[0].subscribe("orders")
        for key in ("a", "b", "c"):
            for number in range(6):
                assert await first.publish("orders", f"{key}{number}", key=key) in (1, 2)
        assert await payloads(plain, 18) == [f"{key}{number}" for key in "abc" for number in range(6)]
        seen = [await payloads(each, each.pending) for each in shared]
        for key in "abc":
            assert sorted(sum(one[0] == key for one in each) for each in seen) == [0, 0, 6]


@virtual
async def test_events_over_lanes_with_and_without_a_key():
    async with World() as world:
        first, second = await world.cluster(2, events=EventSettings(parallelism=3))
        subscription = await second.subscribe("a")
        for number in range(50):
            assert await first.publish("a", number, key="k") == 1
        assert await payloads(subscription, 50) == list(range(50))
        for number in range(50):
            assert await first.publish("a", number) == 1
        assert await payloads(subscription, 50) == list(range(50))
        here = await first.subscribe("a")
        assert await first.publish("a", 7, priority=2, latest="x") == 2
        assert (await payloads(here, 1), await payloads(subscription, 1)) == ([7], [7])


@virtual
async def test_a_group_that_ends_here_between_publish_and_await_is_no_error():
    async with World() as world:
        first, second = await world.cluster(2)
        here = await first.subscribe("a", lambda number: None, queue="g")  # a plain `def` gets its event at the `await`
        there = await second.subscribe("a", queue="g")
        await until(lambda: len(first._events.publisher.route("a").groups[0].nodes) == 2)
        publishing = [first.publish("a", number) for number in range(4)]
        await here.close()
        assert [await each for each in publishing] == [1] * 4
        await until(lambda: there.pending == 4)


@pytest.mark.parametrize("options", [{}, {"key": "k"}, {"key": "k", "headers": {"a": "b"}}])
@virtual
async def test_an_event_leaves_during_the_call_for_own_subscribers_and_with_a_key(options):
    async with World() as world:
        first, second = await world.cluster(2)
        own = [await first.subscribe("a"), await first.subscribe("a", queue="here")]
        others = [await second.subscribe("a"), await second.subscribe("a", queue="there")]
        await first.publish("a", 0)
        before = await sent(first)
        publishing = first.publish("a", 1, **options)
        assert [it.pending for it in own] == [2, 2]
        assert await sent(first) == before + 1
        assert await publishing == 2
        for subscription in (*own, *others):
            assert await payloads(subscription, 2) == [0, 1]


@virtual
async def test_a_key_keeps_its_member_whether_or_not_its_event_leaves_at_once():
    async with World() as world:
        nodes = await world.cluster(3)
        members = [await node.subscribe("a", queue="q") for node in (*nodes, nodes[0])]
        for options in ({}, {}, {"priority": 1}):
            for key in map(str, range(40)):
                await nodes[0].publish("a", key, key=key, **options)
        await until(lambda: sum(it.pending for it in members) == 120)
        for member in members:
            keys = await payloads(member, member.pending)
            assert {keys.count(it) for it in keys} == {3}


@virtual
async def test_a_plain_handler_that_publishes_to_itself_is_not_entered_twice():
    async with World() as world:
        (node,) = await world.cluster(1)
        steps, sends = [], []

        def handle(number: int) -> None:
            if number < 3:
                sends.append(asyncio.ensure_future(node.publish("a", number + 1)))
            steps.append(number)

        await node.subscribe("a", handle)
        await node.publish("a", 0)
        await until(lambda: len(steps) == 4)
        assert steps == [0, 1, 2, 3]


@pytest.mark.parametrize(("receiver", "options"), [(0, {}), (1, {}), (0, {"key": "k"}), (1, {"key": "k"})])
@virtual
async def test_gathered_events_keep_their_order_at_any_size(receiver, options):
    async with World() as world:
        nodes = await world.cluster(2)
        events = await nodes[receiver].subscribe("a")
        await nodes[0].publish("a", b"")
        sizes = [1, 2, nodes[0].settings.data.chunk_bytes + 1, 3, 4]
        headers = [{"first": "yes"}, None, None, None, {"last": "yes"}]
        await asyncio.gather(
            *(
                nodes[0].publish("a", bytes(size), headers=it, **options)
                for size, it in zip(sizes, headers, strict=True)
            )
        )
        assert list(map(len, await payloads(events, 6))) == [0, *sizes]


@pytest.mark.parametrize("options", [{"delivery": "at_least_once"}, {"copy": False, "headers": {"a": "b"}}])
@pytest.mark.parametrize("receiver", [0, 1])
@pytest.mark.parametrize("key", [{}, {"key": "k"}])
@virtual
async def test_a_gathered_event_stays_behind_one_with_further_options(key, receiver, options):
    async with World() as world:
        nodes = await world.cluster(2)
        seen = []

        async def handle(number: int) -> None:
            seen.append(number)

        await nodes[receiver].subscribe("a", handle)
        await nodes[0].publish("a", 0)
        await until(lambda: seen)
        # The first events open a run, which the last one must not join.
        await asyncio.gather(
            *(nodes[0].publish("a", number, **key, **(options if number == 8 else {})) for number in range(1, 10))
        )
        await until(lambda: len(seen) == 10)
        assert seen == list(range(10))


@virtual
async def test_a_plain_event_leaves_at_its_call_once_the_earlier_events_have_begun():
    async with World() as world:
        nodes = await world.cluster(2)
        events = await nodes[1].subscribe("a")
        await nodes[0].publish("a", 0)
        await nodes[0].publish("a", 1, priority=0)
        assert nodes[0].publish("a", 2).done()
        assert await payloads(events, 3) == [0, 1, 2]


@virtual
async def test_an_awaited_event_between_the_tasks_of_a_key_keeps_their_order():
    async with World() as world:
        (node,) = await world.cluster(1)
        events, _ = await node.subscribe("a"), await node.subscribe("log")
        sizes = [node.settings.data.chunk_bytes + 1, 1]
        async with asyncio.TaskGroup() as tasks:
            for size in sizes:
                tasks.create_task(node.publish("a", bytes(size), key="k"))
                await node.publish("log", size)
        assert list(map(len, await payloads(events, 2))) == sizes
