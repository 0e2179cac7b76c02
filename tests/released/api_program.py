"""A program written for the released version as its docs show it; exit status 0 or 1, the last line says which."""

import asyncio
import dataclasses
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Protocol

import fdn
import fdn.sync
from consensus.machine import Add, Compare, Delete, Get, Operator, Property, Put
from fdn.testing import Cluster, ProcessCluster, eventually, until, virtual

app, seen = fdn.App("shop"), []


@dataclasses.dataclass
class Order:
    id: int
    customer: str


@app.service("math", version="1.2", capabilities=["cpu"], labels={"zone": "eu"}, weight=2, concurrency=8, mailbox_max=100,
             checks=[fdn.Check("call:ping", every=1, timeout=1, fall=2, rise=1)])  # fmt: skip
class Math:
    @fdn.idempotent
    def add(self, a: int, b: int) -> int:
        return a + b

    def ping(self) -> bool:
        return True

    async def countdown(self, n: int) -> AsyncIterator[int]:
        for left in range(n, 0, -1):
            yield left

    async def total(self, numbers: AsyncIterator[int], context: fdn.Context) -> int:
        assert context.remaining_s() > 0
        return sum([number async for number in numbers])

    def fail(self) -> None:
        raise ValueError("on purpose")


@app.service("who", threads=2)
def who(context: fdn.Context) -> list[object]:
    assert context.caller and context.target == "who"
    return [context.node, dict(context.headers)]


@app.subscribe("orders.*", queue="billing")
async def on_order(order: Order, context: fdn.Context) -> None:
    seen.append((order.customer, context.target))


@app.every("10s", at_once=True)
async def tick(node: fdn.Node) -> None:
    seen.append("tick")


@app.lifespan
async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
    seen.append("begin")
    yield


class MathLike(Protocol):
    async def add(self, a: int, b: int) -> int: ...
    def countdown(self, n: int) -> AsyncIterator[int]: ...


class Count(fdn.Interceptor):
    async def on_send(self, outgoing: fdn.Outgoing, proceed: object) -> object:
        seen.append("sent")
        return await proceed(outgoing)  # type: ignore[operator]


async def raises(error: type[fdn.Error], work: object) -> fdn.Error:
    try:
        await work  # type: ignore[misc]
    except error as found:
        return found
    raise AssertionError(f"no {error.__name__}")


