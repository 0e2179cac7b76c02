"""An accepted cast or event is handled, unless an `fdn.deadline` has passed. Each loss is counted and logged."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.settings import CallSettings, DataSettings, LinkSettings
from fdn.testing import Cluster, virtual

VERBS = pytest.mark.parametrize("verb", ["cast", "publish"])


def dropped(caplog, target):
    return sum(map(int, re.findall(rf"dropped (\d+) \w+\(s\) for '{target}'", caplog.text)))


async def receive(node, seconds, **options):
    """Handle the casts and events of `work` one by one. Return the list of the finished payloads."""
    done = []

    async def work(payload):
        await asyncio.sleep(seconds)
        done.append(payload)

    node.serve("work", work, concurrency=1)
    await node.subscribe("work", work, **options)
    return done


@pytest.mark.long(keep_one_in=4)
@VERBS
@pytest.mark.parametrize(("deadline_s", "handled"), [(None, 3), (9, 1)])
@virtual
async def test_only_an_explicit_deadline_limits_the_handling(verb, deadline_s, handled, caplog):
    async def send(sender, **options):
        for number in range(3):
            await getattr(sender, verb)("work", number, **options)

    app = fdn.App()

    @app.service("front")
    @app.subscribe("front")
    async def front(node: fdn.Node) -> None:
        await send(node)

    @app.service("upload")
    async def upload(items: AsyncIterator[int], node: fdn.Node) -> None:
        await send(node, key="k")

    @app.actor("desk")
    class Desk:
        async def act(self) -> None:
            await send(member)

    async def on_client() -> None:
        await send(client)

    async with Cluster() as cluster:
        member = await cluster.start("n1", app)
        other = await cluster.start("n2")
        client = cluster.client("n1", timeout=2)
        await client.serve("on_client", on_client)
        done = await receive(other, 6)
        ways = {
            "member": lambda: send(member),
            "client": lambda: send(client),
            "service": lambda: other.call("front"),
            "service for a client": lambda: client.call("front"),
            "handler of a cast": lambda: client.cast("front"),
            "handler of an event": lambda: other.publish("front"),
            "request stream": lambda: other.call("upload", items=[1]),
            "actor": lambda: client.actor(Desk, "a").act(),
            "handler on a client": lambda: other.call("on_client"),
        }
        for way, begin in ways.items():
            done.clear()
            caplog.clear()
            with fdn.deadline(deadline_s) if deadline_s else contextlib.nullcontext():
                await begin()
            await asyncio.sleep(20)
            assert (len(done), dropped(caplog, "work")) == (handled, 3 - handled), way


@virtual
async def test_a_clients_timeout_does_not_limit_the_subscribers_of_a_stored_event():
    async with Cluster(1) as cluster, cluster.client(timeout=2) as client:
        await client.streams.create("work", ["work"])
        done = await receive(cluster[0], 6)
        await client.publish("work", 1, durable=True)
        await asyncio.sleep(7)
        assert done == [1]


@virtual
async def test_the_reply_to_a_call_lifts_its_expiry():
    async with Cluster(1) as cluster, asyncio.TaskGroup() as tasks:
        node = cluster[0]
        done = await receive(node, 2)

        async def later():
            await asyncio.sleep(0.1)
            with fdn.deadline(10):
                await node.publish("work", 1)

        async def front():
            tasks.create_task(later())

        node.serve("front", front)
        with fdn.deadline(1):
            await node.call("front")
        await asyncio.sleep(3)
        assert done == [1]


@VERBS
@pytest.mark.parametrize("receiver", [0, 1])
@virtual
async def test_a_clients_messages_outlast_back_pressure(verb, receiver):
    async with Cluster(
        2, data=DataSettings(credit_messages=16), calls=CallSettings(timeout_s=0.1, client_calls_max=4)
    ) as cluster:
        done = await receive(cluster[receiver], 0.3, queue_max=1)
        async with cluster.client(0, timeout=60) as client:
            for number in range(60):
                await getattr(client, verb)("work", number)
        await asyncio.sleep(20)
        assert done == list(range(60))


@virtual
async def test_the_events_of_departed_clients_are_bounded(caplog):
    async with Cluster(1, links=LinkSettings(sessions_max=3)) as cluster:
        events = await cluster[0].subscribe("work", queue_max=1)
        for number in range(6):
            async with cluster.client() as client:
                await client.publish("work", number)
            await asyncio.sleep(0.1)
        assert [(await events.next(1)).payload for _ in range(4)] == [0, 3, 4, 5]
    assert dropped(caplog, "work") == 2


@pytest.mark.parametrize(("target", "match"), [("wrok", None), ("work", "gpu"), ("work@n9", None), ("wrok@n1", None)])
@virtual
async def test_refused_casts_of_a_client_are_counted_and_take_two_lines(target, match, caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        await receive(cluster[0], 0)
        for number in range(20):
            await client.cast(target, number, match=match)
        # A named member gets the cast even if it does not offer the target, and returns it.
        with pytest.raises(fdn.BadRequest if target == "wrok@n1" else fdn.NotFound):
            await client.flush()
        await asyncio.sleep(11)
        assert (await cluster[0].stats()).dispatch.dropped == dropped(caplog, "w.*?") == 20
        assert caplog.text.count("cast(s)") == 2


@VERBS
@pytest.mark.parametrize("stopped", [0, 1])
@virtual
async def test_a_stop_logs_each_unfinished_message(verb, stopped, caplog):
    async with Cluster(2, drain_timeout_s=0.5, data=DataSettings(credit_messages=16)) as cluster:
        await receive(cluster[1], 100, queue_max=1)
        for number in range(50):
            await getattr(cluster[0], verb)("work", number)
            await asyncio.sleep(0.01)
        await cluster.stop(stopped)
    assert dropped(caplog, "work") == 50


@virtual
async def test_casts_that_wait_for_a_departing_client_count_as_dropped(caplog):
    async def work(seconds):
        await asyncio.sleep(seconds)

    async with Cluster(1) as cluster, cluster.client() as client:
        service = await client.serve("work", work, concurrency=1)
        call = asyncio.ensure_future(cluster[0].call("work", 4))
        await asyncio.sleep(1)
        await cluster[0].cast("work", 0)
        await asyncio.sleep(1)
        await service.withdraw()
        await asyncio.gather(call, return_exceptions=True)
        await asyncio.sleep(1)
        assert (await cluster[0].stats()).dispatch.dropped == dropped(caplog, "work") == 1
        assert "Traceback" not in caplog.text


@virtual
async def test_a_client_logs_the_casts_that_its_handler_does_not_finish(caplog):
    async def work(seconds):
        await asyncio.sleep(1 / seconds)

    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("work", work, concurrency=1)
        await cluster[0].cast("work", 0)
        await cluster[0].cast("work", 1)
        with fdn.deadline(0.5):
            await cluster[0].cast("work", 1)
        await asyncio.sleep(11)
        assert dropped(caplog, "work") == 2
        assert "ZeroDivisionError" in caplog.text
        assert "fdn.deadline" in caplog.text
