"""A call or stream between two running ends outlives the orderly stop of every node between them."""

import asyncio
import collections
import contextlib
import random
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, encode
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.settings import DataSettings
from fdn.testing import Cluster, virtual
from fdn.transports.zmq.keypair import new_keypair

PROMPT_S = 3.0  # a stop that waited for a call would take `drain_timeout_s`
HOUR_S = 3600


class Engine:
    """The handlers of each kind of call, and the record of their runs."""

    def __init__(self) -> None:
        self.runs: collections.Counter[str] = collections.Counter()
        self.cancelled: list[str] = []

    @contextlib.contextmanager
    def run(self, tag: str):
        self.runs[tag] += 1
        try:
            yield
        except asyncio.CancelledError, GeneratorExit, fdn.Cancelled:
            self.cancelled.append(tag)
            raise

    async def serve(self, server) -> None:
        async def wait(tag: str, seconds: float, size: int = 0, fails: bool = False) -> bytes:
            with self.run(tag):
                await asyncio.sleep(seconds)
            if fails:
                raise fdn.Conflict(tag)
            return bytes(size)

        async def count(tag: str, total: int, step_s: float, size: int = 0, fails: bool = False) -> AsyncIterator:
            with self.run(tag):
                for number in range(total):
                    yield [number, bytes(size)]
                    await asyncio.sleep(step_s)
            if fails:
                raise fdn.Conflict(tag)

        async def collect(tag: str, step_s: float, items: AsyncIterator[list]) -> list[int]:
            got = []
            with self.run(tag):
                async for number, _ in items:
                    got.append(number)
                    await asyncio.sleep(step_s)
            return got

        async def echo(tag: str, step_s: float, items: AsyncIterator[list]) -> AsyncIterator:
            with self.run(tag):
                async for item in items:
                    yield item
                    await asyncio.sleep(step_s)

        for handler in (wait, count, collect, echo):
            if isinstance(server, fdn.Node):
                server.serve(handler.__name__, handler)
            else:
                await server.serve(handler.__name__, handler)


async def numbers(total: int, step_s: float, size: int = 0):
    for number in range(total):
        yield [number, bytes(size)]
        await asyncio.sleep(step_s)


async def read(stream, step_s: float, size: int = 0) -> list[int]:
    got = []
    async with stream:
        async for number, filling in stream:
            assert len(filling) == size
            got.append(number)
            await asyncio.sleep(step_s)
    return got


async def use(caller, kind: str, tag: str, seconds: float, total: int, size: int, slow: str) -> None:
    """Make one call that lasts `seconds`, and check its result. `slow` names the end that sets the pace."""
    produce_s, read_s = (seconds / total, 0) if slow == "producer" else (0, seconds / total)
    if kind == "wait":
        assert await caller.call(kind, {"tag": tag, "seconds": seconds, "size": size}, timeout=HOUR_S) == bytes(size)
        return
    if kind == "count":
        stream = caller.stream(kind, {"tag": tag, "total": total, "step_s": produce_s, "size": size}, timeout=HOUR_S)
        got = await read(stream, read_s, size)
    elif kind == "collect":
        items = numbers(total, produce_s, size)
        got = await caller.call(kind, {"tag": tag, "step_s": read_s}, items=items, timeout=HOUR_S)
    else:
        stream = caller.stream(kind, {"tag": tag, "step_s": 0}, items=numbers(total, produce_s, size), timeout=HOUR_S)
        got = await read(stream, read_s, size)
    assert got == list(range(total)), tag


@contextlib.asynccontextmanager
async def ends(caller_at: str, server_at: str, seed: int = 0, **settings):
    """Yield a cluster, a caller and an engine. An end is the node `n4` itself, or a client of the named node."""
    cluster = Cluster(4, seed=seed, drain_timeout_s=10, **settings)
    cluster.use_latencies()
    async with cluster, contextlib.AsyncExitStack() as stack:
        caller, server = [
            cluster["n4"] if at == "node" else await stack.enter_async_context(cluster.client(at))
            for at in (caller_at, server_at)
        ]
        engine = Engine()
        await engine.serve(server)
        await asyncio.sleep(1)
        await caller.call("wait", {"tag": "first", "seconds": 0})
        engine.runs.clear()
        await asyncio.sleep(2)  # the clients learn the members
        yield cluster, caller, engine


