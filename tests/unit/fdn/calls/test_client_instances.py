"""A serving client is an instance: it gets its share of the work, owns keys, and can be addressed."""

import asyncio
import collections
import contextlib

import pytest

import fdn
from fdn.settings import DataSettings
from fdn.testing import Cluster, until, virtual

pytestmark = pytest.mark.timeout(120)
on_node_and_client = pytest.mark.parametrize("is_client", [False, True])
SPREAD = (0, 0, 0, 0, 0, 1, 1, 2)


async def start_workers(cluster, nodes, make_handler, **options):
    """Return one client of each node in `nodes`. Each serves `work` with the handler for its id."""
    workers = [cluster.client(node) for node in nodes]
    for worker in workers:
        await worker.serve("work", make_handler(worker.id), **options)
    return workers


def who(name, seconds=0.0, runs=None):
    async def work() -> str:
        if runs is not None:
            runs[name] += 1
        await asyncio.sleep(seconds)
        return name

    return work


def twice(name):
    async def work():
        yield name
        await asyncio.sleep(1)
        yield name

    return work


def assert_equal_shares(shares, count):
    assert len(shares) == count
    assert max(shares.values()) <= 1.1 * min(shares.values()), shares


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("at_once", [1, 4, 50])
@on_node_and_client
@virtual
async def test_equal_workers_get_equal_shares_of_calls_however_they_are_spread(is_client, at_once):
    cluster = Cluster(3)
    cluster.use_latencies()
    async with cluster:
        await start_workers(cluster, SPREAD, lambda name: who(name, 0.01))
        caller, shares = cluster.client(2) if is_client else cluster[2], collections.Counter()

        async def call_in_turn():
            for _ in range(400 // at_once):
                shares[await caller.call("work")] += 1

        await asyncio.gather(*(call_in_turn() for _ in range(at_once)))
        assert_equal_shares(shares, 8)


@on_node_and_client
@virtual
async def test_equal_workers_and_a_nodes_own_handler_get_equal_shares_of_casts(is_client):
    runs = collections.Counter()
    async with Cluster(3) as cluster:
        cluster[0].serve("work", who("n1", 0, runs))
        await start_workers(cluster, SPREAD, lambda name: who(name, 0, runs))
        caller = cluster.client(2) if is_client else cluster[2]
        for _ in range(450):
            await caller.cast("work")
            await asyncio.sleep(0.01)
        await until(lambda: runs.total() == 450)
        assert_equal_shares(runs, 9)


@on_node_and_client
@virtual
async def test_a_burst_of_streams_fills_the_free_slots_of_unequal_workers(is_client):
    async with Cluster(3) as cluster:
        await start_workers(cluster, [0], twice, concurrency=4)
        await start_workers(cluster, [1, 1], twice, concurrency=30)
        caller = cluster.client(2) if is_client else cluster[2]
        streams = [caller.stream("work") for _ in range(64)]
        async with asyncio.timeout(0.5):
            firsts = await asyncio.gather(*map(anext, streams))
        assert sorted(collections.Counter(firsts).values()) == [4, 30, 30]
        assert [it.instance for it in streams] == firsts
        await asyncio.gather(*(it.aclose() for it in streams))


@on_node_and_client
@virtual
async def test_no_call_waits_for_a_slow_worker_while_another_is_idle(is_client):
    async with Cluster(3) as cluster:
        [slow] = await start_workers(cluster, [0], lambda name: who(name, 4), concurrency=1)
        await start_workers(cluster, [1], who, concurrency=1)
        caller, calls = cluster.client(2) if is_client else cluster[2], []
        for _ in range(20):
            calls.append(asyncio.create_task(caller.call("work")))
            await asyncio.sleep(0.1)
        assert (await asyncio.gather(*calls)).count(slow.id) == 1


@on_node_and_client
@virtual
async def test_a_key_and_an_address_stay_with_a_client_that_moves(is_client):
    async with Cluster(3) as cluster:
        workers = [cluster.client(0, 1), cluster.client(0, 1), cluster.client(1), cluster.client(2)]
        for worker in workers:
            await worker.serve("work", who(worker.id))
        caller = cluster.client(2) if is_client else cluster[2]

        async def owners():
            return [await caller.call("work", key=str(key)) for key in range(40)]

        before = await owners()
        assert len(set(before)) == 4
        stopping = asyncio.create_task(cluster.stop(0))
        while not stopping.done():
            assert await caller.call(f"work@{workers[0].id}") == workers[0].id
            assert len(cluster[2].registry.instances("work")) == 4
            await asyncio.sleep(0.005)
        assert await owners() == before


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("options", [{}, {"policy": fdn.Policy(retries=1)}, {"match": "load<2"}])
@pytest.mark.parametrize("caller_at", ["n3", "client of n3", "client of n1"])
@virtual
async def test_a_key_reaches_only_its_client_during_the_move(caller_at, options):
    async with Cluster(3) as cluster:
        runs = collections.defaultdict(set)
        for worker in [cluster.client(0, 1), cluster.client(0, 1), cluster.client(2)]:
            await worker.serve("work", lambda key, id=worker.id: runs[key].add(id))
            cluster.slow(worker, 1, 0.1)
        caller = cluster["n3"] if caller_at == "n3" else cluster.client(caller_at.split()[-1], "n2")
        await cluster.advance(1)

        async def send_all():
            await asyncio.gather(*(caller.call("work", [key], key=str(key), **options) for key in range(20)))
            for key in range(20):
                await caller.cast("work", [key], key=str(key), match=options.get("match"))

        await send_all()
        stopping = asyncio.create_task(cluster.stop(0))
        while not stopping.done():
            await send_all()
            await asyncio.sleep(0.02)
        assert {len(owners) for owners in runs.values()} == {1}


@on_node_and_client
@virtual
async def test_a_name_or_id_addresses_one_instance_for_calls_and_casts(is_client):
    runs = collections.Counter()
    async with Cluster(2) as cluster:
        cluster[0].serve("work", who("n1", 0, runs))
        first, second = await start_workers(cluster, [0, 0], lambda name: who(name, 0.1, runs), concurrency=1)
        caller = cluster.client(1) if is_client else cluster[1]
        for address, name in {"n1": "n1", first.id: first.id, second.name: second.id}.items():
            runs.clear()
            assert await asyncio.gather(*(caller.call(f"work@{address}") for _ in range(3))) == [name] * 3
            for options in ({}, {"key": "a"}, {"key": "b"}, {"delivery": "at_least_once"}):
                for _ in range(3):
                    await caller.cast(f"work@{address}", **options)
            await asyncio.sleep(5)
            assert runs == {name: 15}
        for address, name in (await caller.call_all("work")).items():
            assert await caller.call(f"work@{address}") == name
        await first.close()
        await asyncio.sleep(1)
        with pytest.raises(fdn.NotFound, match="no such client"):
            await caller.call(f"work@{first.id}")


@virtual
async def test_a_name_that_fits_several_clients_is_refused_with_their_ids():
    async with Cluster(1) as cluster:
        address = cluster._address(cluster[0])
        options = {"name": "engine", "cluster": cluster[0].settings.cluster, "key_file": ""}
        async with fdn.Client(address, **options) as one, fdn.Client(address, **options) as other:
            await one.serve("work", who(one.id))
            assert await cluster[0].call("work@engine") == one.id
            await other.serve("work", who(other.id))
            with pytest.raises(fdn.BadRequest, match=", ".join(sorted([one.id, other.id]))):
                await cluster[0].call("work@engine")


@pytest.mark.parametrize("options", [{}, {"retry": 1}, {"policy": fdn.Policy(retries=1)}, {"key": "k"}])
@on_node_and_client
@virtual
async def test_a_reply_names_the_instance_that_has_served_it(is_client, options):
    async with Cluster(2) as cluster:
        cluster[0].serve("work", who("n1"))
        await start_workers(cluster, [0, 0, 1], lambda name: who(name, 0.1), concurrency=1)
        callers = [cluster.client(it) if is_client else cluster[it] for it in (0, 1)]
        calls = [it.call("work", returns=fdn.Reply[str], **options) for it in callers for _ in range(8)]
        for reply in await asyncio.gather(*calls):
            assert reply.value == reply.instance
        assert await callers[0].call("work@n1", returns=fdn.Reply) == fdn.Reply("n1", "n1")


@on_node_and_client
@virtual
async def test_a_stream_names_its_instance_also_if_its_node_has_chosen_another(is_client):
    async with Cluster(2) as cluster:
        first, second = await start_workers(cluster, [0, 0], twice, concurrency=1)
        caller = cluster.client(1) if is_client else cluster[1]
        async with cluster[0].stream(f"work@{first.id}") as busy:
            assert await anext(busy) == busy.instance == first.id
            for _ in range(2):
                async with caller.stream("work") as stream:
                    assert await anext(stream) == stream.instance == second.id
                await asyncio.sleep(0.1)


@virtual
async def test_a_policy_retries_at_and_ejects_one_client_of_a_node():
    def failing(name):
        async def work() -> str:
            raise fdn.Unreachable("its database is down")

        return work

    async with Cluster(2, services={"work": fdn.Policy(eject_after=2)}) as cluster:
        [bad] = await start_workers(cluster, [0], failing)
        await start_workers(cluster, [0, 0], who)
        for _ in range(12):
            await cluster[1].call("work", retry=1)
        backends = cluster[1]._load_balancer.pools["work"].backends
        assert [name for name, it in backends.items() if it.ejections] == [bad.id]


@virtual
async def test_watches_and_queries_list_each_client():
    async with Cluster(2) as cluster:
        assert cluster[1].registry.find("gpu") == ()
        watch = cluster[1].registry.watch("work")
        workers = await start_workers(cluster, [0, 0], who, capabilities=["gpu"])
        ids = sorted(it.id for it in workers)
        assert [it.client for it in cluster[1].registry.find("gpu")] == ids
        assert sorted([(await anext(watch)).instance.client for _ in ids]) == ids
        await workers[0].close()
        await until(lambda: [it.client for it in cluster[1].registry.find("gpu")] == [workers[1].id])


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("pause_s", [0.01, 1])
@pytest.mark.parametrize("is_stream", [False, True])
@on_node_and_client
@virtual
async def test_no_call_waits_behind_another_nodes_call_while_a_worker_is_idle(is_client, is_stream, pause_s):
    def make_handler(name):
        async def work(seconds: float) -> str:
            await asyncio.sleep(seconds)
            return name

        async def stream(seconds: float):
            yield await work(seconds)

        return stream if is_stream else work

    async def use(caller, target, seconds):
        if not is_stream:
            return await caller.call(target, seconds, timeout=seconds + 3)
        [name] = [it async for it in caller.stream(target, seconds, timeout=seconds + 3)]
        return name

    async with Cluster(3) as cluster:
        workers = await start_workers(cluster, [0, 1], make_handler, concurrency=1)
        for node, (busy, idle) in enumerate([workers, workers[::-1], workers]):
            caller = cluster.client(node) if is_client else cluster[node]
            await use(caller, "work", 0)
            long = asyncio.create_task(use(cluster[(node + 1) % 3], f"work@{busy.id}", 30))
            await asyncio.sleep(pause_s)
            assert [await use(caller, "work", seconds) for seconds in (0, 0, 1, 1, 1, 0)] == [idle.id] * 6
            assert await long == busy.id


@on_node_and_client
@virtual
async def test_an_address_reaches_a_draining_client_while_its_stream_is_open(is_client):
    aborted = asyncio.Event()

    class Model:
        async def generate(self):
            yield 0
            await aborted.wait()

        async def abort(self) -> None:
            aborted.set()

    async with Cluster(2) as cluster:
        worker, caller = cluster.client(0), cluster.client(1) if is_client else cluster[1]
        await worker.serve("model", Model)
        async with caller.stream("model.generate") as stream:
            await anext(stream)
            draining = asyncio.create_task(worker.drain())
            await asyncio.sleep(3)
            with pytest.raises(fdn.Unreachable):
                await caller.call("model.abort")
            await caller.call(f"model.abort@{stream.instance}")
            assert [it async for it in stream] == []
        await asyncio.wait_for(draining, 1)


@pytest.mark.parametrize("away_s", [6, 7, 8])
@pytest.mark.parametrize("fault", ["pause", "cut"])
@virtual
async def test_no_cast_comes_back_from_a_former_node_behind_newer_ones(away_s, fault):
    async with Cluster(3, preset="lan", data=DataSettings(client_window_bytes=65_536)) as cluster:
        seen = collections.defaultdict(list)
        workers = [cluster.client("n1", "n2"), cluster.client("n2")]
        for worker in workers:
            await worker.serve("work", lambda key, number, pad, id=worker.id: seen[id, key].append(number))
        for number in range(25 * (away_s + 8)):
            if number == 25:
                cluster.pause("n1") if fault == "pause" else cluster.partition(["n1"], ["n2", "n3", *workers])
            if number == 25 * (away_s + 1):
                cluster.resume("n1") if fault == "pause" else cluster.heal()
            with contextlib.suppress(fdn.NotFound, fdn.Unreachable):
                await cluster["n3"].cast("work", [number % 5, number, bytes(10_000)], key=str(number % 5))
            await asyncio.sleep(0.04)
        assert max(map(max, seen.values())) == number
        assert all(numbers == sorted(numbers) for numbers in seen.values())


@virtual
async def test_a_flush_raises_not_found_for_a_cast_whose_only_instance_has_gone_meanwhile():
    async with Cluster(2) as cluster:
        caller, server = cluster.client("n1"), cluster.client("n2")
        await cluster.client("n2").serve("work", lambda: None, labels={"zone": "b"})
        service = await server.serve("work", lambda: None, labels={"zone": "a"})
        await caller.call("work", match="zone=a")
        cluster.slow("n1", "n2", 0.1)
        await caller.cast("work", match="zone=a")
        await service.withdraw()
        with pytest.raises(fdn.NotFound, match="no instance has taken a cast to work: "):
            await caller.flush()
