"""Every request that fdn repeats by itself acts once: each is delivered again, after later orders and a failover."""

import asyncio
import collections
import typing

import msgspec
import pytest

import fdn
from fdn.services.actors.actor_host import ActorHost
from fdn.services.actors.messages import ActorStoreRequest
from fdn.services.log.reply_cache import LogReplyCache
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.tenant import partition_of
from fdn.services.streams.consumers import requests as groups
from fdn.services.streams.part import StreamsPart
from fdn.services.supervision import tree_store as trees
from fdn.services.supervision.messages import TreeRequest, TreeStoreMessage
from fdn.services.tasks import messages
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.requests import NewTask
from fdn.testing import Cluster, until, virtual

READS = "it changes nothing that is stored"
STATE = "it names the state that it wants, or has a number that the leader stores"
ORDER = "it carries an id, and gets its first answer again"
TABLE = {
    # tasks and workflows
    **dict.fromkeys(["FindTask", "AwaitEnds", "ScanTasks", "CountQueues", "LoadTaskChunk", "LoadSchedules"], READS),
    **dict.fromkeys(["LoadGroup", "LoadSteps", "AwaitWorkflowReply", "ReportWaits", "TraceWaits"], READS),
    **dict.fromkeys(
        ["AddTasksOnce", "StoreTaskChunk", "PullTasks", "ReportRuns", "RequestCredits", "IssueCredits"], STATE
    ),
    **dict.fromkeys(["RecordSteps", "DeliverSignal", "AddChild", "CancelChild", "EndChild"], STATE),
    **dict.fromkeys(["RequestChildRelease", "ReleaseChild", "RecordRuns", "ReportWorkflowNote"], STATE),
    **dict.fromkeys(["AddTasks", "SteerTasks", "RewindFlow", "SetPause", "ChangeSchedule", "DropQueue"], ORDER),
    "CheckOrigin": READS,
    # actors
    **dict.fromkeys(["ScanActors", "ScanStates", "InspectActor"], READS),
    **dict.fromkeys(["ClaimActor", "CommitActor", "CommitActors", "ControlActor"], STATE),
    # trees
    **dict.fromkeys(["ListChildren", "ReadDeaths"], READS),
    "HostReport": STATE,
    **dict.fromkeys(["SpawnTree", "ChangeTree", "ScaleTree", "StopTree"], ORDER),
    # consumer groups
    **dict.fromkeys(["ReadEvents", "FindGroup", "ListGroups", "ListDeadLetters", "ShowDeadLetter"], READS),
    **dict.fromkeys(["JoinGroup", "PullEvents", "SettleEvents"], STATE),
    **dict.fromkeys(["UpdateGroup", "DeleteGroup", "RetryDeadLetters", "DropDeadLetters"], ORDER),
}
TYPES = {"tasks": messages.ToTaskLeader, "actors": ActorStoreRequest, "supervision": TreeStoreMessage}
GROUP_TYPES = {
    it.NAME.replace("fdn.stream.", "consumers."): it
    for it in vars(groups).values()
    if isinstance(it, type) and issubclass(it, groups.LeaderQuery) and hasattr(it, "NAME")
}

app = fdn.App("shop")
effects = collections.Counter()


@app.task(retries=0)
async def fail(text: str) -> None:
    effects["fail"] += 1
    raise fdn.Conflict("a planned failure")


@app.task(shared="pool", concurrency=1)
async def limited() -> None:
    effects["limited"] += 1


@app.task(debounce="1h", unique="key")
async def index(key: str, text: str) -> None: ...


async def charge() -> None: ...


async def refund(_: None) -> None:
    effects["refund"] += 1


@app.workflow
async def ship(flow: fdn.Flow) -> None:
    await flow.signal("never")


@app.workflow
async def fulfil(flow: fdn.Flow) -> None:
    await flow.step(charge, undo=refund)
    await flow.child(limited)
    await flow.signal("paid")
    await flow.child(ship)


@app.workflow(keep=1)
async def wrap(flow: fdn.Flow) -> None:
    await flow.step(charge)


@app.workflow
async def label(flow: fdn.Flow) -> None:
    await flow.step(charge)


@app.workflow
async def pack(flow: fdn.Flow) -> None:
    await flow.child(wrap)


