"""A program for what 453d22a0 added, as its docs show it; exit status 0 or 1, the last line says which."""

import asyncio
import json
import logging
import os
import shlex
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import msgspec
from cluster import environment, free_ports, run, wait_for

import fdn
import fdn.sync
from fdn.testing import Cluster, until, virtual

app, computing = fdn.App("shop"), fdn.App("computing")
seen: list[Any] = []


class Basket(msgspec.Struct):
    items: list[str] = []


class SoldOut(fdn.Error):
    pass


@app.task(retries=5, timeout="5m", keep="7d")
async def count_words(text: str, task: fdn.TaskContext) -> int:
    task.progress(1, 1, "lines")
    return len(text.split())


@app.task(retries=2, backoff="1s", no_retry=ValueError, rate="50/s")
async def send_mail(user: str) -> None:
    if "@" not in user:
        raise ValueError(f"{user} is no address")
    if "down" in user:
        raise ConnectionError("no answer")
    seen.append(f"mail {user}")


@app.task(concurrency=1, per="user")
async def in_turn(user: str, number: int) -> None:
    seen.append(f"begin {user}")
    await asyncio.sleep(1)
    seen.append(f"end {user}")


@app.task(cron="30 4 * * *", timezone="Europe/Berlin")
async def report() -> str:
    return "all is well"


async def charge(user: str, task: fdn.TaskContext) -> str:
    seen.append(f"charge {user}")
    return f"payment of {user}"


async def refund(payment: str) -> None:
    seen.append(f"refund {payment}")


async def pack(item: str) -> str:
    return f"parcel of {item}"


@app.workflow(concurrency=1, per="user")
async def fulfil(user: str, items: list[str], flow: fdn.Flow) -> str:
    await flow.step(charge, user, retries=5, timeout="30s", undo=refund)
    parcels = await asyncio.gather(*(flow.step(pack, item) for item in items))
    courier = await flow.signal("picked_up", timeout="3d")
    await flow.sleep("100ms")
    await flow.child(send_mail, f"{user}@example.org")
    return f"{courier} has {len(parcels)} parcels"


@app.workflow
async def adder(total: int, flow: fdn.Flow) -> int:
    position, more = await flow.race(flow.signal("add", type=int), flow.sleep("1h"))
    if position == 0:
        await flow.restart(total + more)
    return total


@app.actor("cart", idle="10m")
class Cart:
    state: Basket
    me: fdn.ActorContext

    async def add(self, item: str) -> int:
        self.state.items.append(item)
        if item == "rum":
            raise SoldOut("no rum")
        self.me.alarm(self.clear, after="2d")
        return len(self.state.items)

    async def order(self) -> str:
        return self.me.submit(send_mail, f"{self.me.key}@example.org")

    async def clear(self) -> None:
        self.me.delete()


@app.child
async def coordinator(site: str) -> None:
    await asyncio.sleep(5)
    if site not in seen:
        seen.append(site)
        raise KeyError("title")
    await asyncio.Event().wait()


@app.child
async def worker(me: fdn.ChildContext) -> None:
    await asyncio.Event().wait()


@app.model("lengths", batch_max=8)
class Lengths:
    async def run(self, texts: list[str]) -> list[int]:
        return [len(text) for text in texts]


@computing.service("square", processes=1, timeout="1m")
def square(number: int) -> int:
    if number < 0:
        os._exit(3)
    return number * number


@computing.task(keep="1h")
def size(scan: bytes) -> int:
    return len(scan)


def same(found: Any, wanted: Any) -> None:
    assert found == wanted, f"{found!r} instead of {wanted!r}"


async def raises(error: type[fdn.Error], work: Any) -> Any:
    try:
        await work
    except error as found:
        return found
    raise AssertionError(f"no {error.__name__}")


