"""At-least-once messages wait for a member that is silent or wedged: whole nodes in virtual time."""

import asyncio
import contextlib
import gc
import tracemalloc

import pytest

import fdn
from fdn.settings import CallSettings, DeliverySettings
from fdn.testing import Cluster, virtual
from tests.unit.fdn.events.blocked_loop import blocked
from tests.unit.fdn.harness import until

ONCE = {"delivery": "at_least_once"}
MIB = 1024 * 1024


async def collect(receiver, queue="", work_s=0.0):
    got = []

    async def on_job(payload) -> None:
        await asyncio.sleep(work_s)
        got.append(getattr(payload, "payload", payload))  # a client passes the whole event

    await receiver.subscribe("jobs", on_job, queue=queue)
    return got


async def send(publisher, numbers, pause_s=0.5, **options):
    for number in numbers:
        await publisher.publish("jobs", number, **ONCE | options)
        await asyncio.sleep(pause_s)


async def noticed(observer, node):
    def is_absent():
        member = observer._view.members[node.id]
        return member.status == "dead" or member.state == "wedged"

    await until(is_absent, 60)


@contextlib.contextmanager
def fault(cluster, kind, node):
    if kind == "block":
        with blocked(node):
            yield
        return
    (cluster.pause if kind == "pause" else cluster.partition)(node)
    try:
        yield
    finally:
        cluster.resume(node)
        cluster.heal()


def given_up(caplog):
    return sum(getattr(record, "given_up", 0) for record in caplog.records)


@pytest.mark.parametrize(
    ("kind", "victim", "options"),
    [
        ("cut", 2, {}),
        ("cut", 0, {"key": "k"}),
        ("pause", 2, {"delivery": "effectively_once"}),
        ("block", 2, {"causal": "c"}),
    ],
)
@virtual
async def test_each_event_arrives_once_and_in_order_after_an_absence(kind, victim, options, caplog):
    async with Cluster(3) as cluster:
        plain, group = await collect(cluster[2], work_s=0.2), await collect(cluster[2], "g", work_s=0.2)
        await send(cluster[0], range(10), 0.01, **options)  # acknowledged, but not handled
        with fault(cluster, kind, cluster[victim]):
            await send(cluster[0], range(10, 60), **options)
        await send(cluster[0], range(60, 80), **options)
        await asyncio.sleep(20)
        assert plain == group == list(range(80))
        stats = (await cluster[0].stats()).delivery
        assert (given_up(caplog), stats.sender.kept, stats.sender.kept_bytes, stats.redelivery.unhandled) == (0,) * 4


@pytest.mark.parametrize("topology", ["full-mesh", "hyparview"])
@virtual
async def test_clients_on_both_sides_of_a_cut_lose_nothing(topology):
    async with Cluster(4, topology=topology) as cluster, cluster.client(0) as shop, cluster.client(3) as worker:
        plain, group = await collect(worker), await collect(worker, "g")
        cluster.partition([0, 1, 2, shop], [3, worker])
        await send(shop, range(40))
        cluster.heal()
        await asyncio.sleep(20)
        assert plain == group == list(range(40))


@virtual
async def test_casts_from_before_the_verdict_arrive_and_later_ones_are_refused():
    async with Cluster(2) as cluster:
        got = []
        cluster[1].serve("job", lambda number: got.append(number))
        await asyncio.sleep(1)
        with fault(cluster, "cut", cluster[1]):
            await cluster[0].cast("job", 1, **ONCE)
            await cluster[0].cast("job@n2", 2, **ONCE)
            await noticed(cluster[0], cluster[1])
            with pytest.raises(fdn.NotFound):
                await cluster[0].cast("job", 3, **ONCE)
        await until(lambda: got == [1, 2], 30)


@pytest.mark.parametrize("kind", ["cut", "block"])
@virtual
async def test_no_caller_waits_for_an_absent_member_and_a_stop_reports_its_copies(kind, caplog):
    async with Cluster(3, delivery=DeliverySettings(buffer_max=2), drain_timeout_s=60.0) as cluster:
        healthy, _ = await collect(cluster[1]), await collect(cluster[2])
        with fault(cluster, kind, cluster[2]):
            await noticed(cluster[0], cluster[2])
            async with asyncio.timeout(1):
                for number in range(10):
                    assert await cluster[0].publish("jobs", number, confirm=True, when_full="refuse") == 1
                assert await cluster[0].flush() == 0
            async with asyncio.timeout(10):
                await cluster.stop(0)
        assert (healthy, given_up(caplog)) == (list(range(10)), 10)


@virtual
async def test_the_verdict_ends_a_confirmation_and_a_flush_awaits_the_copy_after_the_return():
    async with Cluster(2, calls=CallSettings(timeout_s=60.0)) as cluster:
        events = await cluster[1].subscribe("jobs")
        with fault(cluster, "cut", cluster[1]), pytest.raises(fdn.Unreachable, match="n2 is dead"):
            await cluster[0].publish("jobs", 1, confirm=True)
        cluster.slow(0, 1, "100ms")
        await until(lambda: len(cluster[0].reachable()) == 2, 30)
        assert (await cluster[0].flush(), events.pending) == (0, 1)


@pytest.mark.parametrize(("kind", "place"), [("cut", 0), ("cut", 1), ("block", 1)])
@virtual
async def test_a_new_group_member_takes_the_kept_copies_in_order(kind, place, caplog):
    async with Cluster(3, delivery=DeliverySettings(member_wait_s=20.0)) as cluster:
        await cluster[2].subscribe("jobs", queue="g")
        await send(cluster[0], range(3), key="k")
        with fault(cluster, kind, cluster[2]):
            await send(cluster[0], range(3, 40), key="k")
            got = await collect(cluster[place], "g")
            await send(cluster[0], range(40, 80), key="k")
            assert (got, given_up(caplog)) == (list(range(80)), 0)