@app.actor("cart")
class Cart:
    state: list[str]
    me: fdn.ActorContext

    def add(self, item: str) -> list[str]:
        if item:
            self.state.append(item)
            self.me.submit(index, "cart", item)
        return self.state


@app.child("tail")
async def tail() -> None:
    await asyncio.Event().wait()


async def refuse(order: int) -> None:
    effects["letter"] += 1
    raise fdn.Conflict("a planned failure")


class Delivery(typing.NamedTuple):
    kind: str
    sender: str
    send: typing.Callable  # takes a node
    answer: object


@pytest.fixture
def deliveries(monkeypatch):
    """Record each request that has got an answer from a leader, or from an actor's holder."""
    seen, ask_tenant, ask_stream, direct = (
        [],
        PartitionsPart._send_tenant_request,
        StreamsPart.request_leader,
        ActorHost.direct,
    )

    async def to_tenant(part, partition, tenant, request, *limits):
        answer = await ask_tenant(part, partition, tenant, request, *limits)
        for each in request if isinstance(request, list) else [request]:
            message = msgspec.msgpack.decode(each, type=TYPES[tenant])
            if isinstance(message, messages.AddChild) and message.name == "wrap":
                continue  # its `keep` is over before the repetition, so its id is free again
            kind = trees._REQUESTS[message.name] if isinstance(message, TreeRequest) else type(message)

            def send(node, each=each):
                return ask_tenant(node._parts.get("partitions"), partition, tenant, each, 3)

            seen.append(Delivery(kind.__name__, part.kernel.identity.name, send, None if each != request else answer))
        return answer

    async def to_stream(part, name, request, payload, *args, **options):
        answer = await ask_stream(part, name, request, payload, *args, **options)

        def send(node):
            return ask_stream(node._parts.get("streaming"), name, request, payload, timeout_s=3)

        if request in GROUP_TYPES:
            seen.append(Delivery(GROUP_TYPES[request].__name__, part.kernel.identity.name, send, answer))
        return answer

    async def to_holder(host, request, timeout_s):
        answer = await direct(host, request, timeout_s)
        if request.order and not request.is_forwarded:
            seen.append(Delivery("ControlActor", host.peers.name, lambda node: direct(host, request, 5), None))
        return answer

    monkeypatch.setattr(PartitionsPart, "_send_tenant_request", to_tenant)
    monkeypatch.setattr(StreamsPart, "request_leader", to_stream)
    monkeypatch.setattr(ActorHost, "direct", to_holder)
    effects.clear()
    return seen


async def first_orders(node):
    failing = await node.submit(fail, "x" * 100_000, id="f")
    await until(lambda: effects["fail"] == 1)
    await asyncio.sleep(0.1)
    assert await failing.retry()
    assert await (await node.submit(index, "cancelled", "", id="c")).cancel()
    await node.submit(index, "page", "first")
    await node.submit(index, "page", "second")
    await node._parts.get("tasks").add_once(messages.AddTasksOnce("fail", [NewTask(args=["y"])], "db", [], ["a"]))
    assert await node.tasks.pause(fail)
    await node.tasks.schedule("gone", id="daily", every="1d")
    assert await node.tasks.unschedule("gone", "daily")
    await node.tasks.forget("gone")
    await (await node.submit(pack)).result()
    for run in await asyncio.gather(*(node.submit(label) for _ in range(8))):
        await run.result()
    run = await node.submit(fulfil, id="w")
    await run.signal("paid")
    await asyncio.sleep(1)
    assert await run.cancel()
    await asyncio.gather(*(node.actor(Cart, key).add("pen") for key in range(20)))
    await node.actors.move(Cart, 1)
    await node.actors.stop(Cart, 0, delete=True)
    tree = await node.spawn(fdn.Supervisor("crew", fdn.Child(tail)))
    await tree.scale("tail", 2)
    await tree.change(fdn.Supervisor("crew", fdn.Child(tail, name="other")))
    await tree.stop()
    await node.streams.create("orders", subjects=["orders.>"])
    for group in ("billing", "audit"):
        await node.subscribe("orders.>", refuse, durable=group, retries=0)
    await node.publish("orders.a", 1)
    await asyncio.sleep(1)
    assert await node._port.send_request(groups.RetryDeadLetters("orders", "billing")) == 1
    assert await node._port.send_request(groups.DropDeadLetters("orders", "audit")) == 1
    await (await node.subscribe("orders.c", durable="spare")).close()
    await node.streams.update_group("orders", "spare", pattern="orders.d")
    await node._port.send_request(groups.DeleteGroup("orders", "spare"))
    await (await node.subscribe("orders.c", durable="spare")).close()


