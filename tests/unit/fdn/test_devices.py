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
@pytest.mark.parametrize("receiver", ["n1", "n2", "client"])
@virtual
async def test_each_client_has_its_own_conflation_names(verb, receiver):
    async with Cluster(2) as cluster, cluster.client("n1") as a, cluster.client("n1") as b:
        seen, home = [], cluster.client("n2") if receiver == "client" else cluster[receiver]

        async def handle(pose: str) -> None:
            await asyncio.sleep(5)
            seen.append(pose)

        if verb == "publish":
            await home.subscribe("pose", handle)
        elif (serving := home.serve("pose", handle, concurrency=1)) is not None:
            await serving
        await cluster.advance(1)
        for pose in ("a0", "a1", "b1", "a2", "b2"):
            await getattr({"a": a, "b": b}[pose[0]], verb)("pose", pose, latest="pose")
            await asyncio.sleep(0.1)
        await cluster.advance(30)
        assert seen == ["a0", "a2", "b2"]


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_mqtt_wildcards_are_refused(is_client):
    async with Cluster(1) as cluster, cluster.client() as client:
        subscriber = client if is_client else cluster[0]
        for pattern in ("lang.c++", "chat.#general", "phone.+49", "dev/1/temp"):
            await subscriber.subscribe(pattern)
        for pattern in ("dev/+/temp", "dev/#", "#", "dev.+.temp", "dev.#"):
            for options in ({}, {"durable": "group"}):
                with pytest.raises(fdn.ConfigError, match="a wildcard of MQTT"):
                    await subscriber.subscribe(pattern, **options)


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