@virtual
async def in_one_loop() -> None:
    async with Cluster(3, app=app, seed=1) as cluster:
        node, two, three = cluster.nodes
        facts = node.facts()
        # Calls
        assert (
            await node.call("math.add", [2, 3])
            == await node.call("math.add", {"a": 2, "b": 3}, returns=int, timeout=2)
            == 5
        )
        assert (await node.call("who@n2"))[0] == "n2" and await two.call(
            "math.add", [1, 1], retry=3, match="cpu & zone=eu & version>=1.1"
        ) == 2
        assert (
            await node.call(
                "math.add",
                [1, 2],
                retry=fdn.Retry(attempts=2),
                policy=fdn.Policy(retries=1, balance="p2c"),
                key="a",
                priority=1,
            )
            == 3
        )
        with fdn.headers({"unit": "m"}), fdn.deadline(3):
            assert (await node.call("who"))[1]["unit"] == "m"
        math = node.proxy(MathLike, "math")
        assert await math.add(2, 3) == 5 and [n async for n in math.countdown(2)] == [2, 1]
        async with node.stream("math.countdown", 3, returns=int) as numbers:
            assert [n async for n in numbers] == [3, 2, 1]
        assert await node.call("math.total", items=[1, 2, 6]) == 9
        await raises(fdn.RemoteError, node.call("math.fail"))
        assert "math.add" in str(await raises(fdn.NotFound, node.call("math.ad")))
        node.serve("echo", lambda text: text, version="2")
        await until(lambda: "echo" in str(two.offers()))
        assert await two.call("echo", "x") == "x"
        await two.cast("echo", "y", confirm=True, delivery="at_least_once")
        await node.withdraw("echo")
        # Events
        async with await two.subscribe("orders.>", payload=Order) as orders:
            assert orders.unaware == ()
            assert (
                await node.publish("orders.eu", Order(7, "Ada"), delivery="effectively_once", key="Ada", confirm=True)
                >= 2
            )
            event = await anext(orders)
            assert (event.subject, event.payload.customer, event.redelivered, orders.pending) == (
                "orders.eu",
                "Ada",
                False,
                0,
            )
            assert await node.flush() == 0
        await until(lambda: ("Ada", "orders.eu") in seen)
        slow = await two.subscribe("news", policy="drop_oldest", queue_max=1)
        for number in range(3):
            await node.publish("news", number)
        await until(lambda: slow.dropped == 2)
        assert isinstance(await anext(slow), fdn.Gap)
        # What all agree on
        revision = await node.kv.put("orders/limit", "10")
        row = await two.kv.get("orders/limit")
        assert row is not None and (row.key, row.value, row.modified, row.version) == (
            "orders/limit",
            b"10",
            revision,
            1,
        )
        await node.kv.cas("orders/limit", "20", revision=row.modified)
        conflict = await raises(fdn.Conflict, node.kv.cas("orders/limit", "30", expected="10"))
        assert conflict.facts["row"].value == b"20"
        result = await node.kv.txn(
            [Compare("orders/limit", Property.VALUE, Operator.EQUAL, value=b"20")],
            [Put("a", b"1"), Add("n", 2), Delete("b"), Get("a")],
        )
        assert result.succeeded and len(await node.kv.list("", limit=10)) >= 3 and await node.kv.age() >= 0
        assert (
            (await node.kv.get("a", consistency="lease")).value
            == (await two.kv.wait("a", lambda row: row is not None)).value
            == b"1"
        )
        async for change in node.kv.watch("orders/", since=revision):
            if change.now.value == b"20":
                break
        async with node.lock("job", ttl=10) as lock:
            assert await two.lock("job").try_acquire() is None and str(lock.state) == "safe"
            await node.kv.put("report", "x", guard=lock, ephemeral=True)
        async with node.rwlock("catalogue").shared(), two.rwlock("catalogue").shared():
            pass
        async with node.semaphore("api", 2), two.election("boss", value="n2:80") as boss:
            await boss.proclaim("busy")
            assert (await three.election("boss").leader()).value == b"busy"
        assert await asyncio.gather(node.barrier("b", 2).wait(), two.barrier("b", 2).wait())
        await node.latch("l", 1).count_down()
        await two.latch("l", 1).wait()
        await node.gate("g").close()
        await node.gate("g").open()
        await node.gate("g").wait()
        await node.queue("jobs").put("4711")
        async with two.queue("jobs") as item:
            assert (item.value, item.attempt) == (b"4711", 1)
        assert [
            await node.counter("c").add(2),
            await two.counter("c").get(),
            await node.sequence("s", block=1).next(),
            await node.queue("jobs").size(),
        ] == [2, 2, 1, 0]
        assert await node.once("tables", lambda: asyncio.sleep(0, "done")) == b"done"
        # What needs no leader
        await node.eventual.counter("v").add(2)
        await node.eventual.set("online").add("ada")
        await node.eventual.map("flags").put("banner", "on")
        await cluster.advance(5)
        assert [
            await two.eventual.counter("v").value(),
            await two.eventual.set("online").elements(),
            await two.eventual.map("flags").items(),
        ] == [2, {"ada"}, {"banner": b"on"}]
        carts = node.quorum("carts", ["n1", "n2", "n3"])
        await carts.write("1", "3 apples")
        assert (await carts.read("1")).value == b"3 apples"
        # The cluster
        assert (
            node.registry.find("cpu & zone=eu")
            and len(node.registry.instances("math")) == 3
            and "math" in node.registry.services()
        )
        node.registry.register("db", endpoint="127.0.0.1:5432", labels={"role": "primary"})
        node.registry.deregister("db")
        node.registry.hold("who")
        node.registry.resume("who")
        assert [m.name for m in node.members()] == [m.name for m in node.reachable()] == ["n1", "n2", "n3"] and len(
            node.neighbours()
        ) == 2
        assert (
            await node.ping("n2") >= 0
            and (await node.ask("n2", "fdn.node.info"))["name"] == "n2"
            and (await node.stats()).timers.runs >= 1
        )
        cluster.partition({0}, {1, 2})
        await cluster.advance(20)
        assert [m.status for m in node.members()] == ["alive", "dead", "dead"] and "n2" in str(
            await raises(fdn.NoQuorum, node.kv.put("x", "y"))
        )
        cluster.heal()
        await cluster.settle()
        cluster.kill("n3")
        await until(lambda: len(node.reachable()) == 2)
        await cluster.start("n3")
        await cluster.start("n4", interceptors=[Count()])
        await cluster.settle()
        await cluster[3].call("math.add", [1, 1])
        assert "sent" in seen and "tick" in seen and "begin" in seen and type(await anext(facts)).__name__
        await cluster[3].leave()


