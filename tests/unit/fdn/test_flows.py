"""Order, isolation and bounds of flows, for members and clients, with local and remote receivers."""

import asyncio
import contextlib
import logging

import pytest

import fdn
from fdn.settings import DataSettings
from fdn.testing import Cluster, until, virtual
from tests.doubles.plain_clients import omit_feature

PLACES = ("local", "remote")
PADDING = bytes(200_000)
FLOOD_BYTES_MAX = 160 * 1024 * 1024


class Receiver:
    """Records the numbers that it gets. It hangs until `go` is set."""

    def __init__(self, hangs: bool = False, pause_s: float = 0.0) -> None:
        self.numbers: list[int] = []
        self.go = asyncio.Event()
        self._pause_s = pause_s
        if not hangs:
            self.go.set()

    async def take(self, message: tuple[int, bytes]) -> None:
        await self.go.wait()
        self.numbers.append(message[0])
        if self._pause_s:
            await asyncio.sleep(self._pause_s)

    async def attach(self, node: fdn.Node, verb: str, name: str) -> None:
        if verb == "cast":
            node.serve(name, self.take, concurrency=1)
        else:
            await node.subscribe(name, self.take)


@contextlib.asynccontextmanager
async def sender_at(cluster, kind, monkeypatch):
    await asyncio.sleep(1)  # for the records
    if kind == "member":
        yield cluster[0]
        return
    if kind == "plain client":
        omit_feature(monkeypatch, "flows")
    async with cluster.client(0) as client:
        yield client


