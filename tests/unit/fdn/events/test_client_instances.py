"""A subscribing client is an instance: it gets its share and its keys, and its at-least-once events follow it."""

import asyncio
import collections
import itertools

import pytest

import fdn
from fdn.events.interest_index import InterestIndex, Place
from fdn.messages.offers import Interest, Subscriber
from fdn.settings import DeliverySettings, EventSettings
from fdn.testing import Cluster, virtual

ONCE = {"delivery": "at_least_once"}


def publisher_of(cluster: Cluster, name: str):
    return cluster.client(name.split()[-1]) if name.startswith("client") else cluster[name]


async def client_at(cluster: Cluster, node: str) -> fdn.Client:
    """Return a client of one node that knows the other members."""
    client = cluster.client(node)
    await client.connect()
    await cluster.advance(1)
    return client


def recorder(seen: list, name: object = None, run_s: float = 0.0):
    async def handle(number: int) -> None:
        await asyncio.sleep(run_s)
        seen.append(number if name is None else (name, number))

    return handle


async def publish_for(seconds: float, publisher, keys: int = 1, **options) -> int:
    for number in range(count := int(seconds * 50)):
        await publisher.publish("orders", number, key=f"k{number % keys}", **options)
        await asyncio.sleep(0.02)
    return count


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("sender", ["n1", "n3", "client of n2"])
@pytest.mark.parametrize("options", [{}, ONCE])
@pytest.mark.parametrize("kind", ["plain", "keyed", "balanced"])
@virtual
async def test_equal_members_get_equal_shares_however_they_are_spread(sender, options, kind):
    async with Cluster(3, services={"*": fdn.Policy()} if kind == "balanced" else {}) as cluster:
        seen, publisher = [], publisher_of(cluster, sender)
        members = [cluster["n1"], cluster["n1"], *map(cluster.client, ["n1"] * 3 + ["n2"] * 2 + ["n3"])]
        for name, member in enumerate(members):
            await member.subscribe("orders", recorder(seen, name), queue="billing")
        count = 2400 if kind == "keyed" else 400
        for number in range(count):
            await publisher.publish("orders", number, key=str(number) if kind == "keyed" else None, **options)
        await cluster.advance(5)
        shares = collections.Counter(name for name, _ in seen)
        assert len(seen) == count
        assert all(share == pytest.approx(count / 8, rel=0.2 if kind == "keyed" else 0.04) for share in shares.values())


@pytest.mark.parametrize("options", [{}, ONCE])
@pytest.mark.parametrize("run_s", [0.0, 0.05])
@virtual
async def test_a_key_stays_with_its_client_in_a_move(options, run_s):
    async with Cluster(3) as cluster:
        seen = []
        for name, node in enumerate(["n1", "n1", "n1", "n2"]):
            await (await client_at(cluster, node)).subscribe("orders", recorder(seen, name, run_s), queue="billing")
        publishing = asyncio.create_task(publish_for(12, cluster["n3"], keys=20, **options))
        await cluster.advance(3)
        await cluster.stop("n1")
        count = await publishing
        await cluster.advance(20)
        assert len({(name, number % 20) for name, number in seen}) == 20
        for key in range(20):
            assert [number for _, number in seen if number % 20 == key] == list(range(key, count, 20))


async def inflict(fault: str, cluster: Cluster, client: fdn.Client) -> None:
    if fault == "kill":
        cluster.kill("n1")
    elif fault == "freeze":
        cluster.pause("n1")
        await cluster.advance(25)
        cluster.resume("n1")
    elif fault == "cut":
        cluster.partition("n1")
        await cluster.advance(25)
        cluster.heal()
    elif fault == "cut client":
        cluster.cut("n1", client)
    elif fault == "reset":
        cluster.disconnect("n1", client)
    else:
        await cluster.stop("n1")


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("fault", ["kill", "freeze", "cut", "cut client", "reset", "stop"])
@pytest.mark.parametrize(("queue", "has_neighbours"), [("", False), ("", True), ("billing", False)])
@virtual
async def test_at_least_once_events_follow_their_client(fault, queue, has_neighbours, caplog):
    async with Cluster(3) as cluster:
        seen, client = [], await client_at(cluster, "n1")
        await client.subscribe("orders", recorder(seen, run_s=0.01), queue=queue)
        for node in cluster.nodes if has_neighbours else ():
            await node.subscribe("orders", recorder([]))
        publishing = asyncio.create_task(publish_for(32, cluster["n3"], **ONCE))
        await cluster.advance(1)
        await inflict(fault, cluster, client)
        count = await publishing
        await cluster.advance(20)
        assert (list(dict.fromkeys(seen)) if queue else seen) == list(range(count))
        assert not cluster["n3"]._acked_delivery._for_clients._copies
        if not has_neighbours:
            assert await cluster["n3"].flush() == 0
            assert "gave up" not in caplog.text