async def later_orders(node):
    """Make a state that a repetition of the first orders would change."""
    assert await node.tasks.run(index, "c").retry()
    await node.submit(index, "page", "third")
    assert await node.tasks.resume(fail)
    await node.tasks.schedule("gone", id="daily", every="2d")
    assert await node.tasks.run(fulfil, "w").resume()
    await node.actor(Cart, 0).add("ink")
    await node.spawn(fdn.Supervisor("crew", fdn.Child(tail)))
    await node.publish("orders.a", 2)


async def stored(cluster):
    """Return the rows that only a request may change, and what the actors' callers see."""
    rows = {"effects": dict(effects), "cart": await cluster["w1"].actor(Cart, 0).add("")}
    for node in cluster.nodes[:3]:
        for led in node._parts.get("partitions").leaderships():
            rows |= dict(led.scan("a", "z", 10_000))
        for led in node._parts.get("streaming")._driver.leaders.values():
            rows |= led.state
    # A claim renews the holder's token, and a request for credits its own number.
    passing = ("actors/a/", "actors/r/", "actors/d/", "tasks/n/", "tasks/limit/")
    pauses = {it.name: it.paused_at for it in await cluster["w1"].tasks.counts()}
    return {key: value for key, value in rows.items() if not key.startswith(passing)} | {"pauses": pauses}


def test_the_table_has_every_request():
    kinds = [*(it for each in TYPES.values() for it in typing.get_args(each)), *trees._REQUESTS.values()]
    assert {it.__name__ for it in (*kinds, *GROUP_TYPES.values())} - {"TreeRequest"} == TABLE.keys() - {"ControlActor"}


@pytest.mark.long
@virtual
async def test_each_request_acts_once_although_it_is_delivered_again_after_a_failover(deliveries):
    async with Cluster(3, expect=3) as cluster:
        node = await cluster.start("w1", app, stateless=True)
        await cluster.start("w2", app, stateless=True)
        await cluster.settle()
        for orders in (first_orders, later_orders):
            await orders(node)
            await cluster.advance(2)
            for each in cluster.nodes[:3]:  # every log gets a new leader
                cluster.kill(each)
            for number in range(3):
                await cluster.start(number)
            await cluster.advance(6)
            before, first = await stored(cluster), [*deliveries]
            answers = await asyncio.gather(*(it.send(cluster[it.sender]) for it in first), return_exceptions=True)
            await cluster.advance(1)
            assert await stored(cluster) == before
            repeated = zip(first, answers, strict=True)
            assert [(it, new) for it, new in repeated if TABLE[it.kind] == ORDER and it.answer not in (new, None)] == []
        assert {kind for kind, rule in TABLE.items() if rule != READS} <= {it.kind for it in first}
        assert effects["refund"] == 1


@virtual
async def test_a_late_copy_of_a_refused_request_is_refused_too(monkeypatch):
    refused = []

    def keep_refused(kind, method):
        send = getattr(kind, method)

        async def send_and_keep(*arguments, **options):
            try:
                return await send(*arguments, **options)
            except (fdn.Conflict, fdn.NotFound) as error:
                refused.append((type(error), error.message, lambda: send(*arguments, **options)))
                raise

        monkeypatch.setattr(kind, method, send_and_keep)

    keep_refused(PartitionsPart, "request_tenant")
    keep_refused(StreamsPart, "request_leader")
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        run = await node.submit("gone", after="1d")
        tree = await node.spawn(fdn.Supervisor("crew", fdn.Child(tail)))
        await node.streams.create("orders", subjects=["orders.>"])
        for request in (
            node.tasks.forget("gone"),
            node.spawn(fdn.Supervisor("crew", fdn.Child(tail, name="other"))),
            node._port.send_request(groups.DeleteGroup("orders", "spare")),
        ):
            with pytest.raises((fdn.Conflict, fdn.NotFound)):
                await request
        await run.cancel()
        await tree.stop()
        await (await node.subscribe("orders.c", durable="spare")).close()
        assert len(refused) == 3
        for kind, message, send_again in refused:
            with pytest.raises(kind) as raised:
                await send_again()
            assert raised.value.message == message


