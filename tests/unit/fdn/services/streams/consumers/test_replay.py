import asyncio
import contextlib
import datetime

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ordering


@virtual
async def test_streams_merge_by_time_from_any_start_and_at_any_speed():
    async with ordering() as cluster:
        node, now = cluster[0], asyncio.get_running_loop().time
        await node.streams.create("users", ["users.>"])
        for number, subject in enumerate(["orders.a", "users.a", "orders.b", "users.b"]):
            node._journal.write("config", str(number), "changed")
            await node.publish(subject, number)
            await cluster.advance(1)
        (entry,) = (await node._port.send("fdn.journal.read", {"subject": "1"}, 5))["entries"]
        for pattern, options, numbers, seconds in [
            (">", {"since": "3.5s", "until": 1.5}, [1, 2], 0),
            (">", {"since": f"journal:{entry['id']}"}, [1, 2, 3], 0),
            (">", {"since": "now"}, [], 0),
            ("orders.>", {"from_sequence": 2}, [2], 0),
            ("*.a", {"speed": 1}, [0, 1], 1),
            (">", {"speed": 2}, [0, 1, 2, 3], 1.5),
        ]:
            began = now()
            assert [it.payload async for it in node.replay(pattern, **options)] == numbers
            assert now() - began == pytest.approx(seconds, abs=0.1)
        for options in [{"from_sequence": 1}, {"speed": 0}, {"payload": str}]:
            with pytest.raises(fdn.BadRequest):
                await anext(node.replay(**options))


@virtual
async def test_a_replay_ends_or_follows_and_never_skips_silently():
    async with ordering(events=[1], events_max=2) as cluster:
        node = cluster[0]
        async for event in node.replay():
            await node.publish("orders.new", event.payload + 1)
        events = node.replay(follow=True)
        assert [(await anext(events)).payload for _ in range(2)] == [1, 2]
        waiting = asyncio.ensure_future(anext(events))
        await cluster.advance(7)
        await node.publish("orders.new", 3)
        assert (await waiting).sequence == 3
        for number in range(4):
            await node.publish("orders.new", number)
        with pytest.raises(fdn.NotFound, match="removed the events 4 to 5"):
            await anext(events)


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_following_replay_reads_a_later_stream_and_outlasts_it(is_client):
    async def follow():
        async for event in (client if is_client else node).replay("*.a", follow=True):
            seen.append(event.subject)  # noqa: PERF401

    async with ordering() as cluster, cluster.client() as client:
        node, seen = cluster[0], []
        following = asyncio.create_task(follow())
        await cluster.advance(1)
        await node.streams.create("users", ["users.>"])
        await node.publish("users.a")
        await cluster.advance(12)
        await node.streams.delete("users")
        await cluster.advance(1)
        await node.publish("orders.a")
        await cluster.advance(6)
        assert (seen, following.done()) == (["users.a", "orders.a"], False)
        following.cancel()


@virtual
async def test_a_following_replay_raises_if_retention_overtakes_it_in_a_later_stream():
    async with ordering() as cluster:
        node = cluster[0]
        events = node.replay("*.a", follow=True)
        first = asyncio.ensure_future(anext(events))
        await cluster.advance(1)
        await node.streams.create("users", ["users.>"], events_max=1)
        await node.publish("users.a", 1)
        await first
        for number in (2, 3):
            await node.publish("users.a", number)
        with pytest.raises(fdn.NotFound, match="retention has removed"):
            await anext(events)


@virtual
async def test_a_replay_from_beyond_the_end_warns(caplog):
    async with ordering(events=[1]) as cluster:
        for start, warns in ((2, False), (3, True)):
            assert [it async for it in cluster[0].replay("orders.>", from_sequence=start)] == []
            assert ("stream orders ends at 1" in caplog.text) == warns


@virtual
async def test_the_datetime_of_an_event_selects_exactly_that_event():
    async with ordering() as cluster:
        node, tick = cluster[0], datetime.timedelta(microseconds=1)
        for number in range(20):
            await asyncio.sleep(0.0100003)
            await node.publish("orders.new", number)
        for event in [it async for it in node.replay()]:
            at = datetime.datetime.fromtimestamp(event.at, datetime.UTC)
            assert [it.payload async for it in node.replay(since=at, until=at)] == [event.payload]
            assert event.payload not in [it.payload async for it in node.replay(since=at + tick)]


@pytest.mark.parametrize("options", [{"follow": True}, {"speed": 0.1}])
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_replay_goes_on_after_a_cancelled_read(is_client, options):
    async with ordering() as cluster, cluster.client() as client:
        for number in range(3):
            await cluster[0].publish("orders.new", number)
            await cluster.advance(1)
        events, seen = (client if is_client else cluster[0]).replay("orders.>", **options), []
        while len(seen) < (4 if "follow" in options else 3):
            try:
                seen.append((await asyncio.wait_for(anext(events), 1)).payload)
            except TimeoutError:
                await cluster[0].publish("orders.new", 3)
        assert seen == [0, 1, 2, 3][: len(seen)]
        assert "follow" in options or [it async for it in events] == []


@virtual
async def test_a_following_replay_whose_reads_time_out_finds_new_streams_and_ends_at_until():
    async with ordering() as cluster:
        node = cluster[0]
        await node.publish("orders.new", "order")
        (first,) = [it async for it in node.replay()]
        events, seen = node.replay(follow=True, until=first.at + 20), []
        alone = node.replay("orders.>", follow=True, until=first.at + 20)
        assert await anext(events) == await anext(alone)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 1)
        await node.streams.create("users", ["users.>"])
        await node.publish("users.new", "user")
        for _ in range(30):
            for replay in (events, alone):
                with contextlib.suppress(TimeoutError, StopAsyncIteration):
                    seen.append((await asyncio.wait_for(anext(replay), 0.5)).payload)
        assert seen == ["user"]
        assert await asyncio.wait_for(anext(alone, None), 0.5) is None
