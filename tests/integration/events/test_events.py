"""Events between processes: nodes with an app, and a node, a client and commands that publish and subscribe."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import fdn
from fdn.testing import NodeProcess, ProcessCluster, eventually, first_line

pytestmark = pytest.mark.slow

APP = "tests.integration.events.apps:app"


@pytest.fixture
def nodes(cluster: ProcessCluster) -> list[NodeProcess]:
    cluster.environment["FDN_EVENTS__SUBSCRIBE_TIMEOUT_S"] = "60"  # busy members confirm late
    return cluster.start(3, app=APP)


def as_member(nodes: list[NodeProcess], work: Callable[[fdn.Node], Awaitable[None]], **settings: Any) -> None:
    """Do something as a member of their cluster."""

    async def run() -> None:
        settings.setdefault("calls", fdn.settings.CallSettings(timeout_s=20))
        settings.setdefault("events", fdn.settings.EventSettings(subscribe_timeout_s=60))
        async with fdn.Node(name="here", cluster="test", join=[node.endpoint for node in nodes], **settings) as node:
            while not all(node.offers().get(other.id) for other in nodes):  # noqa: ASYNC110 - what they want comes along
                await asyncio.sleep(0.01)
            await work(node)

    asyncio.run(run())


def seen(node: NodeProcess) -> list[Any]:
    with node.client() as client:
        found: list[Any] = client.call(f"seen@{node.name}")
    return found


def streamed(node: NodeProcess) -> dict[str, int]:
    with node.client() as client:
        found: dict[str, int] = client.call("stream")
    return found


@pytest.mark.long
def test_wildcards_reach_whom_they_should_and_interest_follows_the_members(nodes: list[NodeProcess]) -> None:
    async def work(node: fdn.Node) -> None:
        assert await node.publish("orders.eu.created", 1) == 3
        assert await node.publish("orders.eu.paid", 2) == 0
        assert await node.publish("orders.created", 3) == 0

    as_member(nodes, work)
    for node in nodes:
        eventually(f"{node.name} has it", lambda node=node: seen(node) == [["orders.eu.created", 1]])  # type: ignore[misc]


@pytest.mark.long
def test_subscribed_when_subscribe_returns(nodes: list[NodeProcess]) -> None:
    async def work(node: fdn.Node) -> None:
        for number in range(10):
            async with await node.subscribe(f"reply.{number}") as subscription:
                assert subscription.unaware == ()
                with nodes[number % 3].client() as client:
                    await asyncio.to_thread(client.publish, f"reply.{number}", number)
                    event = await asyncio.wait_for(anext(subscription), 10)
                assert isinstance(event, fdn.Event)
                assert (event.payload, event.origin) == (number, nodes[number % 3].id)

    as_member(nodes, work)


@pytest.mark.long
def test_a_paused_member_is_named_as_unaware_and_unnamed_members_know_the_subscription(
    nodes: list[NodeProcess],
) -> None:
    async def work(node: fdn.Node) -> None:
        nodes[2].pause()
        subscription = await node.subscribe("a", timeout=1)
        alive = [member.name for member in node.members() if member.status in ("alive", "suspect")]
        assert "n3" in subscription.unaware or "n3" not in alive
        # On a busy machine others may not have confirmed in time either; they are named, then, and only they.
        for aware in [member for member in nodes[:2] if member.name not in subscription.unaware]:
            with aware.client() as client:
                await asyncio.to_thread(client.publish, "a", aware.name)
                event = await asyncio.wait_for(anext(subscription), 10)
            assert isinstance(event, fdn.Event)
            assert event.payload == aware.name
        nodes[2].resume()
        for node_process in nodes:  # the others learn of it as soon as they can
            await asyncio.to_thread(_publishes_until_heard, node_process, subscription)

    as_member(nodes, work)


def _publishes_until_heard(node: NodeProcess, subscription: fdn.Subscription[Any]) -> None:
    before = subscription.pending
    with node.client() as client:

        def heard() -> bool:
            client.publish("a", node.name)
            client.flush()
            return subscription.pending > before

        eventually(f"{node.name} knows of it", heard)


@pytest.mark.long
def test_a_queue_group_goes_on_when_a_member_is_killed(nodes: list[NodeProcess]) -> None:
    survivors = nodes[:2]

    async def work(node: fdn.Node) -> None:
        for number in range(300):
            assert await node.publish(f"jobs.{number}", number) == 1
            if number == 150:
                await asyncio.to_thread(nodes[2].kill)
        # What was sent before the death was noticed may be lost; afterwards nothing is.
        while any(member.name == "n3" and member.status == "alive" for member in node.members()):
            await node.publish("jobs.while", -1)
            await asyncio.sleep(0.01)
        for number in range(1000, 1300):
            assert await node.publish("jobs.after", number) == 1

    as_member(nodes, work)

    def after() -> list[list[int]]:
        return [[number for number in seen(node) if number >= 1000] for node in survivors]

    eventually("the survivors get all that came after", lambda: sum(map(len, after())) >= 300)
    got_after = after()
    assert sorted([*got_after[0], *got_after[1]]) == list(range(1000, 1300))
    assert all(got_after)  # not evenly: a view that changes meanwhile begins the turns anew
    got = [number for node in survivors for number in seen(node) if 0 <= number < 1000]
    assert len(got) == len(set(got))  # at most once
    assert len(got) >= 100  # of the first 150, a third went to the one that died


@pytest.mark.long
def test_a_slow_subscriber_holds_its_publisher_and_its_memory_stays_flat(cluster: ProcessCluster) -> None:
    (node,) = cluster.start(1, app=APP)
    count, size = 12_000, 4000

    async def work(here: fdn.Node) -> None:
        before = await here.call("memory")
        most = 0

        async def watch() -> None:
            nonlocal most
            while True:
                most = max(most, await here.call("memory"))
                await asyncio.sleep(0.05)

        watching = asyncio.create_task(watch())
        for number in range(count):
            assert await here.publish("stream.slow", {"n": number, "data": b"x" * size}) == 1
        await asyncio.to_thread(eventually, "all are handled", lambda: streamed(node)["received"] == count)
        watching.cancel()
        assert (await here.call("stream"))["disorder"] == 0
        # 48 MB went through it. Its queue is 0.4 MB, the credit window 8 MiB.
        assert most - before < 32 * 2**20, (before, most)

    as_member([node], work)


@pytest.mark.long
def test_pub_and_sub(cluster: ProcessCluster, nodes: list[NodeProcess]) -> None:
    cluster.environment |= {"FDN_CLUSTER": "test", "FDN_JOIN": nodes[0].endpoint}
    listening = cluster.spawn("sub", "news.>", "--json", "--count", "20", errors=cluster.folder / "sub")
    eventually("it is subscribed", lambda: "subscribed to news.> at n1" in (cluster.folder / "sub").read_text())
    cluster.environment["FDN_JOIN"] = nodes[1].endpoint
    done = cluster.command("pub", "news.today", '{"id": 7}', "--count", "20", "--json")
    assert (done.returncode, json.loads(done.stdout)) == (0, {"subject": "news.today", "published": 20}), done.stderr
    rows = [json.loads(first_line(listening)) for _ in range(20)]
    told = {"subject": "news.today", "payload": {"id": 7}, "origin": nodes[1].id, "missed": 0, "headers": {}}
    told["redelivered"] = False
    assert rows == [told] * 20
    assert listening.wait(60) == 0

    def gone() -> bool:
        with nodes[2].client() as client:
            return bool(client.call("fdn.node.members", channel="coordination"))

    eventually("the cluster goes on", gone)


def test_sub_ends_with_an_interrupt_and_outlives_its_node(cluster: ProcessCluster) -> None:
    first, second = cluster.start(2)
    cluster.environment |= {"FDN_CLUSTER": "test", "FDN_JOIN": first.endpoint}
    interrupted, orphaned = (
        cluster.spawn("sub", ">", "--json", "--count", "1", errors=cluster.folder / name) for name in ("one", "two")
    )
    for name in ("one", "two"):
        eventually("it is subscribed", lambda name=name: "subscribed" in (cluster.folder / name).read_text())  # type: ignore[misc]
    interrupted.send_signal(2)
    assert interrupted.wait(60) == 130
    first.kill()

    def heard() -> bool:
        with second.client() as client:
            client.publish("still", "there")
            client.flush()
        return orphaned.poll() is not None

    eventually("it hears of what is published at another node", heard)
    assert json.loads(first_line(orphaned))["payload"] == "there"
    assert orphaned.wait(60) == 0


@pytest.mark.long
def test_a_client_publishes_and_subscribes(nodes: list[NodeProcess]) -> None:
    with nodes[0].client() as one, nodes[1].client() as other:
        with one.subscribe("a.*") as subscription, one.subscribe("b.>", queue="q") as second:
            assert subscription.unaware == second.unaware == ()
            for number in range(5000):
                other.publish("a.b", number)
            other.publish("b.c", b"bytes")
            other.flush()
            got = [subscription.next(10) for _ in range(5000)]
            assert [event.payload for event in got if event is not None] == list(range(5000))
            last = second.next(10)
            assert last is not None
            assert (last.subject, last.payload) == ("b.c", b"bytes")
            assert one.call("stream@n1")["received"] == 0
        other.publish("a.b", "nobody hears")
        other.flush()
        with pytest.raises(fdn.ConfigError):
            one.subscribe("a..b")
        with pytest.raises(fdn.BadRequest):
            other.publish("fdn.x")
