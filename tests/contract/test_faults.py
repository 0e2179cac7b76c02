"""On all four classes, a verb acts exactly once despite a lost request, a lost answer or a new leader.

All verbs meet one fault together, because a blocking class makes the virtual clock run at real speed.
"""

import asyncio
import concurrent.futures

import pytest

import fdn
from fdn.testing import until
from tests.contract.app import Walker, double
from tests.contract.differences import CLASSES
from tests.contract.stage import Scene, blocks, call, opened, running_cluster

LATENCY_S = 0.01
SILENCE_S = 0.1  # ends before any time limit or election


async def was_written_once(node, name, result):
    return (await node.kv.get(name)).version == 2


async def was_deleted_once(node, name, result):
    return result.count == 1 and await node.kv.get(name) is None


async def was_read(node, name, row):
    return row.value == b"0"


async def was_counted_once(node, name, total):
    return total == await node.counter(name).get() == 1


async def was_queued_once(node, name, result):
    return await node.queue(name).size() == 1


async def was_stored_once(node, name, result):
    return [event.payload async for event in node.replay(f"stored.{name}")] == [1]


async def has_stepped_once(node, name, steps):
    return (steps, await node.actor(Walker, name).step()) == (1, 2)


async def was_submitted(node, name, run):
    return await node.tasks.run(double, run.id).result() == 8


def is_held_once(make):
    async def check(node, name, hold):
        return [it.token for it in (await make(node, name).look()).holders] == [hold.token]

    return lambda api, name: make(api, name).try_acquire(), check


# Each verb has its use, and the check of its result on a node. The key `name` holds "0" at first.
VERBS = {
    "kv.get": (lambda api, name: api.kv.get(name), was_read),
    "kv.wait": (lambda api, name: api.kv.wait(name, bool), was_read),
    "kv.put": (lambda api, name: api.kv.put(name, "0"), was_written_once),
    "kv.cas": (lambda api, name: api.kv.cas(name, "1", expected="0"), was_written_once),
    "kv.update": (lambda api, name: api.kv.update(name, int, lambda count: count + 1), was_written_once),
    "kv.delete": (lambda api, name: api.kv.delete(name), was_deleted_once),
    "kv.txn": (lambda api, name: api.kv.txn(then=[fdn.Delete(name)]), was_deleted_once),
    "publish": (lambda api, name: api.publish(f"stored.{name}", 1, durable=True), was_stored_once),
    "counter": (lambda api, name: api.counter(name).add(), was_counted_once),
    "queue": (lambda api, name: api.queue(name).put("job"), was_queued_once),
    "actor": (lambda api, name: api.actor(Walker, name).step(), has_stepped_once),
    "submit": (lambda api, name: api.submit(double, 4), was_submitted),
    "lock": is_held_once(lambda api, name: api.lock(name)),
    "semaphore": is_held_once(lambda api, name: api.semaphore(name, 2)),
    "election": is_held_once(lambda api, name: api.election(name)),
}


def leader_seen_by(node):
    leaders = [it for it in node.members() if it.raft_status and it.raft_status.role == "leader"]
    return max(leaders, key=lambda it: it.raft_status.term).name if leaders else None


async def lose(cluster, links):
    for link in links:
        cluster.cut(*link, one_way=True)
    await asyncio.sleep(SILENCE_S)
    for link in links:
        cluster.disconnect(*link)


async def lost_request(cluster, node, links):
    await lose(cluster, links)


async def lost_answer(cluster, node, links):
    await lose(cluster, [link[::-1] for link in links])


async def new_leader(cluster, node, links):
    former = leader_seen_by(node)
    cluster.crash(former)
    await until(lambda: leader_seen_by(node) not in (None, former), "another node leads")


async def play(cluster, kind, fault, round_trips):
    node = next(it for it in cluster.nodes if it.name != leader_seen_by(it))
    names = {verb: Scene(kind).name for verb in VERBS}
    async with opened(kind, cluster, node) as api:
        await asyncio.gather(*(call(kind, VERBS["kv.put"][0], api, name) for name in names.values()))
        host = api.id if kind.endswith("Client") else node.name
        links = [(host, it.name) for it in cluster.nodes if it.name != host]
        for link in links:
            cluster.slow(*link, LATENCY_S)
        uses = [call(kind, use, api, names[verb]) for verb, (use, _) in VERBS.items()]
        running = asyncio.gather(*uses, return_exceptions=True)
        if round_trips:
            await asyncio.sleep(2 * LATENCY_S * round_trips)
        assert not running.done()
        await fault(cluster, node, links)
        cluster.heal()
        results = dict(zip(VERBS, await running, strict=True))
        wrong = {}
        for verb, result in results.items():
            if isinstance(result, Exception) or not await VERBS[verb][1](node, names[verb], result):
                wrong[verb] = result
            if hasattr(result, "release"):
                assert await call(kind, result.release)
    assert not wrong, "\n".join(f"{verb}: {result!r}" for verb, result in wrong.items())


@pytest.fixture(scope="module")
def stage():
    async def give_each_verb_a_thread():
        asyncio.get_running_loop().set_default_executor(concurrent.futures.ThreadPoolExecutor(len(VERBS)))

    with running_cluster() as (cluster, run):
        run(give_each_verb_a_thread())
        run(cluster[0].streams.create("stored", ["stored.*"]))
        yield cluster, run


@pytest.mark.parametrize("kind", CLASSES)
@pytest.mark.parametrize("fault", [lost_request, lost_answer, new_leader])
def test_each_method_acts_once(stage, fault, kind):
    cluster, run = stage
    # A verb may send several requests. Only the virtual clock can aim at the second one.
    for round_trips in (0,) if blocks(kind) else (0, 1.25):
        try:
            run(play(cluster, kind, fault, round_trips))
        finally:
            run(cluster.recover())