async def flood(send, target, padding=PADDING, **options) -> int:
    """Send until the sender is made to wait in vain. Return the number of accepted messages."""
    for number in range(FLOOD_BYTES_MAX // max(len(padding), 1500)):
        try:
            await send(target(number) if callable(target) else target, [number, padding], **options)
        except fdn.DeadlineExceeded:
            return number
        if number % 16 == 0:
            await asyncio.sleep(0.001)
    raise AssertionError("the queues have no limit")


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize("verb", ["cast", "publish"])
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", ["member", "client"])
@pytest.mark.parametrize("padding", [PADDING, bytes(3_000_000)], ids=["medium", "large"])
@virtual
async def test_a_hung_receiver_stops_only_its_own_senders_and_loses_nothing(verb, place, kind, padding, monkeypatch):
    async with Cluster(2) as cluster:
        node = cluster[PLACES.index(place)]
        hung, healthy = Receiver(hangs=True), Receiver()
        await hung.attach(node, verb, "ticks")
        await healthy.attach(node, verb, "orders")
        node.serve("price", lambda: 4)
        async with sender_at(cluster, kind, monkeypatch) as sender:
            send = getattr(sender, verb)
            if (kind, place, len(padding)) == ("client", "remote", 3_000_000):
                monkeypatch.setattr(f"{__name__}.FLOOD_BYTES_MAX", 2 * FLOOD_BYTES_MAX)
            accepted = await flood(send, "ticks", padding)
            for number in range(100):
                await send("orders", [number, padding if number % 10 == 0 else b""])
            await until(lambda: len(healthy.numbers) == 100)
            assert await sender.call("price") == 4
            assert healthy.numbers == list(range(100))
            hung.go.set()
            await until(lambda: len(hung.numbers) >= accepted)
            await send("ticks", [accepted, b""])
            await until(lambda: len(hung.numbers) > accepted)
            assert hung.numbers == list(range(accepted + 1))
        await asyncio.sleep(2)
        for each in cluster.nodes:
            assert not each._data.flows._accounts
            assert not each._clients.get().queues.backlogs


@virtual
async def test_small_events_with_ever_new_subjects_share_the_flow_of_their_subscription(monkeypatch):
    async with Cluster(2) as cluster:
        hung, healthy = Receiver(hangs=True), Receiver()
        await cluster[1].subscribe("ticks.*", hung.take, queue_max=10)
        await healthy.attach(cluster[1], "publish", "orders")
        async with sender_at(cluster, "client", monkeypatch) as client:
            accepted = await flood(client.publish, "ticks.{}".format, bytes(8000))
            await client.publish("orders", [0, b""])
            await until(lambda: healthy.numbers)
            hung.go.set()
            await until(lambda: len(hung.numbers) == accepted)
            assert hung.numbers == list(range(accepted))


@pytest.mark.parametrize("kind", ["client", "plain client"])
@virtual
async def test_a_full_node_does_not_delay_the_same_events_for_other_nodes(kind, monkeypatch):
    async with Cluster(3) as cluster:
        hung, healthy = Receiver(hangs=True), Receiver()
        await hung.attach(cluster[1], "publish", "ticks")
        await healthy.attach(cluster[2], "publish", "ticks")
        async with sender_at(cluster, kind, monkeypatch) as client:
            await flood(cluster[0].publish, "ticks")
            healthy.numbers.clear()
            for number in range(20):
                await client.publish("ticks", [number, PADDING])
            await until(lambda: len(healthy.numbers) == 20)
            assert healthy.numbers == list(range(20))


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_plain_client_gets_the_capacity_of_a_flow_and_then_back_pressure(verb, monkeypatch):
    async with Cluster(2) as cluster:
        hung = Receiver(hangs=True)
        await hung.attach(cluster[1], verb, "ticks")
        async with sender_at(cluster, "plain client", monkeypatch) as client:
            accepted = await flood(getattr(client, verb), "ticks")
            hung.go.set()
            await until(lambda: len(hung.numbers) == accepted)
            assert hung.numbers == list(range(accepted))


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize("verb", ["cast", "publish"])
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", ["member", "client"])
@virtual
async def test_a_slow_receiver_paces_its_sender_without_a_timeout(verb, place, kind, monkeypatch):
    async with Cluster(2) as cluster:
        slow = Receiver(pause_s=0.1)
        await slow.attach(cluster[PLACES.index(place)], verb, "ticks")
        async with sender_at(cluster, kind, monkeypatch) as sender:
            for number in range(200):
                await getattr(sender, verb)("ticks", [number, bytes(600_000)])
                await asyncio.sleep(0.01)
            assert len(slow.numbers) > 30
            await until(lambda: len(slow.numbers) == 200, timeout_s=300)
            assert slow.numbers == list(range(200))


@virtual
async def test_a_handler_that_casts_to_its_own_full_service_does_not_wait_for_itself():
    async with Cluster(1) as cluster:
        seen = []

        async def crawl(data: bytes) -> None:
            seen.append(len(data))
            for _ in range(0 if data else 120):
                await cluster[0].cast("crawl", bytes(1_000_000))

        cluster[0].serve("crawl", crawl, concurrency=1)
        await cluster[0].cast("crawl", b"")
        await until(lambda: len(seen) == 121)


@virtual
async def test_an_urgent_cast_overtakes_the_backlog_of_a_flow_with_priorities():
    async with Cluster(2, data=DataSettings(credit_messages=16)) as cluster:
        cluster[1]._data.flows._is_lowered = False
        slow = Receiver(pause_s=0.01)
        await slow.attach(cluster[1], "cast", "ticks")
        await asyncio.sleep(1)
        for number in range(2000):
            await cluster[0].cast("ticks", [number, bytes(10_000 if number < 100 else 0)], priority=-1)
        await asyncio.sleep(0.5)
        await cluster[0].cast("ticks", [-1, b""], priority=1)
        await until(lambda: -1 in slow.numbers)
        assert slow.numbers.index(-1) < 1000


@virtual
async def test_a_clients_messages_keep_their_order_while_the_link_opens():
    async with Cluster(2) as cluster, cluster.client(0) as client:
        seen = []
        cluster[1].serve("first", lambda number: seen.append(number))
        cluster[1].serve("second", lambda number: seen.append(number))
        cluster[1].serve("count", lambda: len(seen))
        await asyncio.sleep(1)
        cluster.slow(0, 1, 0.02)
        for number in range(200):
            await client.cast(("first", "second")[number % 2], number, key="k" if number % 7 == 0 else None)
            await asyncio.sleep(0.001 * (number < 190))
        assert await client.call("count") == 200
        assert seen == list(range(200))


@virtual
async def test_a_call_waits_behind_the_casts_to_a_full_service(monkeypatch):
    class Ledger(Receiver):
        async def count(self) -> int:
            return len(self.numbers)

    async with Cluster(2) as cluster:
        ledger = Ledger(hangs=True)
        cluster[1].serve("ledger", ledger, concurrency=1)
        async with sender_at(cluster, "client", monkeypatch) as client:
            accepted = await flood(client.cast, "ledger.take")
            with pytest.raises(fdn.DeadlineExceeded):
                await client.call("ledger.count")
            asyncio.get_running_loop().call_later(1, ledger.go.set)
            assert await client.call("ledger.count") == accepted


@virtual
async def test_calls_that_give_up_behind_a_waiting_cast_leave_nothing_behind(monkeypatch):
    async with Cluster(2) as cluster:
        await Receiver(hangs=True).attach(cluster[1], "cast", "ticks")
        async with sender_at(cluster, "client", monkeypatch) as client:
            await flood(cluster[0].cast, "ticks")
            await client.cast("ticks", [0, b""])
            for _ in range(20):
                with pytest.raises(fdn.DeadlineExceeded):
                    await client.call("ticks", [0, b""], timeout=0.1)
            await asyncio.sleep(1)
            assert cluster[0]._clients.get().queues.count == 1


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_latest_conflates_in_the_client_and_at_its_node(verb, monkeypatch):
    async with Cluster(2) as cluster:
        hung = Receiver(hangs=True)
        await hung.attach(cluster[1], verb, "ticks")
        async with sender_at(cluster, "client", monkeypatch) as client:
            await flood(getattr(cluster[0], verb), "ticks")
            for number in range(-100, 0):
                await getattr(client, verb)("ticks", [number, b""], latest="price")
                if number % 10 == 0:
                    await asyncio.sleep(0.01)
            await asyncio.sleep(1)
            assert cluster[0]._clients.get().queues.count == 2  # the first value is being sent
            assert client.superseded > 50
            hung.go.set()
            await until(lambda: hung.numbers[-1:] == [-1])


@pytest.mark.parametrize("kind", ["member", "client"])
@virtual
async def test_casts_avoid_a_full_instance(kind, monkeypatch):
    async with Cluster(3) as cluster:
        hung, healthy = Receiver(hangs=True), Receiver()
        await hung.attach(cluster[1], "cast", "ticks")
        await healthy.attach(cluster[2], "cast", "ticks")
        async with sender_at(cluster, kind, monkeypatch) as sender:
            for number in range(600):
                await sender.cast("ticks", [number, PADDING])
                await asyncio.sleep(0.005)
            await until(lambda: len(healthy.numbers) > 500)
            hung.go.set()
            await until(lambda: len(hung.numbers) + len(healthy.numbers) == 600)


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_acknowledged_messages_to_a_hung_receiver_stop_no_other_messages(verb, monkeypatch):
    async with Cluster(2) as cluster:
        hung, healthy = Receiver(hangs=True), Receiver()
        await hung.attach(cluster[1], verb, "ticks")
        await healthy.attach(cluster[1], verb, "orders")
        async with sender_at(cluster, "member", monkeypatch) as member:
            send = getattr(member, verb)
            await flood(send, "ticks", delivery="at_least_once")
            await send("orders", [0, b""], delivery="at_least_once", confirm=True)
            await send("orders", [1, b""])
            await until(lambda: healthy.numbers == [0, 1])


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_frozen_node_delays_no_message_for_other_nodes(verb, monkeypatch):
    async with Cluster(3, preset="wan") as cluster:
        frozen, healthy = Receiver(), Receiver()
        await frozen.attach(cluster[1], verb, "ticks")
        await healthy.attach(cluster[2], verb, "orders")
        async with sender_at(cluster, "client", monkeypatch) as client:
            send = getattr(client, verb)
            await send("ticks", [0, b""])
            await until(lambda: frozen.numbers)
            cluster.pause(1)
            for number in range(1, 100):
                await send("ticks", [number, PADDING])
            await send("orders", [0, b""])
            await until(lambda: healthy.numbers, timeout_s=1)
            cluster.resume(1)
            await until(lambda: len(frozen.numbers) == 100)
            assert frozen.numbers == list(range(100))


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_thawed_node_drops_the_messages_of_a_client_that_has_moved(verb, caplog):
    async with Cluster(3, preset="wan") as cluster, cluster.client(0) as client:
        receiver = Receiver()
        await receiver.attach(cluster[2], verb, "ticks")
        await asyncio.sleep(1)
        await getattr(client, verb)("ticks", [0, b""])
        await until(lambda: receiver.numbers)
        cluster.pause(0)
        for number in range(1, 120):
            with contextlib.suppress(fdn.Error):
                await getattr(client, verb)("ticks", [number, b""])
            await asyncio.sleep(0.1)
        assert client.node_name != "n1"
        with caplog.at_level(logging.WARNING):
            cluster.resume(0)
            await asyncio.sleep(15)
        assert receiver.numbers == sorted(receiver.numbers)
        assert receiver.numbers[-1] == 119


@virtual
async def test_a_message_that_is_read_after_the_fences_verdict_is_dropped_and_counted():
    async with Cluster(2) as cluster, cluster.client(0) as client:
        receiver = Receiver()
        await receiver.attach(cluster[0], "publish", "ticks")
        await client.flush()
        for session in cluster[0]._data._sessions.open_sessions():
            session.has_moved = session.is_client
        for number in range(3):
            await client.publish("ticks", [number, b""])
        await until(lambda: cluster[0]._recorder.drops.count == 3)
        assert not receiver.numbers


@virtual
async def test_a_client_leaves_a_draining_node_only_behind_its_waiting_events(monkeypatch):
    async with Cluster(3) as cluster:
        receiver = Receiver(hangs=True)
        await receiver.attach(cluster[2], "publish", "ticks")
        async with sender_at(cluster, "client", monkeypatch) as client:
            accepted = await flood(client.publish, "ticks")
            stopping = asyncio.create_task(cluster.stop(0))
            await asyncio.sleep(0.3)
            receiver.go.set()
            await client.publish("ticks", [accepted, b""])
            await stopping
            await until(lambda: len(receiver.numbers) > accepted)
            assert receiver.numbers == list(range(accepted + 1))


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_healed_cut_delivers_no_message_that_the_client_has_overtaken(verb):
    async with Cluster(3) as cluster, cluster.client(0) as client:
        receiver = Receiver()
        await receiver.attach(cluster[2], verb, "ticks")
        await asyncio.sleep(2)
        await getattr(client, verb)("ticks", [0, b""])
        await until(lambda: receiver.numbers)
        cluster.partition(0, [client, 1, 2])
        for number in range(1, 90):
            with contextlib.suppress(fdn.Error):
                await getattr(client, verb)("ticks", [number, b""])
            await asyncio.sleep(0.1)
        assert client.node_name != "n1"
        cluster.heal()
        await asyncio.sleep(15)
        assert receiver.numbers == sorted(receiver.numbers)
        assert receiver.numbers[-1] == 89


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("verb", ["cast", "publish"])
@pytest.mark.parametrize("next_node", ["n1", "n2"])
@virtual
async def test_the_backlog_of_a_broken_connection_does_not_arrive_after_newer_messages(verb, next_node, monkeypatch):
    async with Cluster(3) as cluster, cluster.client(0) as client:
        receiver = Receiver(hangs=True, pause_s=0.01)
        await receiver.attach(cluster[2], verb, "ticks")
        await asyncio.sleep(2)
        send = getattr(client, verb)
        accepted = await flood(send, "ticks")
        receiver.go.set()
        monkeypatch.setattr(client._core.connection.addresses, "next_round", lambda: [cluster[next_node].endpoint])
        cluster.disconnect(0, client)
        await until(lambda: client.connections == 2)
        for number in range(accepted, accepted + 20):
            await send("ticks", [number, b""])
        await asyncio.sleep(5)
        assert receiver.numbers == sorted(receiver.numbers)
        assert receiver.numbers[-20:] == list(range(accepted, accepted + 20))
        assert len(receiver.numbers) + cluster[0]._recorder.drops.count == accepted + 20


@virtual
async def test_busy_tasks_of_one_client_share_batches():
    async with Cluster(1) as cluster, cluster.client(0) as client:
        receiver = Receiver()
        await receiver.attach(cluster[0], "publish", "ticks")
        link = client._core.connection.links["events"]
        await client.flush()
        frames = []
        next_frame = link.next_frame
        link.next_frame = lambda now: frames.append(frame := next_frame(now)) or frame

        async def send():
            for number in range(5000):
                await client.publish("ticks", [number, b""])

        await asyncio.gather(send(), send(), send())
        await until(lambda: len(receiver.numbers) == 15_000)
        assert sum(map(bool, frames)) < 300
