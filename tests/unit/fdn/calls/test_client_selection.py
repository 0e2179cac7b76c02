"""`key=` and `match=` select among the clients of one node, as they do among nodes."""

import asyncio
import collections

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.calls.test_serving_clients import app  # noqa: F401
from tests.unit.fdn.services.client_workers.test_workers import blocked

KEYS = [f"order-{number}" for number in range(12)]
STEPS = range(4)
WAYS = {
    "call": lambda sender, *message, key: sender.call(*message, key=key),
    "cast": lambda sender, *message, key: sender.cast(*message, key=key),
    "event": lambda sender, *message, key: sender.publish(*message, key=key),
    "acked event": lambda sender, *message, key: sender.publish(*message, key=key, delivery="at_least_once"),
}


async def add_worker(cluster: Cluster, seen: dict, run_s: float = 0.02) -> fdn.Client:
    client = cluster.client("n1")

    async def handle(message):
        key, step = getattr(message, "payload", message)
        await asyncio.sleep(0 if step % 2 else run_s)
        seen[key].append((step, client))

    await client.serve("step", handle, concurrency=1)
    await client.subscribe("step", handle, queue="workers")
    return client


async def add_gateway(cluster: Cluster, kind: str, version: str, seen: list | None = None) -> fdn.Client:
    async def order(number=None):
        if seen is not None:
            await asyncio.sleep(0.01)
            seen.append(number)
        return kind

    client = cluster.client("n1")
    await client.serve("order", order, version=version, capabilities=[kind], concurrency=1)
    return client


def assert_in_order_at_one_client(seen: dict) -> None:
    assert {key: [step for step, _ in runs] for key, runs in seen.items()} == {key: list(STEPS) for key in KEYS}
    assert all(len({client for _, client in runs}) == 1 for runs in seen.values())


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("node", ["n1", "n2"])
@virtual
async def test_a_key_reaches_one_client_in_order(app, way, node):  # noqa: F811
    async with Cluster(2, app=app) as cluster:
        seen = collections.defaultdict(list)
        for _ in range(3):
            await add_worker(cluster, seen)
        sender = cluster.client(node)
        await sender.ping()
        await asyncio.gather(*(WAYS[way](sender, "step", [key, step], key=key) for key in KEYS for step in STEPS))
        await cluster.advance(1)
        assert_in_order_at_one_client(seen)
        assert len({runs[0][1] for runs in seen.values()}) > 1


@pytest.mark.parametrize("node", ["n1", "n2"])
@virtual
async def test_a_key_stays_with_its_unhandled_events_when_a_member_joins(node):
    async with Cluster(2) as cluster:
        seen = collections.defaultdict(list)
        for step in STEPS:
            await add_worker(cluster, seen, run_s=1)
            for key in KEYS:
                await cluster[node].publish("step", [key, step], key=key, delivery="at_least_once")
        await cluster.advance(25)
        assert_in_order_at_one_client(seen)


@pytest.mark.parametrize("options", [{}, {"policy": fdn.Policy(try_timeout_s=5)}], ids=["plain", "policy"])
@virtual
async def test_a_match_selects_among_the_clients_of_one_node(app, options):  # noqa: F811
    async with Cluster(2, app=app) as cluster:
        paper = await add_gateway(cluster, "paper", "1.0")
        await add_gateway(cluster, "live", "2.0")
        expected = {"paper": "paper", "live": "live", "version>=2": "live", "live?": "live", "!live & load<1": "paper"}
        for match, kind in expected.items():
            assert {await cluster[1].call("order", match=match, **options) for _ in range(4)} == {kind}
        for caller in (cluster[0], cluster[1], cluster.client("n1"), cluster.client("n2")):
            assert {await caller.call("order", match="live") for _ in range(4)} == {"live"}
            assert list((await caller.call_all("order", match="paper")).values()) == ["paper"]
            with pytest.raises(fdn.NotFound):
                await caller.call("order", match="paper & version>=2")
        await paper.close()
        await cluster.advance(1)
        assert await cluster[1].call("order", match="live") == "live"
        with pytest.raises(fdn.NotFound):
            await cluster[1].call("order", match="paper")


@virtual
async def test_a_blocked_client_delays_no_call_that_selects_another(app):  # noqa: F811
    async with Cluster(1, app=app) as cluster:
        paper = await add_gateway(cluster, "paper", "1.0")
        await add_gateway(cluster, "live", "2.0")
        with blocked(paper):
            waiting = asyncio.gather(*(cluster[0].call("order", match="paper") for _ in range(5)))
            await cluster.advance(2)
            assert await cluster[0].call("order", match="live", timeout=1) == "live"
        assert await waiting == ["paper"] * 5


@virtual
async def test_the_last_matching_client_finishes_its_calls_before_its_drain_ends(app):  # noqa: F811
    async with Cluster(2, app=app) as cluster:
        seen = []
        paper = await add_gateway(cluster, "paper", "1.0", seen)
        await add_gateway(cluster, "live", "2.0")
        calls = asyncio.gather(*(cluster[1].call("order", number, match="paper") for number in range(30)))
        await cluster.advance(0.05)
        await paper.drain()
        assert await calls == ["paper"] * 30
        assert seen == list(range(30))


@virtual
async def test_the_waiting_calls_of_a_frozen_client_move_with_their_keys(app):  # noqa: F811
    async with Cluster(1, app=app) as cluster:
        workers = {kind: await add_gateway(cluster, kind, "1.0") for kind in ("first", "second")}
        owner = await cluster[0].call("order", key="k")
        with blocked(workers.pop(owner)):
            sent, *waiting = [asyncio.create_task(cluster[0].call("order", key="k", timeout=60)) for _ in range(3)]
            await cluster.advance(25)
            assert [it.done() and it.result() for it in waiting] == [*workers] * 2
        assert await sent == owner


@virtual
async def test_a_key_reaches_one_client_for_all_its_names_in_any_order_of_registration():
    async with Cluster(1) as cluster:
        clients = [cluster.client() for _ in range(3)]
        for name, order in (("chat.say", clients), ("chat.reply", clients[::-1])):
            for client in order:
                await client.serve(name, lambda me=client.id: me)
        said = [await cluster[0].call("chat.say", key=key) for key in KEYS]
        assert [await cluster[0].call("chat.reply", key=key) for key in KEYS] == said
        assert len(set(said)) > 1