@pytest.mark.parametrize("fault", ["kill", "reset"])
@pytest.mark.parametrize("sender", ["n2", "client of n2"])
@virtual
async def test_a_groups_events_wait_for_its_only_member_during_a_slow_failover(fault, sender):
    async with Cluster(2) as cluster:
        seen, client, publisher = [], await client_at(cluster, "n1"), publisher_of(cluster, sender)
        await client.subscribe("orders", recorder(seen), queue="billing")
        publishing = asyncio.create_task(publish_for(8, publisher, **ONCE))
        await cluster.advance(1)
        await inflict(fault, cluster, client)
        for node in cluster.nodes:
            cluster.cut(node, client)
        await cluster.advance(5)
        cluster.heal()
        count = await publishing
        await cluster.advance(20)
        assert list(dict.fromkeys(seen)) == list(range(count))
        assert await publisher.flush() == 0


@pytest.mark.parametrize("fault", ["cut client", "reset"])
@virtual
async def test_the_events_of_a_clients_own_node_follow_it(fault):
    async with Cluster(2) as cluster:
        seen, client = [], await client_at(cluster, "n1")
        await client.subscribe("orders", recorder(seen))
        publishing = asyncio.create_task(publish_for(30, cluster["n1"], **ONCE))
        await cluster.advance(1)
        await inflict(fault, cluster, client)
        count = await publishing
        await cluster.advance(5)
        assert seen == list(range(count))


@virtual
async def test_a_client_that_never_returns_holds_no_publisher_up(caplog):
    async with Cluster(3, delivery=DeliverySettings(unhandled_max=50, member_wait_s=20)) as cluster:
        client, clock = await client_at(cluster, "n1"), asyncio.get_running_loop().time
        await client.subscribe("orders", recorder([]))
        for node in "n2", "n3":
            cluster.cut(node, client)
        cluster.kill("n1")
        began, copies = clock(), cluster["n3"]._acked_delivery._for_clients._copies
        await publish_for(10, cluster["n3"], **ONCE)
        assert clock() - began < 11
        assert len(copies) == 50
        await cluster.advance(30)
        assert not copies
        assert "gave up 50 event(s) for clients" in caplog.text


@virtual
async def test_a_closed_subscription_leaves_nothing_behind(caplog):
    async with Cluster(2) as cluster:
        async with cluster.client("n1") as client:
            await client.subscribe("orders", recorder([]))
            await publish_for(1, cluster["n2"], **ONCE)
        await cluster.advance(1)
        await publish_for(1, cluster["n2"], **ONCE)
        assert not cluster["n2"]._acked_delivery._for_clients._copies
        assert cluster["n1"]._events.interests() == ()