async def stop_promptly(cluster: Cluster, *names: str) -> None:
    began = asyncio.get_running_loop().time()
    await asyncio.gather(*map(cluster.stop, names))
    assert asyncio.get_running_loop().time() - began < PROMPT_S * len(names)


def relays(cluster: Cluster) -> int:
    built = (cluster[name]._clients.built for name in ("n1", "n2", "n3", "n4") if cluster.is_up(name))
    return sum(it.unfinished for it in built if it is not None)


KINDS = ("wait", "count", "collect", "echo")
PATHS = [("n1", "node"), ("node", "n1"), ("n1", "n1"), ("n1", "n2"), ("n2", "n1")]
paths = pytest.mark.parametrize(("caller_at", "server_at"), PATHS)


@pytest.mark.long(keep_one_in=3)
@paths
@pytest.mark.parametrize("slow", ["producer", "reader"])
@virtual
async def test_each_kind_of_call_outlives_the_stops_of_the_nodes_between_its_ends(caller_at, server_at, slow):
    async with ends(caller_at, server_at) as (cluster, caller, engine):
        calls = [asyncio.create_task(use(caller, kind, kind, 40, 1200, 0, slow)) for kind in KINDS]
        await asyncio.sleep(2)
        await stop_promptly(cluster, "n1", "n2")
        await stop_promptly(cluster, "n3")
        await asyncio.gather(*calls)
        assert engine.runs == dict.fromkeys(KINDS, 1)
        await asyncio.sleep(1)
        assert not relays(cluster)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("seed", range(6))
@virtual
async def test_calls_outlive_stops_at_random_moments(seed):
    rng = random.Random(seed)
    lanes = DataSettings(parallelism=rng.choice((1, 1, 3)))
    async with ends(*rng.choice(PATHS), seed=seed, data=lanes) as (cluster, caller, engine):

        async def use_later(tag: str) -> None:
            size = rng.choice((0, 0, 0, 5000, 200_000))
            total = rng.choice((3, 30) if size > 5000 else (3, 100, 700))
            shape = (
                rng.choice(KINDS),
                tag,
                rng.choice((0.05, 0.3, 5, 25)),
                total,
                size,
                rng.choice(("producer", "reader")),
            )
            await asyncio.sleep(rng.uniform(0, 8))
            await use(caller, *shape)

        async def restart(name: str) -> None:
            await asyncio.sleep(rng.choice((0, rng.uniform(0, 0.01), rng.uniform(0, 0.3))))
            await stop_promptly(cluster, name)
            await cluster.start(name)

        tags = [str(number) for number in range(16)]
        calls = [asyncio.create_task(use_later(tag)) for tag in tags]
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0, 2))
            await asyncio.gather(*map(restart, rng.sample(("n1", "n2", "n3"), rng.choice((1, 2, 3)))))
        await asyncio.gather(*calls)
        assert engine.runs == dict.fromkeys(tags, 1)
        await asyncio.sleep(1)
        assert not relays(cluster)


@paths
@virtual
async def test_a_finished_reply_reaches_its_slow_reader(caller_at, server_at):
    async with ends(caller_at, server_at) as (cluster, caller, _):
        calls = [asyncio.create_task(use(caller, "count", "a", 60, total, 0, "reader")) for total in (300, 500, 700)]
        await asyncio.sleep(2)
        for name in ("n1", "n2", "n3"):
            await stop_promptly(cluster, name)
        await asyncio.gather(*calls)


