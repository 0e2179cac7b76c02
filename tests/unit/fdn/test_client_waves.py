"""A draining node sends a crowd of clients away in waves, for which its time limit pauses."""

import asyncio

import pytest

from fdn.events.delivery.receiver import DispatchOutcome
from fdn.events.pubsub import Events
from fdn.forwarding.client_waves import ClientWaves
from fdn.testing import Cluster, virtual


@pytest.fixture(autouse=True)
def small_waves(monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_waves._WAVE_MAX", 4)


async def notices(counts, leave_after_s):
    """Run waves whose clients leave after their given times. Return when each was notified, and the spent time."""
    loop = asyncio.get_running_loop()
    began_at, notified = loop.time(), {}

    def notify(clients):
        for client in list(counts) if clients is None else clients:
            if client not in notified:
                notified[client] = round(loop.time() - began_at)
                loop.call_later(leave_after_s[client], counts.pop, client)

    waves = ClientWaves(lambda: dict(counts), notify, loop)
    await waves.run()
    return notified, round(waves.spent_s())


@virtual
async def test_the_next_clients_follow_when_earlier_ones_have_left():
    counts = {"a": 2, "b": 2, "c": 2, "large": 9, "d": 1}
    assert await notices(counts, dict.fromkeys(counts, 2)) == ({"a": 0, "b": 0, "c": 2, "large": 4, "d": 6}, 8)


@virtual
async def test_a_turn_lasts_until_the_last_messages_of_its_client_have_arrived():
    counts = {"a": 4, "b": 4}
    asyncio.get_running_loop().call_later(1, counts.update, {"a": 0})
    assert await notices(counts, {"a": 5, "b": 1}) == ({"a": 0, "b": 5}, 6)


@virtual
async def test_blocked_clients_hold_the_others_up_only_briefly():
    assert await notices({"a": 4, "b": 4}, {"a": 3600, "b": 1}) == ({"a": 0, "b": 5}, 6)


@virtual
async def test_slow_progress_admits_no_larger_wave():
    counts = dict.fromkeys("abcdef", 1) | {"g": 4}
    notified, _ = await notices(counts, {"a": 4, "b": 8, "c": 12, "d": 16, "e": 16, "f": 16, "g": 1})
    assert (notified["e"], notified["f"], notified["g"]) == (4, 8, 24)


@virtual
async def test_a_stop_whose_waves_outlast_the_drain_limit_loses_nothing():
    async def count(last: int):
        for number in range(last):
            yield number
            await asyncio.sleep(0.1)

    async with Cluster(3, drain_timeout_s=0.3) as cluster, cluster.client("n3") as sender:
        received = {f"s{number}": [] for number in range(60)}
        clients = [cluster.client("n1") for _ in range(30)]
        for client, (subject, payloads) in zip(clients * 2, received.items(), strict=True):
            await client.subscribe(subject, lambda event, payloads=payloads: payloads.append(event.payload))
        await clients[-1].serve("count", count)
        await asyncio.sleep(1)

        async def publish():
            for number in range(40):
                for subject in received:
                    await sender.publish(subject, number)
                await asyncio.sleep(0.05)

        async def read():
            return [it async for it in sender.stream("count", 40)]

        traffic = asyncio.gather(publish(), read())
        await asyncio.sleep(0.2)
        began_at = asyncio.get_running_loop().time()
        await cluster.stop(0)
        assert asyncio.get_running_loop().time() - began_at > 0.6
        assert (await traffic)[1] == list(range(40))
        await asyncio.sleep(1)
        assert all(payloads == list(range(40)) for payloads in received.values())


@virtual
async def test_the_unacknowledged_event_of_another_client_keeps_no_client_at_its_node(monkeypatch):
    take = Events.take

    def take_unless_stuck(events, event, *rest):
        return DispatchOutcome.FULL if event.to == "stuck" else take(events, event, *rest)

    monkeypatch.setattr(Events, "take", take_unless_stuck)
    async with Cluster(3, drain_timeout_s=30) as cluster:
        blocked, other = cluster.client("n1"), cluster.client("n1")
        await cluster["n3"].subscribe("*", lambda event: None)
        await other.publish("quick", 0, delivery="at_least_once")
        await blocked.publish("stuck", 0, delivery="at_least_once")
        stopping = asyncio.create_task(cluster.stop(0))
        await asyncio.sleep(3)
        assert blocked._core.formers
        assert other.node_name != "n1"
        assert not other._core.formers
        monkeypatch.setattr(Events, "take", take)
        await stopping


@virtual
async def test_a_starved_node_takes_no_slow_client_for_a_blocked_one():
    loop = asyncio.get_running_loop()

    async def starve():
        while True:
            await asyncio.sleep(0.01)
            loop.advance_clock(0.5)

    starving = asyncio.create_task(starve())
    notified, _ = await notices({"a": 4, "b": 4}, {"a": 40, "b": 1})
    starving.cancel()
    assert notified["b"] >= 40
