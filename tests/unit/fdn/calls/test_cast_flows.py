"""Each instance begins a client's casts in sending order, whether or not a key or `@NODE` chooses it."""

import asyncio

import pytest

from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.test_flows import PADDING, Receiver


async def instances(cluster, *receivers):
    for node, receiver in zip(cluster.nodes[-len(receivers) :], receivers, strict=True):
        await receiver.attach(node, "cast", "ledger")
    await asyncio.sleep(1)
    return receivers


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("pin", ["key", "node"])
@pytest.mark.parametrize("padding", [b"", PADDING], ids=["idle", "full"])
@virtual
async def test_pinned_and_plain_casts_keep_their_order(count, pin, padding):
    async with Cluster(3) as cluster, cluster.client(0) as client:
        receivers = await instances(cluster, *(Receiver(pause_s=0.01) for _ in range(count)))
        for number in range(400):
            is_pinned = number % 7 == 3
            target = "ledger@n3" if is_pinned and pin == "node" else "ledger"
            await client.cast(target, [number, padding], key=str(number) if is_pinned and pin == "key" else None)
            if number % 10 == 9:
                await asyncio.sleep(0.002)
        await until(lambda: sum(len(it.numbers) for it in receivers) == 400, "all casts are handled", 60)
        assert [it.numbers for it in receivers] == [sorted(it.numbers) for it in receivers]


@virtual
async def test_the_pinned_casts_of_a_hung_instance_hold_up_no_other_message():
    async with Cluster(3) as cluster, cluster.client(0) as client:
        hung, healthy = await instances(cluster, Receiver(hangs=True), Receiver())
        sent = 0
        while not cluster[0]._caller.allowances.blocker(cluster[1].id, "ledger"):
            await client.cast("ledger@n2", [sent, PADDING])
            await asyncio.sleep(0.01)
            sent += 1
        await client.cast("ledger@n2", [sent, PADDING])
        await asyncio.sleep(0.1)
        for number in range(6):
            await client.cast("ledger@n3" if number % 3 == 2 else "ledger", [number, b""])
        await client.call("ledger", [6, b""])
        assert healthy.numbers == list(range(7))
        hung.go.set()
        await until(lambda: hung.numbers == list(range(sent + 1)), "the hung instance has its casts", 30)