@virtual
async def test_the_copies_of_a_killed_group_member_wait_for_a_silent_one():
    async with Cluster(3) as cluster:
        _, got = await collect(cluster[1], "g"), await collect(cluster[2], "g")
        with fault(cluster, "cut", cluster[2]):
            await noticed(cluster[0], cluster[2])
            cluster.kill(1)
            await send(cluster[0], range(20), key="k")
        await until(lambda: got == list(range(20)), 30)


@virtual
async def test_a_successor_takes_the_copies_of_its_group_and_the_others_are_reported(caplog):
    async with Cluster(2) as cluster:
        worker = await cluster.start("w", data_dir="")
        for queue in ("", "g"):
            await collect(worker, queue)
        cluster.pause(worker)
        await noticed(cluster[0], worker)
        await send(cluster[0], range(5))
        cluster.kill(worker)
        successor = await cluster.start("w")
        await asyncio.sleep(3)
        got = await collect(successor, "g")
        await send(cluster[0], [5])
        assert (got, given_up(caplog), await cluster[0].flush()) == (list(range(6)), 5, 5)


@pytest.mark.parametrize("end", ["stop", "kill", "kill in a pause", "endless cut"])
@virtual
async def test_nothing_is_kept_for_a_member_that_is_gone(end, monkeypatch):
    monkeypatch.setattr("fdn.events.silent_members._OVERDUE_S_MAX", 0.0)
    async with Cluster(2) as cluster:
        await collect(cluster[1])
        if was_silent := end not in ("stop", "kill"):
            (cluster.partition if end == "endless cut" else cluster.pause)(1)
            await noticed(cluster[0], cluster[1])
            await send(cluster[0], [0])
        if end == "stop":
            await cluster.stop(1)
        elif end != "endless cut":
            cluster.kill(1)
        await asyncio.sleep(65 if end == "endless cut" else 15)
        await send(cluster[0], [1], 0)
        assert ((await cluster[0].stats()).delivery.sender.kept, await cluster[0].flush()) == (0, was_silent)


@virtual
async def test_a_kept_event_whose_subscriber_has_ended_meanwhile_is_reported(caplog):
    async with Cluster(2) as cluster:
        events = await cluster[1].subscribe("jobs")
        with fault(cluster, "cut", cluster[1]):
            await send(cluster[0], range(100), 0.2)
            await events.close()
        await until(lambda: given_up(caplog) == 100, 30)


@pytest.mark.parametrize("cause_expires", [False, True])
@virtual
async def test_an_effect_follows_its_cause_after_a_cut_and_waits_only_once_for_an_expired_one(cause_expires):
    async with Cluster(3, delivery=DeliverySettings(member_wait_s=30.0, held_max_s=20.0)) as cluster:
        _, got = await collect(cluster[1]), await collect(cluster[2])
        with fault(cluster, "cut", cluster[2]):
            await noticed(cluster[0], cluster[2])
            await send(cluster[0], ["cause"], 35 if cause_expires else 5, causal="c")
            await send(cluster[1], ["effect"], causal="c")
        cluster.slow(0, 2, "300ms")
        await until(lambda: "effect" in got, 40)
        await send(cluster[1], ["next"], causal="c")
        assert got == ["cause", "effect", "next"][cause_expires:]


@pytest.mark.long
@pytest.mark.parametrize("bottleneck", ["handler", "client", "link"])
@virtual
async def test_a_publisher_waits_while_a_returned_member_works_through_its_backlog(bottleneck, caplog):
    limits = DeliverySettings(buffer_max=16, window_max=16 if bottleneck == "link" else 8192)
    count = 2000 if bottleneck == "link" else 30_000
    async with Cluster(2, delivery=limits) as cluster, cluster.client(1) as client:
        got = await collect(client if bottleneck == "client" else cluster[1], "g", work_s=0.002)
        with fault(cluster, "cut", cluster[1]):
            await noticed(cluster[0], cluster[1])
            await send(cluster[0], range(count), 0)
        cluster.slow(0, 1, "50ms")
        await until(lambda: len(cluster[0].reachable()) == 2, 30)
        await send(cluster[0], range(count, count + 100), 0.01)
        await asyncio.sleep(70)
        assert (got == list(range(count + 100)), given_up(caplog)) == (True, 0)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "size"), [("pause", 512 * 1024), ("pause", 1024), ("block", 512 * 1024)])
@virtual
async def test_ten_minutes_of_absence_stay_within_the_limits_and_each_loss_is_reported(kind, size, caplog):
    limits, count, got = DeliverySettings(), 2400, []
    async with Cluster(2) as cluster:
        await cluster[1].subscribe("jobs", lambda body: got.append(int(body[:8])))
        with fault(cluster, kind, cluster[1]):
            await cluster[0].publish("jobs", b"0", key="k", **ONCE)  # it stays in the buffer for a wedged member
            await noticed(cluster[0], cluster[1])
            gc.collect()
            tracemalloc.start()
            try:
                await send(cluster[0], ((b"%d" % number).ljust(size) for number in range(1, count)), 0.25, key="k")
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
        await asyncio.sleep(30)
        assert peak < min(limits.unhandled_bytes_max, size * limits.member_wait_s / 0.25) + 8 * MIB
        assert len(got) > 100
        assert got == sorted(set(got))
        assert count - len(got) == given_up(caplog) == await cluster[0].flush()