@pytest.mark.long(keep_one_in=3)
@paths
@pytest.mark.parametrize("after_s", [0.06, 0.11, 0.12, 5])
@virtual
async def test_a_cancellation_during_or_after_the_move_reaches_the_handler(caller_at, server_at, after_s):
    async with ends(caller_at, server_at) as (cluster, caller, engine):
        calls = [asyncio.create_task(use(caller, kind, kind, 100, 1000, 0, "producer")) for kind in KINDS]
        await asyncio.sleep(1)
        stop = asyncio.create_task(stop_promptly(cluster, "n1", "n2"))
        await asyncio.sleep(after_s)
        for call in calls:
            call.cancel()
        await stop
        await asyncio.sleep(1)
        assert sorted(engine.cancelled) == sorted(KINDS)
        assert not relays(cluster)


@paths
@virtual
async def test_errors_deadlines_and_the_instance_arrive_after_the_move(caller_at, server_at):
    async with ends(caller_at, server_at) as (cluster, caller, engine):
        got = []

        async def read_until_error() -> None:
            async for number, _ in caller.stream("count", {"tag": "b", "total": 8, "step_s": 1, "fails": True}):
                got.append(number)

        async def instance_of_late_stream() -> str:
            async with caller.stream("wait", {"tag": "d", "seconds": 8}, timeout=60) as stream:
                await anext(stream)
                return stream.instance

        calls = asyncio.gather(
            caller.call("wait", {"tag": "a", "seconds": 8, "fails": True}, timeout=60),
            read_until_error(),
            caller.call("wait", {"tag": "c", "seconds": 60}, timeout=8),
            instance_of_late_stream(),
            return_exceptions=True,
        )
        await asyncio.sleep(1)
        await stop_promptly(cluster, "n1", "n2")
        *errors, instance = await calls
        assert list(map(type, errors)) == [fdn.Conflict, fdn.Conflict, fdn.DeadlineExceeded]
        assert got == list(range(8))
        assert await caller.call(f"wait@{instance}", {"tag": "e", "seconds": 0}) == b""
        await asyncio.sleep(1)
        assert engine.cancelled == ["c"]
        assert not relays(cluster)


@paths
@virtual
async def test_large_items_and_replies_move(caller_at, server_at):
    async with ends(caller_at, server_at) as (cluster, caller, _):
        calls = [asyncio.create_task(use(caller, kind, kind, 6, 6, 3_000_000, "reader")) for kind in KINDS]
        await asyncio.sleep(1)
        await stop_promptly(cluster, "n1", "n2")
        await asyncio.gather(*calls)


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize(("caller_at", "server_at"), [("n1", "node"), ("node", "n1")])
@pytest.mark.parametrize("after_s", [0.1, 0.11, 0.12, 0.17, 0.18, 3])
@pytest.mark.parametrize("victim", ["former", "next"])
@virtual
async def test_a_kill_during_or_after_the_move_leaves_no_call_hanging(caller_at, server_at, after_s, victim):
    async with ends(caller_at, server_at) as (cluster, caller, engine):
        calls = asyncio.gather(*(use(caller, it, it, 100, 100, 0, "producer") for it in KINDS), return_exceptions=True)
        await asyncio.sleep(1)
        drain = asyncio.create_task(cluster["n1"].drain())
        await asyncio.sleep(after_s)
        for name in ("n1",) if victim == "former" else ("n2", "n3"):
            cluster.kill(name)
        async with asyncio.timeout(150):
            outcomes = await calls
        await asyncio.sleep(30)
        assert {type(it) for it in outcomes} <= {type(None), fdn.Unreachable}
        assert sorted(engine.cancelled) == sorted(kind for kind, it in zip(KINDS, outcomes, strict=True) if it)
        assert not relays(cluster)
        drain.cancel()


@virtual
async def test_a_call_under_a_policy_moves():
    async with ends("n1", "n1") as (cluster, caller, engine):
        policy = fdn.Policy(retries=2)
        call = asyncio.create_task(caller.call("wait", {"tag": "a", "seconds": 30}, timeout=60, policy=policy))
        await asyncio.sleep(1)
        await stop_promptly(cluster, "n1")
        assert await call == b""
        assert engine.runs == {"a": 1}