@virtual
async def tasks() -> None:
    async with Cluster(3, app=app, seed=1) as cluster:
        client, node = cluster.client(), cluster[0]
        job = await client.submit(count_words, "to be or not to be", id="hamlet")
        same((await job.result(timeout=30), await job.status(), job.id), (6, "succeeded", "hamlet"))
        same(await (await node.submit("count_words", "to be or not to be", id="hamlet")).result(), 6)
        await raises(fdn.Conflict, client.submit(count_words, "other", id="hamlet"))
        later = await client.submit(send_mail, "ann@example.org", after="1h", priority=3)
        same((await later.status(), await later.cancel()), ("scheduled", True))
        await raises(fdn.Cancelled, later.result())
        for user, kind, attempts in (("bob", "ValueError", 1), ("down@example.org", "ConnectionError", 3)):
            error = await raises(fdn.RemoteError, (await client.submit(send_mail, user, id=user)).result())
            same((error.remote_type, (await client.tasks.get(user)).attempts), (kind, attempts))
        same([row.id for row in await client.tasks.list(send_mail, state="failed", error="no address")], ["bob"])
        same(await client.tasks.retry_all(send_mail, error="no address"), 1)
        seen.clear()
        for id in await node.tasks.submit_many(in_turn, [("ann", number) for number in range(3)]):
            await node.tasks.run(in_turn, id).result()
        same(seen, ["begin ann", "end ann"] * 3)
        await cluster.skip("2d")
        assert (await node.tasks.counts(report))[0].totals["succeeded"] >= 1
        await raises(fdn.NotFound, client.tasks.get("nothing"))


@virtual
async def workflows() -> None:
    seen.clear()
    async with Cluster(3, expect=3, seed=2) as cluster:
        client = cluster.client()
        await cluster.start("w1", app, stateless=True)
        flow = await client.submit(fulfil, "ann", ["tea", "cups"], id="order-7")
        undone = await client.submit(fulfil, "bob", ["tea"])
        await cluster.advance(10)
        cluster.kill("w1")
        await cluster.start("w2", app, stateless=True)
        await client.tasks.run(fulfil, "order-7").signal("picked_up", "Bob", id="once")
        same(await flow.result(timeout=120), "Bob has 2 parcels")
        same([step.name for step in await flow.steps()], ["charge", "pack", "pack", "picked_up", "sleep", "send_mail"])
        await raises(fdn.Conflict, flow.signal("picked_up", "late"))
        await undone.cancel()
        await raises(fdn.Cancelled, undone.result(timeout=120))
        same(sorted(seen), ["charge ann", "charge bob", "mail ann@example.org", "refund payment of bob"])
        adding = await client.submit(adder, 1)
        for more in (10, 100):
            await adding.signal("add", more)
        await cluster.advance(10)
        await cluster.skip("2h")
        same(await adding.result(timeout=120), 111)


@virtual
async def actors_and_children() -> None:
    seen.clear()
    async with Cluster(3, app=app, seed=3) as cluster:
        client = cluster.client()
        cart = client.actor(Cart, "ann", timeout=60)
        same(await cart.add("tea"), 1)
        await raises(SoldOut, cart.add("rum"))
        same([await client.actor(Cart, "ann", id="order-31").add("milk") for _ in range(2)], [2, 2])
        same(await client.call("cart.add", {"key": "ann", "args": ["jam"]}), 3)
        await cart.order()
        await until(lambda: seen == ["mail ann@example.org"])
        same(await client.actors.move(Cart, "ann", to="n2"), "n2")
        info = await client.actors.show(Cart, "ann")
        same((info.node, info.state, list(info.alarms)), ("n2", {"items": ["tea", "milk", "jam"]}, ["clear"]))
        same([row.key for row in await client.actors.ls(Cart)], ["ann"])

        crew = fdn.Child(coordinator, "shop"), fdn.Child(worker, count=2)
        tree = await client.spawn(fdn.Supervisor("crawl", *crew, strategy="rest_for_one"))
        paths = ["crawl", "crawl/coordinator", "crawl/worker.0", "crawl/worker.1"]
        same([child.path for child in await tree.children()], paths)
        await raises(fdn.Conflict, client.spawn(fdn.Supervisor("crawl", worker)))
        async for death in tree.monitor():
            same((death.number, death.path, death.kind), (1, "crawl/coordinator", "raised"))
            break
        await client.children.tree("crawl").stop()

        await cluster.advance(10)
        cluster.kill("n2")
        same(await client.actor("cart", "ann", timeout=60).add("oil"), 4)
        await cluster.skip("3d")
        same(await cart.add("tea"), 1)


