"""`Node`, `Client` and their blocking twins have the same verbs, arguments and results."""

import asyncio
import contextlib
import dataclasses
import inspect
import itertools
import json
import subprocess
import sys
import typing
from collections.abc import AsyncIterator

import click
import pytest

import fdn
import fdn.sync
from fdn.cli.guesses import find_command
from fdn.cli.root import root
from fdn.client.verbs import resolved as done

# Every difference, with its reason. docs/reference/nodes-and-clients.md shows them to users.
POOLED = "subscribe.processes subscribe.threads subscribe.memory subscribe.recycle_after subscribe.handler_timeout"
ONLY_NODES = {
    "membership": "start stop leave drain retire join wait_stopped name endpoints settings http dns topology",
    "a member's local state": "facts offers registry stats metrics ask ask_all withdraw",
    "large objects": "blob shared_array shared_buffer",
    "a member's send queues": "call.policy call.when_full stream.when_full cast.when_full cast.latest "
    "cast_many publish.when_full publish.latest proxy.policy proxy.balance",
    "a member's delivery state": "cast.delivery cast.confirm publish.confirm publish.causal",
    "a member's workers": "subscribe.policy subscribe.queue_max subscribe.concurrency subscribe.ordered_by "
    "serve.target serve.mailbox_max serve.threads serve.retries serve.labels serve.weight serve.endpoint serve.checks",
    "a member's worker processes": f"map executor joblib serve.processes serve.memory serve.recycle_after "
    f"serve.timeout {POOLED}",
    "a client pings its node": "ping.node",
}
ONLY_CLIENTS = "connect connections node timeout work claim call.channel lock.shared serve.handler"
names = (f"name{number}" for number in itertools.count())


def surface(cls, forwards_to=None):
    """Public names, and `verb.parameter` for each parameter."""
    found = set()
    for name in dir(cls):
        if name.startswith("_"):
            continue
        found.add(name)
        if inspect.isfunction(verb := getattr(cls, name)):
            forms = typing.get_overloads(verb) or [verb]
            if forwards_to and "options" in inspect.signature(verb).parameters:
                forms = typing.get_overloads(target := getattr(forwards_to, name)) or [target]
            found |= {f"{name}.{each}" for form in forms for each in inspect.signature(form).parameters}
    return {each for each in found if not each.endswith((".port", ".self"))}  # a face supplies both


def missing(ours, theirs):
    return {name for name in ours - theirs if "." not in name or name.partition(".")[0] in theirs}


@pytest.mark.parametrize(
    ("one", "other", "only_one", "only_other"),
    [
        (fdn.Node, fdn.Client, " ".join(ONLY_NODES.values()), ONLY_CLIENTS),
        (fdn.Node, fdn.sync.Node, f"aclose subscribe.concurrency subscribe.ordered_by {POOLED}", "read_blob save_blob"),
        (fdn.Client, fdn.sync.Client, "aclose", ""),
        (fdn.ClientClaim, fdn.sync.ClientClaim, "aclose", "close"),
        (fdn.Kv, fdn.ClientKv, "put.ephemeral", ""),
    ],
    ids=["clients", "blocking nodes", "blocking clients", "locks", "kv"],
)
def test_verbs_and_arguments_differ_only_as_listed(one, other, only_one, only_other):
    set_in_init = {fdn.Node: {"settings"}, fdn.Client: {"id"}, fdn.sync.Client: {"id"}}
    ours, theirs = surface(one) | set_in_init.get(one, set()), surface(other, one) | set_in_init.get(other, set())
    assert missing(ours, theirs) == set(only_one.split())
    assert missing(theirs, ours) == set(only_other.split())


@pytest.mark.parametrize(
    "words",
    "call, publish, subscribe, members, lock, semaphore, election, barrier, queue put, "  # noqa: SIM905
    "kv get, kv put, kv list, kv delete, kv txn, kv watch".split(", "),
)
def test_the_command_line_takes_the_verbs_of_the_api(words):
    assert find_command(click.Context(root), words.split())[2] == []


@dataclasses.dataclass
class Point:
    x: int
    y: bytes = b""