async def with_real_sockets(folder: Path) -> None:
    async with fdn.Node(app, name="a", settings=fdn.Settings(cluster="two"), data_dir=str(folder / "a")) as one:
        async with (
            fdn.Node(name="b", cluster="two", join=[one.endpoint]) as two,
            fdn.Client(one.endpoint, cluster="two") as client,
        ):
            (folder / "f").write_bytes(bytes(3_000_000))
            async with await two.blob(folder / "f") as blob:
                assert blob.size == 3_000_000 and len(await blob.read()) == blob.size and len(blob.id) == 64
            buffer = two.shared_buffer(100_000)
            assert len(buffer) == 100_000 and await client.call("math.add", [2, 3]) == 5 and await client.ping() > 0
            async with client.lock("x") as lock, await client.subscribe("news.>") as news:
                await client.publish("news.eu", "rain", delivery="at_least_once")
                assert (await anext(aiter(news))).payload == "rain" and lock.token
            assert [n async for n in client.stream("math.countdown", 2)] == [2, 1]


def with_processes(folder: Path) -> None:
    def fdn_(*arguments: str, code: int = 0) -> str:
        done = subprocess.run([Path(sys.executable).with_name("fdn"), *arguments], cwd=folder, capture_output=True, text=True, timeout=60,
                              env=os.environ | {"FDN_JOIN": two.endpoint, "FDN_CLUSTER": "test"})  # fmt: skip
        assert done.returncode == code, (arguments, done.returncode, done.stderr)
        return done.stdout

    with ProcessCluster(folder) as cluster:
        one, two = cluster(2, "--preset", "local", app="api_program:app")
        with (
            fdn.sync.Client(two.endpoint, cluster="test", timeout=10) as client,
            fdn.sync.Node(join=[one.endpoint], name="third", cluster="test") as node,
        ):
            assert client.call("math.add", [2, 3]) == 5 and list(client.stream("math.countdown", 2)) == [2, 1]
            with client.serve("shout", lambda text: text.upper()), client.subscribe("news") as news:
                node.publish("news", 1)
                assert next(iter(news)).payload == 1 and node.call("shout", "x", retry=3) == "X"
            client.kv.put("k", "v")
            assert (
                client.kv.get("k")["value"] == b"v" and node.kv.get("k").value == b"v" and node.counter("n").add() == 1
            )
            with client.lock("l") as lock:
                assert lock.token
        members = json.loads(fdn_("members", "--json"))
        assert {"node", "name", "status", "state", "endpoints", "reachable"} <= set(members[0])
        for words in ("members --status alive -o wide", "info n1 --json", "service ls --match cpu", "service call math.add@n1 [2,3] --timeout 3s", "service health", "request math.add [1,2]",
                      "pub news.eu 1 --delivery at_least_once", "kv put a b", "kv get a", "kv ls --json", "kv del a", "raft peers", "raft status --explain", "lock run x --ttl 5s --wait 1s -- true",
                      "semaphore run y -n 3 -- true", "queue put jobs 1", "queue ls", "queue run jobs -- true", "election ls",
                      "rtt", "reachability", "topology show", "channel ls", "config show --changed", "context ls", "version", "cheat", "deploy systemd", "leave n1 --yes"):  # fmt: skip
            fdn_(*words.split())
        fdn_("service", "call", "nobody.here", code=4)
        one.wait()
        two.kill()
        two.start()
        eventually("it is back", lambda: two.statuses()["n2"] == "alive")


if __name__ == "__main__":
    begun, bad = time.monotonic(), []
    os.environ["PYTHONPATH"] = str(Path(__file__).resolve().parent)
    with tempfile.TemporaryDirectory() as scratch:
        for part in (
            in_one_loop,
            lambda: asyncio.run(with_real_sockets(Path(scratch))),
            lambda: with_processes(Path(scratch)),
        ):
            try:
                part()
            except BaseException as error:  # the other parts may tell more
                bad.append(error)
                sys.excepthook(type(error), error, error.__traceback__)
            print(f"{time.monotonic() - begun:.1f} s", flush=True)
    print(
        f"{'BROKEN' if bad else 'ok'}: a program of the released version, {len(bad)} of 3 parts failed, {time.monotonic() - begun:.0f} s"
    )
    sys.exit(bool(bad))