@virtual
async def test_a_client_that_loses_its_node_with_the_reply_gets_the_first_reply(monkeypatch):
    async with Cluster(3, expect=3) as cluster:
        entry = await cluster.start("entry", stateless=True)
        run = await cluster[0].submit("mail", id="m", after="1h")
        send = TasksPart._collect

        async def lose_answer(part, message, kind):
            answer = await send(part, message, kind)
            if part.kernel.identity.name == "entry" and isinstance(message, messages.SteerTasks):
                assert await run.retry()
                cluster.kill(entry)
            return answer

        monkeypatch.setattr(TasksPart, "_collect", lose_answer)
        client = cluster.client(entry)
        await client.tasks.counts()
        await cluster.advance(2)  # the client learns the other members
        assert await client.tasks.run("mail", "m").cancel()
        assert await run.status() == "waiting"


@pytest.mark.long
@virtual
async def test_a_client_does_not_call_its_own_repeated_event_a_duplicate(monkeypatch):
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].streams.create("orders", subjects=["orders.>"])
        entry = await cluster.start("entry", stateless=True)
        client = cluster.client(entry)
        await client.publish("orders.a", 1, id="first")
        await cluster.advance(2)  # the client learns the other members
        monkeypatch.setattr(entry._parts.get("streaming")._requests, "on_reply", lambda *_: cluster.kill(entry))
        assert (await client.publish("orders.a", 2, id="second")).duplicate is None
        assert (await client.publish("orders.a", 2, id="second")).duplicate is True
        assert (await client.streams.info("orders")).events == 2


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("worker", ["slow", "restarted", "gone"])
@virtual
async def test_a_second_cancellation_at_a_new_leader_skips_the_undos_only_without_a_worker(worker):
    effects.clear()
    async with Cluster(3, expect=3) as cluster:
        await cluster.start("w1", app, stateless=True)
        run = await cluster[0].submit(fulfil, id="w")
        await cluster.advance(2)
        await cluster[0].tasks.pause(fulfil)
        assert await run.cancel()
        leader = cluster[cluster[0]._parts.get("partitions").leader_of(partition_of("fulfil"))[:2]]
        other = next(it for it in cluster.nodes if it is not leader)
        if worker == "slow":
            cluster["w1"]._parts.get("partitions")._tenant_requests._send = lambda *_: None
        else:
            await cluster["w1"].stop()
        await leader.stop()
        await cluster.advance(4 * (worker == "slow"))
        second = asyncio.create_task(other.tasks.run(fulfil, "w").cancel())
        await cluster.advance(0.5)
        if worker == "restarted":
            await cluster.start("w1")
        assert await second
        assert (await other.tasks.run(fulfil, "w").status() == "cancelled") == (worker == "gone")


def test_the_oldest_replies_are_forgotten_past_the_limit():
    rows = {}
    for number in range(100):
        answers = LogReplyCache("o/", rows.items(), 1024)  # each order meets a new leader
        rows = {key: value for key, value in (rows | answers.store(str(number), b"x" * 52)).items() if value}
    assert len(rows) == 10
    assert [answers.find(it) for it in ("89", "90", "99")] == [None, b"x" * 52, b"x" * 52]


@virtual
async def test_a_restarted_state_node_leaves_work_with_a_worker_that_has_not_dialled_it_yet():
    slow, runs = fdn.App(), collections.Counter()

    @slow.task()
    async def bake() -> None:
        runs["task"] += 1
        await asyncio.sleep(20)

    @slow.child("oven")
    async def oven() -> None:
        runs["child"] += 1
        await asyncio.Event().wait()

    async with Cluster(1) as cluster:
        worker = await cluster.start("w1", slow, stateless=True)
        run = await worker.submit(bake)
        await worker.spawn(fdn.Supervisor("bakery", fdn.Child(oven)))
        await cluster.advance(5)
        await cluster.stop("n1")
        cluster.cut("n1", "w1")
        await cluster.start("n1", slow, join=())
        await cluster.advance(1)
        cluster.heal()
        await run.result(60)
        assert runs == {"task": 1, "child": 1}