class Shapes:
    def __init__(self, node: fdn.Node):
        self._node = node

    async def tell(self, subject: str) -> None:
        await self._node.publish(subject, self._node.name)

    async def point(self, x: int) -> Point:
        return Point(x)

    async def points(self, n: int) -> AsyncIterator[Point]:
        for x in range(n):
            yield Point(x)

    async def about(self, context: fdn.Context) -> list:
        return [context.node_name, context.node_id, dict(context.headers)]


@pytest.fixture(scope="module")
def cluster():
    with (
        fdn.sync.Node(bind="tcp://127.0.0.1:0", name="eu") as eu,
        fdn.sync.Node(bind="tcp://127.0.0.1:0", name="us", join=[eu.endpoint]) as us,
    ):
        for node in (eu, us):
            node.serve("shapes", Shapes, labels={"zone": node.name})
        fdn.testing.eventually("both instances", lambda: len(eu.registry.instances("shapes")) == 2)
        eu.kv.put("begun", "yes", timeout=60)
        yield eu, us


@pytest.fixture(params=["Node", "sync.Node", "Client", "sync.Client"])
def run(request, cluster):
    """A decorator that runs a scenario through one of the four classes."""
    node = cluster[0]

    async def with_client(scenario):
        made = fdn.Client if request.param == "Client" else fdn.sync.Client
        async with block(made(node.endpoint, timeout=20)) as client:
            await scenario(client, next(names))

    def runner(scenario):
        if request.param == "Node":
            node._do(lambda: scenario(node._node, next(names)), 60)
        else:
            asyncio.run(scenario(node, next(names)) if request.param == "sync.Node" else with_client(scenario))

    return runner


@contextlib.asynccontextmanager
async def block(thing):
    if hasattr(type(thing), "__aenter__"):
        async with thing as entered:
            yield entered
    else:
        with thing as entered:
            yield entered


async def first(items):
    if hasattr(items, "__anext__"):
        async with contextlib.aclosing(items):
            return await anext(items)
    with contextlib.closing(items):
        return next(items)


def test_messages_take_headers_returns_and_match(run, cluster):
    @run
    async def scenario(api, name):
        assert (api.node_name, api.node_id) == ("eu", cluster[0].id)
        members = await done(api.members())
        assert [(each.node_name, each.node_id) for each in members] == [(each.name, each.id) for each in cluster]
        assert "<td>us</td>" in members._repr_html_()
        async with block(await done(api.subscribe(name, payload=str))) as events:
            for node in (*cluster, cluster[1], cluster[0]):
                options = {"match": f"zone={node.name}", "headers": {"a": "b"}}
                assert await done(api.call("shapes.about", **options)) == [node.name, node.id, {"a": "b"}]
                assert await first(api.stream("shapes.about", **options)) == [node.name, node.id, {"a": "b"}]
                await done(api.cast("shapes.tell", name, **options))
                event = await done(events.next(20))
                assert (event.payload, event.headers) == (node.name, {"a": "b"})
                assert (event.node_name, event.node_id) == (node.name, node.id)
            await done(api.publish(name, 7))  # dropped: not a str
            await done(api.publish(name, "text", headers={"c": "d"}))
            assert (await done(events.next(20))).headers == {"c": "d"}
            assert await done(events.next(0.001)) is None
        assert (await done(api.call("shapes.about")))[2] == {}
        assert await done(api.call("shapes.point", 1, returns=Point, retry=fdn.Retry(retries=1))) == Point(1)
        assert await first(api.stream("shapes.points", 2, returns=Point)) == Point(0)
        assert await done(api.proxy(Shapes, "shapes").point(3)) == Point(3)
        with pytest.raises(fdn.BadRequest) as remote:
            await done(api.call("shapes.point@us", "text"))
        assert (remote.value.node_name, remote.value.node_id) == ("us", cluster[1].id)
        for error, options in [
            (fdn.BadRequest, {"returns": int}),
            (fdn.BadRequest, {"match": "zone=="}),
            (fdn.BadRequest, {"headers": {"a": 1}}),
            (fdn.NotFound, {"match": "zone=moon"}),
        ]:
            with pytest.raises(error):
                await done(api.call("shapes.point", 1, **options))


