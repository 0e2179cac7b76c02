"""Clients on devices, whose links are cut, and whose hosts lose power."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual

pytestmark = pytest.mark.timeout(120)


@virtual
async def test_keys_leave_a_serving_client_whose_host_is_unreachable():
    handled = []
    async with Cluster(1) as cluster, cluster.client() as dead, cluster.client() as successor:
        await dead.serve("drive", lambda n: None)
        cluster.partition(dead, cluster.nodes)
        await successor.serve("drive", lambda n: handled.append(n))
        await asyncio.sleep(3)
        for n in range(20):
            await cluster[0].cast("drive", n, latest=f"wheel {n}")
        await asyncio.sleep(1)
        cluster.heal()
        assert handled == [*range(20)]


@pytest.mark.parametrize("verb", ["cast", "publish"])
@pytest.mark.parametrize("direction", ["from a node", "from a client", "to a node"])
@virtual
async def test_a_message_expires_on_a_cut_link(verb, direction, caplog):
    handled = []

    async def handle(given):
        handled.append(getattr(given, "payload", given))

    async with Cluster(1) as cluster, cluster.client() as device, cluster.client() as other:
        node = cluster[0]
        sender = {"from a node": node, "from a client": other, "to a node": device}[direction]
        receiver = node if sender is device else device
        if verb == "publish":
            await receiver.subscribe("drive", handle)
        elif receiver is node:
            node.serve("drive", handle)
        else:
            await device.serve("drive", handle)
        send = getattr(sender, verb)
        await send("drive", "first")
        await asyncio.sleep(0.1)
        cluster.partition(device, cluster.nodes)
        for name, seconds in (("stale", 0.5), ("patient", 10)):
            with fdn.deadline(seconds):
                await send("drive", name)
        await asyncio.sleep(3)
        cluster.heal()
        await asyncio.sleep(0.5)
        with fdn.deadline(0.5):
            await send("drive", "fresh")
        await asyncio.sleep(1)
        assert handled == ["first", "patient", "fresh"]
    assert "dropped 1" in caplog.text


@pytest.mark.parametrize("verb", ["cast", "publish"])
@pytest.mark.parametrize(
    ("senders", "name", "warns"), [("aba", "pose", True), ("aabb", "pose", False), ("abab", "pose {}", False)]
)
@virtual
async def test_clients_that_share_a_conflation_name_cause_a_warning(verb, senders, name, warns, caplog):
    async with Cluster(1) as cluster, cluster.client() as a, cluster.client() as b:
        cluster[0].serve("pose", lambda _: None)
        for sender in senders:
            await getattr({"a": a, "b": b}[sender], verb)("pose", 1, latest=name.format(sender))
            await asyncio.sleep(0.1)
    assert ("[fdn warning latest_name_shared]" in caplog.text) is warns


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_mqtt_wildcards_cause_a_warning(is_client, caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        subscriber = client if is_client else cluster[0]
        for pattern in ("lang.c++", "chat.#general", "phone.+49", "dev/1/temp"):
            await subscriber.subscribe(pattern)
        assert "mqtt_wildcard" not in caplog.text
        for pattern in ("dev/+/temp", "dev/#", "#", "dev.+.temp", "dev.#"):
            await subscriber.subscribe(pattern)
            assert f"the subscription to {pattern}: " in caplog.text


@virtual
async def test_a_serving_client_without_a_successor_keeps_its_keys_through_a_short_cut():
    handled = {key: [] for key in "abcdefghijklmnop"}

    def handle(step):
        handled[step[0]].append(step[1])

    async with Cluster(1) as cluster, cluster.client() as device, cluster.client() as other:
        for client in (device, other):
            await client.serve("drive", handle)
        await asyncio.sleep(2)
        cluster.partition(device, cluster.nodes)
        for n in range(12):
            for key in handled:
                await cluster[0].cast("drive", [key, n], key=key)
            await asyncio.sleep(0.25)
        cluster.heal()
        await asyncio.sleep(5)
        assert handled == {key: [*range(12)] for key in handled}
