"""Tasks and actors on one real node, each in one scripted situation."""

import asyncio

import msgspec
import pytest

import fdn
from fdn.services.actors.actor_store import ActorStore
from fdn.services.actors.messages import ActorGrant, ClaimActor, CommitActor, KeptReply
from fdn.services.tasks.face.bulk_changes import cancel_or_retry_all
from fdn.services.tasks.requests import ListTasks, RetryTasks
from fdn.testing import Cluster, virtual

app = fdn.App("shop")


@app.actor("counter")
class Counter:
    state: int
    me: fdn.ActorContext

    def add(self) -> int:
        self.state += 1
        return self.state

    def add_and_fail(self) -> None:
        self.state += 1
        raise ValueError

    def add_later(self, seconds: int) -> None:
        self.me.alarm(self.add, after=seconds)


@app.task(unique="text")
async def index(text: str) -> None:
    pass


@app.workflow
async def tally(flow: fdn.Flow) -> list[int]:
    return [await flow.signal("add"), await flow.signal("add")]


@pytest.mark.parametrize("kind", ["task", "actor"])
@virtual
async def test_no_reply_leaves_before_its_write_is_on_the_disk(kind):
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]

        async def write(text):
            await (node.submit(index, text, after="1h") if kind == "task" else node.actor(Counter, 1).add())

        await write("first")
        await cluster.advance(1)
        cluster.slow_disk(node, 2)  # each job takes at least a second
        writing = asyncio.ensure_future(write("second"))
        await asyncio.sleep(0.5)
        is_early = writing.done()
        cluster.heal_disk(node)
        await writing
        assert not is_early


@virtual
async def test_an_alarm_outlives_its_leader_and_rings_once():
    async with Cluster(1, app=app) as cluster:
        await cluster[0].actor(Counter, 1).add_later(20)
        cluster.crash("n1")
        node = await cluster.start("n1")
        async with asyncio.timeout(60):
            while not (await node.actors.show(Counter, 1)).state:  # noqa: ASYNC110 (a call would wake the actor)
                await asyncio.sleep(1)
        info = await node.actors.show(Counter, 1)
        assert (info.state, info.alarms) == (1, {})


@virtual
async def test_the_next_call_sees_no_change_of_a_failed_call():
    async with Cluster(1, app=app) as cluster:
        counter = cluster[0].actor(Counter, 1)
        assert await counter.add() == 1
        with pytest.raises(fdn.Error, match="ValueError"):
            await counter.add_and_fail()
        assert await counter.add() == 2


@virtual
async def test_large_arguments_that_differ_make_two_unique_keys():
    """The client submits by name, so the leader derives the keys."""
    async with Cluster(1, app=app) as cluster:
        await cluster[0].submit(index, "first")
        await cluster.advance(1)
        runs = [await cluster.client().submit("index", letter * 100_000, after="1h") for letter in "aba"]
        assert runs[0].id == runs[2].id != runs[1].id


@virtual
async def test_a_repeated_signal_is_stored_once():
    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(tally)
        for number in (1, 1, 2):
            await run.signal("add", number, id=str(number))
        assert await run.result(10) == [1, 2]


@virtual
async def test_a_retry_of_several_pages_begins_with_the_oldest_task():
    async with Cluster(1, app=app) as cluster:
        runs = [await cluster[0].submit(index, text, after="1h") for text in "abcde"]
        retried = []

        async def send_request(request):
            if isinstance(request, RetryTasks):
                retried.extend(request.ids)
            return await cluster[0].tasks._sender.send_request(request)

        await cancel_or_retry_all(send_request, RetryTasks, ListTasks(limit=2), cluster.now.timestamp())
        assert retried == [it.id for it in runs]


class Rows(dict):
    """A partition's table that commits at once."""

    epoch = 1
    refusal = None

    def scan(self, start, end, limit):
        return sorted(it for it in self.items() if start <= it[0] < end)[:limit]

    async def write(self, changes, outbox=()):
        for key, value in changes.items():
            self.pop(key, None) if value is None else self.update({key: value})


class ActorLeader:
    """The leader of one actor. It counts no node as alive, so each claim succeeds."""

    def __init__(self):
        self._store = ActorStore(Rows(), lambda: 0.0, lambda node, kind: True, None, None)

    async def claim(self, node):
        reply = await self._store.handle_request(node, msgspec.msgpack.encode(ClaimActor("counter/1", 0)))
        return msgspec.msgpack.decode(reply, type=ActorGrant)

    async def commit(self, node, grant, number, state, **changes):
        commit = CommitActor("counter/1", grant.record.token, number, 0, state, **changes)
        return msgspec.msgpack.decode(await self._store.handle_request(node, msgspec.msgpack.encode(commit)))


@virtual
async def test_a_former_holder_commits_nothing():
    leader = ActorLeader()
    former, present = await leader.claim("n1"), await leader.claim("n2")
    assert await leader.commit("n2", present, 1, b"new")
    assert not await leader.commit("n1", former, 2, b"old")
    assert (await leader.claim("n3")).state == b"new"


@virtual
async def test_a_late_copy_of_a_commit_undoes_no_later_commit():
    leader = ActorLeader()
    grant = await leader.claim("n1")
    for number in (1, 2, 1):
        assert await leader.commit("n1", grant, number, b"%d" % number)
    assert (await leader.claim("n2")).state == b"2"


@virtual
async def test_a_new_holder_gets_the_replies_of_earlier_calls():
    leader, replies = ActorLeader(), {"order-1": KeptReply(1, 7, 60.0, b"paid")}
    await leader.commit("n1", await leader.claim("n1"), 1, b"1", replies=replies)
    assert (await leader.claim("n2")).replies == replies