@pytest.mark.parametrize("fault", ["stop", "kill"])
@virtual
async def test_a_full_node_takes_the_subscriptions_of_a_moving_client(fault):
    async with Cluster(2, events=EventSettings(subscriptions_max=4)) as cluster:
        seen, clients = [], [await client_at(cluster, node) for node in ("n1", "n1", "n2", "n2")]
        for number in range(8):
            await clients[number // 2].subscribe(f"orders.{number}", recorder(seen))
        await inflict(fault, cluster, clients[0])
        await cluster.advance(10)
        for number in range(8):
            await cluster["n2"].publish(f"orders.{number}", number)
        await cluster.advance(1)
        assert sorted(seen) == list(range(8))
        with pytest.raises(fdn.Overloaded):
            await cluster.client("n2").subscribe("more")


@pytest.mark.parametrize("reader", ["n1", "client of n1"])
@pytest.mark.parametrize("fault", ["cut", "reset"])
@virtual
async def test_missed_is_exact_or_unknown(reader, fault):
    async with Cluster(3) as cluster:
        rows = []

        def note(number: int, context: fdn.Context) -> None:
            rows.append((number, context.missed))

        await publisher_of(cluster, reader).subscribe("orders", note)
        cluster.slow("n1", "n2", 0.1)
        publishing = asyncio.create_task(publish_for(40, cluster["n2"]))
        await cluster.advance(2)
        if fault == "cut":
            cluster.partition(["n1", "n3"], ["n2"])
            await cluster.advance(25)
            cluster.heal()
        else:
            cluster.disconnect("n1", "n2")
        await publishing
        lost, missed = rows[-1][0] + 1 - len(rows), [count for _, count in rows]
        assert lost
        assert -1 in missed or sum(missed) == lost


@virtual
async def test_missed_is_unknown_after_the_death_of_a_publishers_node():
    async with Cluster(3) as cluster:
        subscription = await cluster["n1"].subscribe("orders")
        await cluster["n2"].publish("orders", 0)
        assert (await subscription.next(1)).missed == 0
        cluster.kill("n2")
        await cluster.advance(15)
        await cluster["n3"].publish("orders", 1)
        assert (await subscription.next(1)).missed == -1


@virtual
async def test_a_publishers_node_that_stays_silent_is_a_gap():
    async with Cluster(3) as cluster:
        gaps = []
        await cluster.client("n1").subscribe("orders", recorder([]), on_gap=lambda: gaps.append(1))
        await cluster["n2"].publish("orders", 0)
        cluster.pause("n2")
        await cluster.advance(15)
        assert gaps


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("reader", ["n2", "n3", "client of n2", "client of n3"])
@pytest.mark.parametrize("fault", ["kill", "pause"])
@virtual
async def test_the_first_event_after_a_publishers_lost_connection_has_an_unknown_missed(fault, reader):
    async with Cluster(3, preset="wan") as cluster:  # the client moves before the members notice the fault
        rows, publisher = [], await client_at(cluster, "n1")

        async def note(number: int, context: fdn.Context) -> None:
            rows.append((number, context.missed))

        await publisher_of(cluster, reader).subscribe("orders.*", note)
        for number in range(1500):
            await publisher.publish(f"orders.{number}", number)
            if number == 100:
                getattr(cluster, fault)("n1")
            await asyncio.sleep(0.02)
        after_holes = [missed for (before, _), (number, missed) in itertools.pairwise(rows) if number > before + 1]
        assert after_holes == [-1]
        assert [missed for _, missed in rows].count(-1) <= 2  # also for the death, but not for each subject


@pytest.mark.parametrize("fault", ["kill", "freeze and kill"])
@virtual
async def test_no_event_fails_over_behind_a_newer_one(fault):
    async with Cluster(3) as cluster:
        seen, publisher = [], await client_at(cluster, "n3")
        await cluster["n1"].subscribe("orders", recorder([]), queue="billing")
        await cluster.client("n2").subscribe("orders", recorder(seen), queue="billing")
        cluster.kill("n1") if fault == "kill" else cluster.pause("n1")
        for number in range(200):
            await publisher.publish("orders", number)
            if number == 100 and fault != "kill":
                await cluster.advance(0.5)
                cluster.kill("n1")
        await cluster.advance(20)
        assert len(seen) >= 100
        assert seen == sorted(seen)


@pytest.mark.parametrize("reader", ["n1", "client of n1"])
@pytest.mark.parametrize("queue", ["", "billing"])
@pytest.mark.parametrize("options", [{}, ONCE])
@pytest.mark.parametrize(
    ("policy", "expected"),
    [("wait", range(100)), ("drop_oldest", [0, *range(95, 100)]), ("drop_newest", range(6))],
)
@virtual
async def test_a_full_queue_obeys_its_policy(reader, queue, options, policy, expected):
    async with Cluster(1) as cluster:
        seen, clock = [], asyncio.get_running_loop().time
        await publisher_of(cluster, reader).subscribe(
            "orders", recorder(seen, run_s=1), queue=queue, policy=policy, queue_max=5
        )
        began = clock()
        for number in range(100):
            await cluster[0].publish("orders", number, **options)
            await asyncio.sleep(0.005)
        assert (clock() - began > 80) is (policy == "wait")
        await cluster.advance(20)
        assert seen == list(expected)


@pytest.mark.parametrize("options", [{"policy": "newest"}, {"queue_max": 0}, {"policy": "drop_oldest", "durable": "d"}])
@virtual
async def test_a_client_refuses_an_invalid_queue(options):
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.ConfigError):
            await cluster.client().subscribe("orders", **options)