@virtual
async def models_keys_and_health() -> None:
    async with Cluster(3, app=app, seed=4) as cluster:
        node, client = cluster[0], cluster.client()
        same(await asyncio.gather(*(client.call("lengths", "x" * n, timeout="1m") for n in range(5))), [0, 1, 2, 3, 4])
        same([row.name for row in await node.models.ls()], ["lengths"])
        await client.kv.put("basket", Basket(["tea"]), ttl="1m")
        await client.kv.update("basket", Basket, lambda old: Basket([*old.items, "jam"]), ttl="1m")
        same(await client.kv.get("basket", returns=Basket), Basket(["tea", "jam"]))
        await cluster.advance(70)
        same(await node.kv.get("basket"), None)
        await node.streams.create("orders", "orders.>")
        same([(await node.publish("orders.new", 1, id="a", durable=True)).duplicate for _ in range(2)], [False, True])
        await node.queue("jobs").put("one")
        async for item in node.queue("jobs"):
            same(item.value, b"one")
            break
        same(list((await node.healing.enable("eject", why="right for two weeks")).enabled), ["eject"])
        same(list((await node.healing.disable()).enabled), [])
        cluster.kill("n3")
        await cluster.advance(60)
        assert "node_gone:n3" in [problem.id for problem in await node.problems.ls()]


def with_real_sockets(folder: Path) -> None:
    first, second = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))

    def command(line: str, at: str = first, code: int = 0) -> str:
        return run(folder, *shlex.split(line), code=code, FDN_JOIN=at)

    with fdn.sync.Node(computing, name="n1", bind=first, data_dir=str(folder / "first")) as node:
        same(list(node.map(square, [1, 2, 3])), [1, 4, 9])
        with node.executor() as pool:
            same(pool.submit(square, 5).result(60), 25)
        with fdn.sync.Client(first, timeout=60) as client:
            try:
                client.call("square", -1)
                raise AssertionError("no WorkerDied")
            except fdn.WorkerDied as error:
                same(error.exit_code, 3)
            same(client.submit(size, bytes(1_000_000), id="large").result(timeout=60), 1_000_000)
            client.submit(size, b"later", id="later", after="1h")
        same(json.loads(command("task show large --json"))["state"], "succeeded")
        assert "later" in command("task ls --state scheduled")
        assert "confirmed" in command("upgrade status")
        command("backup shop.fdn")
        command("backup verify shop.fdn")
    with fdn.sync.Node(computing, name="n2", bind=second, data_dir=str(folder / "second")) as node:
        wait_for("consensus", lambda: "leader" in command("raft peers", second))
        command("restore shop.fdn --only 'tasks/si*'", second)
        command("task retry later", second)
        same(node.tasks.run(size, "later").result(timeout=60), 5)


def foundation() -> None:
    from fdn.foundation import Config, Err, Foundation, Ok

    try:
        assert isinstance(Config.update(["dev", "debug_mode"], True), Ok)
        assert isinstance(Config.update(["ai", "planning", "sampling_rate"], 2), Err)
        same(Config.get(["dev", "debug_mode"]), Ok(True))
    finally:
        Foundation.shutdown()


if __name__ == "__main__":
    begun, bad = time.monotonic(), []
    logging.disable(logging.ERROR)  # the failures on purpose
    with tempfile.TemporaryDirectory() as scratch:
        clean = environment(Path(scratch))
        os.environ.clear()
        os.environ.update(clean)
        parts = (
            tasks,
            workflows,
            actors_and_children,
            models_keys_and_health,
            lambda: with_real_sockets(Path(scratch)),
            foundation,
        )
        for part in parts:
            try:
                part()
            except Exception as error:  # the other parts may tell more
                bad.append(error)
                sys.excepthook(type(error), error, error.__traceback__)
            print(f"{time.monotonic() - begun:.1f} s", flush=True)
    verdict = "BROKEN" if bad else "ok"
    print(
        f"{verdict}: a program of 453d22a0, {len(bad)} of {len(parts)} parts failed, {time.monotonic() - begun:.0f} s"
    )
    sys.exit(bool(bad))