def test_the_command_line_takes_headers_and_match(cluster):
    words = f"call shapes.about --match zone=us -H a:b --key k --priority 1 --timeout 20s -j {cluster[0].endpoint}"
    printed = subprocess.check_output([sys.executable, "-m", "fdn", *words.split()], timeout=60)
    assert json.loads(printed) == ["us", cluster[1].id, {"a": "b"}]


def test_the_store_has_rows_watches_and_guards(run):
    @run
    async def scenario(api, key):
        kv = api.kv
        revision = await done(kv.put(key, "1"))
        for row in (await done(kv.get(key)), *await done(kv.list(key)), await done(kv.wait(key, bool))):
            assert row.value == row["value"] == b"1"
        change = await first(kv.watch(key, since=revision))
        assert (change.now.value, change["now"]["modified"], change.before) == (b"1", revision, None)
        async with block(api.lock(key)) as lock:
            await done(kv.cas(key, "2", expected="1", guard=lock))
        for write in (lambda: kv.put(key, "3", guard=lock), lambda: kv.delete(key, guard=lock)):
            with pytest.raises(fdn.Conflict):
                await done(write())
        with pytest.raises(fdn.Conflict) as conflict:
            await done(kv.cas(key, "3", expected="1"))
        assert conflict.value.facts["row"].value == b"2"
        exists = fdn.Compare(key, fdn.Property.CREATED, fdn.Operator.GREATER)
        operations = [fdn.Put(key, "4"), {"op": "get", "key": key}, fdn.Get(key, limit=1), fdn.Delete(key)]
        result = await done(kv.txn([exists, {"key": key, "value": "2"}], operations))
        assert (result.succeeded, result["count"], result.rows[2][0].value) == (True, 4, b"4")


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize(("verb", "arguments"), [("lock", ()), ("semaphore", (1,)), ("election", ()), ("queue", ())])
def test_a_block_holds_and_releases_also_after_try_acquire(run, verb, arguments):
    @run
    async def scenario(api, name):
        thing = getattr(api, verb)(name, *arguments)
        assert name in repr(thing)
        tokens = []
        for tried in (False, True, False):
            if verb == "queue":
                await done(thing.put("job"))
            async with block(await done(thing.try_acquire()) if tried else thing) as hold:
                assert await done(thing.try_acquire()) is None
                assert (await done(thing.look())).holders[0].token == hold.token
                await done(api.kv.put(name, "", guard=hold))
                assert hold.state != "expired"
                tokens.append(hold.token)
            assert hold.state == "expired"
        assert tokens[0] < tokens[1] < tokens[2]


def test_each_primitive_has_its_own_verbs(run):
    @run
    async def scenario(api, name):
        queue = api.queue(name, tries=1)
        await done(queue.put("job"))
        with contextlib.suppress(KeyError):
            async with block(queue):
                raise KeyError
        assert [await done(each()) for each in (queue.size, queue.retry_failed, queue.size)] == [0, 1, 1]
        async with block(api.election(name, value="a")) as leadership:
            await done(leadership.proclaim("b"))
            assert (await first(api.election(name).observe())).value == b"b"
        await done(leadership.wait_lost())
        assert await done(api.election(name).leader()) is None
        async with block(api.barrier(name, 1)) as meeting:
            pass
        assert await done(api.barrier(name, 1).wait()) > meeting.token
        await done(api.semaphore(name, 1).resize(2))
        async with block(api.semaphore(name, 1)), block(api.semaphore(name, 1)), block(api.rwlock(name).shared()):
            assert await done(api.rwlock(name).exclusive().try_acquire()) is None
        assert [await done(api.counter(name).add(2)), await done(api.sequence(name).next())] == [2, 3]
        assert await done(api.latch(name, 1).count_down()) == 0
        await done(api.latch(name, 1).wait())
        await done(api.gate(name).close())
        with pytest.raises((fdn.DeadlineExceeded, fdn.NoQuorum)):  # a slow first read also ends the wait
            await done(api.gate(name).wait(timeout=0.05))
        is_async = hasattr(api, "aclose")
        for result in ("first", "second"):
            assert await done(api.once(name, lambda result=result: done(result) if is_async else result)) == b"first"