@virtual
async def test_events_follow_a_client_that_has_lost_a_draining_node():
    async with Cluster(3, drain_timeout_s=20) as cluster:
        seen, client = [], await client_at(cluster, "n1")
        client._core.connection.addresses.next_round = lambda: [cluster["n2"].endpoint]
        await client.subscribe("orders", recorder(seen))
        await cluster["n1"].subscribe("orders", recorder([], run_s=1000))  # prolongs the drain
        await cluster["n2"].subscribe("orders", recorder([]))
        publishing = asyncio.create_task(publish_for(30, cluster["n3"], **ONCE))
        await cluster.advance(1)
        cluster.cut("n1", client)
        await cluster.advance(0.5)
        await cluster.stop("n1")
        count = await publishing
        await cluster.advance(5)
        assert seen == list(range(count))


@virtual
async def test_quick_polls_for_the_members_forget_no_stamp():
    async with Cluster(2) as cluster:
        client = await client_at(cluster, "n1")
        await client.subscribe("orders", recorder([]))
        await cluster["n2"].publish("orders", 1, **ONCE)
        await cluster.advance(1)
        cluster.kill("n2")  # a node without peers is polled often
        await cluster.advance(200)
        (inbox,) = client._core.receivers.inboxes.values()
        assert inbox._stamps
        await cluster.advance(1300)
        assert not inbox._stamps


@virtual
async def test_a_backlog_outlives_a_node_that_dies_during_the_handover():
    async with Cluster(3) as cluster:
        seen, client = [], await client_at(cluster, "n1")
        await client.subscribe("orders", recorder(seen, run_s=0.2), queue_max=4)
        count = await publish_for(0.3, cluster["n3"], **ONCE)
        stopping = asyncio.create_task(cluster.stop("n1"))
        await cluster.advance(0.5)
        cluster.kill("n1")
        await cluster.advance(15)
        await asyncio.gather(stopping, return_exceptions=True)
        assert seen == list(range(count))


def test_a_lost_subscription_outlasts_the_stale_record_of_its_restarted_node():
    members = (Subscriber("c1", 7),)
    departed, stale = (
        ("n1/1", Interest("orders", members=members, lost=True)),
        ("n1", Interest("orders", members=members)),
    )
    index = InterestIndex()
    index.update(removed=[], added=[departed, stale])
    index.update(removed=[stale], added=[])
    assert index.places == {"c1": Place("n1/1", 7, is_lost=True)}
    index.update(removed=[departed], added=[])
    assert not index.places


@pytest.mark.parametrize("others", [0, 1])  # other events fragment the numbers that a receiver remembers
@virtual
async def test_a_thawed_node_returns_no_event_that_its_publisher_has_repeated(others):
    async with Cluster(2) as cluster:
        seen, worker, publisher = [], await client_at(cluster, "n1"), await client_at(cluster, "n1")
        await worker.subscribe("orders", recorder(seen), queue="billing")
        cluster.cut("n1", worker)
        await publisher.publish("orders", 0, key="k", **ONCE)
        cluster.pause("n1")
        await cluster.advance(25)
        for number in range(1, count := 150 if others else 5):
            await publisher.publish("orders", number, key="k", **ONCE)
            for _ in range(others):
                await publisher.publish("other", **ONCE)
        await cluster.advance(16)
        cluster.resume("n1")
        await cluster.advance(20)
        assert seen == sorted(seen)
        assert set(seen) == set(range(count))


@pytest.mark.parametrize("kind", ["n1", "client of n1"])
@virtual
async def test_events_without_a_key_avoid_a_stuck_member_until_it_goes_on(kind):
    released, seen = asyncio.Event(), []

    async def hang(number: int) -> None:
        await released.wait()

    async def count_at_idle_member(then_s: float) -> int:
        seen.clear()
        for number in range(10):
            await cluster["n2"].publish("orders", number, **ONCE)
        await cluster.advance(then_s)
        return len(seen)

    async with Cluster(2) as cluster:
        await publisher_of(cluster, kind).subscribe("orders", hang, queue="billing", concurrency=1)
        await cluster["n2"].subscribe("orders", recorder(seen), queue="billing")
        assert [await count_at_idle_member(45), await count_at_idle_member(1)] == [5, 10]
        released.set()
        await cluster.advance(15)
        assert await count_at_idle_member(1) == 5