@contextlib.asynccontextmanager
async def guarded(tmp_path, served=">"):
    """Yield a cluster with keys, its key folder, and each key's file."""
    folder, files = KeyFolder(tmp_path), {}
    folder.init()
    for role, name in (("node", "n1"), ("node", "n2"), ("client", "front"), ("client", "engine"), ("client", "other")):
        public, secret = new_keypair()
        files[name] = str(folder.issue(AuthorizedKey(role, name, public), secret))
    for rule in ("front call >", f"engine serve {served}", "other call >"):
        folder.set_rule(Rule.parse(f"allow {rule}"))
    async with Cluster() as cluster:
        for name in ("n1", "n2"):
            await cluster.start(name, key_file=files[name])
        await cluster.settle()
        yield cluster, folder, files


@virtual
async def test_a_call_moves_with_keys_and_ends_with_its_permission(tmp_path):
    async with guarded(tmp_path) as (cluster, folder, files):
        engine, front = Engine(), cluster.client("n1", name="front", key_file=files["front"])
        await engine.serve(cluster.client("n1", name="engine", key_file=files["engine"]))
        short, long = (
            asyncio.create_task(use(front, "echo", tag, s, 50, 0, "producer")) for tag, s in (("a", 20), ("b", 900))
        )
        await asyncio.sleep(3)
        await stop_promptly(cluster, "n1")
        await short
        folder.set_rule(Rule.parse("deny front call echo"))
        with pytest.raises(fdn.Denied):
            await long
        await asyncio.sleep(1)
        assert engine.cancelled == ["b"]


@pytest.mark.parametrize("denied", ["model", "model.count"])
@virtual
async def test_a_methods_stream_moves_and_ends_by_the_rules_of_its_registration(tmp_path, denied):
    class Model:
        async def count(self) -> AsyncIterator[int]:
            for number in range(HOUR_S):
                yield number
                await asyncio.sleep(1)

    async with guarded(tmp_path, "model") as (cluster, folder, files):
        await cluster.client("n1", name="engine", key_file=files["engine"]).serve("model", Model)
        async with cluster["n2"].stream("model.count") as stream:
            assert await anext(stream) == 0
            await stop_promptly(cluster, "n1")
            assert [await anext(stream) for _ in range(30)] == list(range(1, 31))
            folder.set_rule(Rule.parse(f"deny engine serve {denied}"))
            with pytest.raises(fdn.Denied):
                async for _ in stream:
                    pass


@virtual
async def test_a_call_does_not_move_to_the_connection_of_another_client(tmp_path):
    async with guarded(tmp_path) as (cluster, _, files):
        await Engine().serve(cluster["n2"])
        front = cluster.client("n1", name="front", key_file=files["front"])
        other = cluster.client("n2", name="other", key_file=files["other"])
        await other.call("wait", {"tag": "a", "seconds": 0})
        call = asyncio.create_task(use(front, "count", "b", 10, 100, 0, "producer"))
        await asyncio.sleep(1)
        named = other.node_id, other._core.connection.links["data"].epoch
        front._core.connection.links["data"].send_queue.put(QueuedEnvelope(Kind.CORE, "fdn.next", 0, encode(named)))
        await front.call("wait", {"tag": "c", "seconds": 2})
        assert (cluster["n1"]._clients.get().moves.count, cluster["n2"]._clients.get().moves.count) == (1, 0)
        await call


@pytest.mark.long(keep_one_in=3)
@paths
@pytest.mark.parametrize("slow", ["producer", "reader"])
@virtual
async def test_calls_finish_at_the_former_node_if_the_members_ignore_the_move(caller_at, server_at, slow):
    async with ends(caller_at, server_at) as (cluster, caller, _):
        for name in ("n2", "n3", "n4"):
            del cluster[name]._data.protocols["fdn.next"]
        shapes = [(kind, total, size) for kind in KINDS for total, size in ((300, 0), (4, 1_500_000))]
        calls = [asyncio.create_task(use(caller, kind, kind, 6, total, size, slow)) for kind, total, size in shapes]
        await asyncio.sleep(1)
        assert await cluster["n1"].drain()
        await cluster.stop("n1")
        await asyncio.gather(*calls)
