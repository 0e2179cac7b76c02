"""A program for what 7d94a01a added, as its docs show it; exit status 0 or 1, the last line says which."""

import asyncio
import contextlib
import json
import logging
import os
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import zmq
from cluster import environment, free_ports, run, wait_for

import fdn
import fdn.sync
import fdn.testing
from fdn.testing import Cluster, virtual

seen: list[Any] = []
hooked: set[tuple[str, str, str | None]] = set()


class Hook(fdn.Interceptor):
    def on_run(self, run: fdn.FunctionRun) -> Iterator[None]:
        hooked.add((run.kind, run.name, run.headers.get("tenant")))
        yield


app, web = fdn.App("shop", interceptors=[Hook()]), fdn.App("web")


@app.task(per="account", ordered=True, retries=5, backoff="1s")
async def book(account: str, cents: int, task: fdn.TaskContext) -> int:
    if cents == 500 and task.attempt == 1:
        raise fdn.RetryAfter("30")
    seen.append(cents)
    return cents


@app.task(per="customer", key_rate="1/10s", rate="100/s", shared="gateway", expires="1h")
async def notify(customer: str) -> float:
    return asyncio.get_running_loop().time()


@app.task(per="customer", fair=True, concurrency=1)
async def fairly(customer: str) -> str:
    return customer


@app.task(unique="page", debounce="200ms")
async def reindex(page: str, version: int) -> int:
    return version


@app.task(soft_timeout="100ms", timeout="1m")
async def export() -> str:
    try:
        await asyncio.sleep(3600)
    except fdn.SoftTimeout:
        return "saved a checkpoint"
    return "finished"


@app.task
async def remind(user: str) -> str:
    seen.append(f"remind {user}")
    return user


@fdn.task_stub(name="remind")
def remind_stub(user: str) -> str: ...


class Declined(Exception):
    pass


async def charge(items: list[str]) -> None:
    items.append("only in the step's copy")
    raise Declined("no funds")


async def release(what: str) -> None:
    seen.append(f"release {what}")


@app.workflow(timeout="1m")
async def order(flow: fdn.Flow) -> None:
    items = ["tea"]
    await flow.child(remind, "child", undo=release)
    try:
        await flow.step(charge, items, raises=Declined, undo_before=release)
    except Declined as error:
        flow.expose("why", [*error.args, items, await flow.patched("new")])
    await flow.signal("never")


@web.workflow(timeout="30d")
async def cart(user: str, flow: fdn.Flow) -> list[str]:
    items: list[str] = []
    flow.label(user=user)
    flow.expose("items", items)

    def add(item: str) -> int:
        if item in items:
            raise ValueError(f"the cart has {item} already")
        items.append(item)
        return len(items)

    while (await flow.race(flow.answer("add", add), flow.signal("checkout")))[0] == 0:
        pass
    return items


@app.child
async def worker() -> None:
    await asyncio.Event().wait()


@app.service("note")
async def note(number: int) -> None:
    seen.append(number)


@web.task
async def count(text: str) -> int:
    return len(text.split())


@web.task
def count_twice(text: str, node: fdn.sync.Node, context: fdn.Context) -> list[Any]:
    return [2 * node.submit(count, text).result(), context.headers["tenant"]]


@web.service("math")
class Math:
    async def add(self, a: int, b: int) -> int:
        return a + b

    async def upto(self, last: int) -> AsyncIterator[int]:
        for number in range(last):
            yield number


class Till(msgspec.Struct):
    total: Decimal = Decimal(0)


@web.actor("till")
class Tills:
    state: Till

    async def add(self, cents: int) -> str:
        self.state.total += Decimal(cents) / 100
        return str(self.state.total)


web.stream("orders", "orders.>")
outside = fdn.App("outside")


@outside.task
def whisper(text: str) -> str:
    return text.lower()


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
    async with Cluster(1, app=app, seed=1) as cluster:
        client = cluster.client()
        tasks = client.tasks
        ids = await tasks.submit_many(book, [("ann", 500), ("bob", 70), ("ann", -200)], group="monday")
        monday = tasks.group(book, "monday")
        same(
            (ids, await monday.results(timeout=60), seen),
            (["monday/0", "monday/1", "monday/2"], [500, 70, -200], [70, 500, -200]),
        )
        same(
            ((await monday.progress()).done, (await tasks.group(book, ["monday/0", "nobody"]).progress()).missing),
            (3, 1),
        )
        same(await tasks.pause(reindex), True)
        first, second = await client.submit(reindex, "home", 1), await client.submit(reindex, "home", 2)
        stale = await tasks.submit("reindex", ["old"], {"version": 1}, expires="1s")
        await cluster.advance(5)
        same((await tasks.resume(reindex), second.is_merged, await first.result()), (True, True, 2))
        await raises(fdn.Cancelled, stale.result())
        times = await tasks.group(notify, await tasks.submit_many(notify, [("ann",), ("ann",)])).results()
        assert abs(times[1] - times[0]) > 9, times
        same(await (await client.submit(export)).result(), "saved a checkpoint")
        same(await (await client.submit(fairly, "ann")).result(), "ann")
        same(await (await client.submit(remind_stub, "bob")).result(), "bob")
        await tasks.schedule(remind, ["ann"], id="ann", cron="0 8 * * sat-sun", timezone="Europe/Berlin")
        await tasks.schedule(remind, ["eve"], id="eve", every="5s")
        await tasks.schedule(remind, ["joe"], id="joe", cron="@daily")
        await cluster.advance(7)
        same(([it.id for it in await tasks.schedules(remind)], seen.count("remind eve")), (["ann", "eve", "joe"], 1))
        same([await tasks.unschedule(remind, "eve") for _ in range(2)], [True, False])


@virtual
async def workflows_and_trees() -> None:
    seen.clear()
    async with Cluster(1, app=app, seed=2) as cluster:
        node = cluster[0]
        with fdn.headers({"tenant": "acme"}):
            flow = await cluster.client().submit(order)
        await raises(fdn.DeadlineExceeded, flow.result())
        key = next(step.key for step in await flow.steps() if step.name == "charge")
        same(seen, ["remind child", f"release {key}", "release child"])
        same(await flow.query("why"), ["no funds", ["tea"], True])
        assert {("workflow", "order", "acme"), ("step", "charge", "acme"), ("task", "remind", "acme")} <= hooked, hooked
        fdn.testing.replay(order, await flow.export())
        tree = await node.spawn(fdn.Supervisor("crew", fdn.Child(worker, count=2)))
        await tree.scale("worker", 3)
        await cluster.advance(2)
        same(len(await tree.children()), 4)
        await tree.change(fdn.Supervisor("crew", fdn.Child(worker, count=4)))
        await node.spawn(fdn.Supervisor("crew", fdn.Child(worker, count=2)), change=True)
        await cluster.advance(2)
        same(len(await tree.children()), 3)
        seen.clear()
        await node.cast_many("note", range(3))
        await cluster.advance(1)
        same(seen, [0, 1, 2])


def blocking(node: fdn.sync.Node, port: int, folder: Path) -> None:
    flow = node.tasks.run(cart, "cart-7")
    same(flow.update("add", "tea", start=("ann",), returns=int), 1)
    with contextlib.suppress(fdn.RemoteError):
        same(flow.update("add", "tea"), "a refusal")
    same((flow.query("items"), [task.id for task in node.tasks.list(labels={"user": "ann"})]), (["tea"], ["cart-7"]))
    with fdn.sync.Client(f"tcp://127.0.0.1:{port}", timeout=30) as client, fdn.headers({"tenant": "acme"}):
        same(client.submit(count_twice, "to be").result(30), [4, "acme"])
        client.work(whisper)
        same(node.submit("whisper", "HUSH").result(30), "hush")

    def command(*words: str) -> str:
        return run(folder, *words, FDN_JOIN=f"127.0.0.1:{port}")

    same(json.loads(command("task", "update", "cart-7", "add", "cups", "--json")), 2)
    command("task", "export", "cart-7", "cart.history")
    fdn.testing.replay(web, folder / "cart.history")
    assert "count: { input: { text: string }; result: number };" in command("schema", "--format", "typescript")


def gateway(node: fdn.sync.Node, port: int, folder: Path) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def begin(method: str, path: str, body: Any = None, key: str = "") -> Any:
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        data = json.dumps(body).encode() if method == "POST" else None
        try:
            return opener.open(
                urllib.request.Request(f"http://127.0.0.1:{port}/v1/{path}", data, headers, method=method), timeout=40
            )
        except urllib.error.HTTPError as refusal:
            return refusal

    def ask(*request: Any, only: str = "") -> tuple[int, Any]:
        with begin(*request) as answer:
            found = json.loads(answer.read() or "null")
        return answer.status, [found[name] for name in only.split()] if only else found

    def events(answer: Any, last: str) -> Iterator[tuple[str, Any]]:
        for line in answer:
            field, _, value = line.decode().strip().partition(": ")
            if field == "event":
                name = value
            elif field == "data":
                yield name, json.loads(value)
                if name == last:
                    return

    same(ask("POST", "calls/math.add?timeout_s=20", {"a": 2, "b": 3}), (200, 5))
    with begin("POST", "calls/math.upto/items", 2) as answer:
        same([data if name == "item" else name for name, data in events(answer, "end")], [0, 1, "end"])
    same(ask("POST", "tasks/count", {"text": "to be or not"}, "first", only="id name"), (202, ["first", "count"]))
    same(ask("GET", "tasks/count/first?wait_s=30", only="state result"), (200, ["succeeded", 4]))
    with begin("GET", "tasks/count/first/events") as answer:
        same(dict(events(answer, "end"))["end"]["result"], 4)
    same(ask("POST", "tasks/count", ["other"], "first", only="code retryable"), (409, ["conflict", False]))
    same(ask("GET", "tasks/count/nobody", only="code"), (404, ["not_found"]))
    for key in ("far", "twin"):
        same(
            ask("POST", "tasks/count?after_s=999&priority=2&unique=k&expires_s=60", ["x"], key, only="id"),
            (202, ["far"]),
        )
    same((ask("DELETE", "tasks/count/far")[0], node.tasks.run(count, "far").status()), (200, "cancelled"))
    ask("POST", "tasks/cart", ["bob"], "by-http")
    same(
        (ask("POST", "tasks/cart/by-http/signals/checkout", None, "s")[0], node.tasks.run(cart, "by-http").result(30)),
        (202, []),
    )
    same([ask("POST", "actors/till/ann/add", {"cents": 150}, "once") for _ in range(2)], [(200, "1.5")] * 2)
    with begin("GET", "events/news.*") as answer:
        same([name for name, _ in events(answer, "ready")], ["ready"])
        same(ask("POST", "events/news.today", {"number": 7})[0], 202)
        message = dict(events(answer, "message"))["message"]
        same((message["subject"], message["payload"]), ("news.today", {"number": 7}))


def wire(node: fdn.sync.Node, port: int, folder: Path) -> None:
    """The messages of the TypeScript package fdn-client 0.3.0, for tasks, workflows, actors, a worker and a consumer."""
    hello, welcome, call, reply, error, item, subscribe = 1, 2, 5, 6, 7, 8, 12
    pack, unpack = msgspec.msgpack.encode, msgspec.msgpack.decode
    unread: dict[Any, list[Any]] = {}
    numbers = iter(range(1, 1000))

    def send(socket: Any, kind: int, to: str, id: int, body: Any) -> None:
        socket.send(b"\x01" + pack([[kind, to, id, 40_000 if kind == call else 0, None, body]]))

    def take(socket: Any, kinds: tuple[int, ...], id: int | None = None) -> Any:
        waiting = unread.setdefault(socket, [])
        while not (found := [each for each in waiting if each[0] in kinds and id in (None, each[2])]):
            waiting += unpack(socket.recv_multipart()[0][1:])
        waiting.remove(found[0])
        return found[0]

    def ask(socket: Any, to: str, body: Any, kind: int = call) -> Any:
        send(socket, kind, to, id := next(numbers), body)
        answer = take(socket, (reply, error), id)
        return answer[5] if answer[0] == reply else f"error {answer[5]['code']}"

    def dial(endpoint: str, channel: str, epoch: int) -> Any:
        socket = context.socket(zmq.DEALER)
        socket.rcvtimeo, socket.linger = 40_000, 0
        socket.connect(endpoint)
        own = {"versions": [1, 1], "cluster": "fdn", "identity": {"node": "ts-0123456789abcdef"}, "role": "client"}
        send(socket, hello, "", 0, own | {"channel": channel, "epoch": epoch, "features": ["attachments"]})
        return socket, take(socket, (welcome,))[5]["identity"]["endpoints"]

    def task(verb: str, name: str, **fields: Any) -> Any:
        return ask(coordination, f"fdn.task.{verb}", {"name": name, **fields})

    def end(name: str, id: str) -> Any:
        (found,) = task("wait", name, ids=[id], wait_s=20)
        return found["state"], unpack(found["packed"]) if found["state"] == "succeeded" else None

    context = zmq.Context()
    try:
        coordination, endpoints = dial(f"tcp://127.0.0.1:{port}", "coordination", 1)
        data, _ = dial(endpoints["data"], "data", 2)
        words = pack([[], {"text": "to be"}])
        same(
            task("submit", "count", tasks=[{"id": "ts", "packed": words, "priority": 1, "trace": bytes(range(24))}]),
            ["ts"],
        )
        same((end("count", "ts"), task("get", "count", id="ts")["attempts"]), (("succeeded", 2), 1))
        late = {"packed": words, "unique": True, "after_s": 999, "expires_s": 60}
        same([task("enqueue", "count", tasks=[late | {"id": id}]) for id in ("late", "twin")], [["late"]] * 2)
        same([task(verb, "count", ids=["late"]) for verb in ("cancel", "retry")], [["late"]] * 2)
        same(
            ask(data, "fdn.task.submit", {"name": "cart", "tasks": [{"id": "ts", "packed": pack([["eve"], {}])}]}),
            ["ts"],
        )
        answers = [
            task("update", "cart", id="ts", wait_s=20, update="add", update_id=id, packed=pack("tea")) for id in "ab"
        ]
        same([answers[0]["state"], unpack(answers[0]["packed"]), answers[1]["state"]], ["succeeded", 1, "failed"])
        same(unpack(task("query", "cart", id="ts", wait_s=20, query="items")["packed"]), ["tea"])
        task("signal", "cart", id="ts", signal="checkout", signal_id="s", packed=pack(None))
        same(
            (end("cart", "ts"), ask(data, "fdn.task.get", {"name": "cart", "id": "ts"})["result"]),
            (("succeeded", ["tea"]), ["tea"]),
        )
        same(ask(data, "till.add", {"key": "ts", "args": {"cents": 5}, "id": "once"}), "0.05")

        options = {
            "parameters": ["text"],
            "retries": 3,
            "backoff": 0.1,
            "timeout": 30,
            "per": "text",
            "ordered": True,
            "slots": 16,
        }
        same(ask(data, "fdn.task.shout", options, subscribe), None)
        for id, kind, body in (
            ("good", reply, "HELLO"),
            ("bad", error, {"code": "remote", "message": "no", "details": {"no_retry": True}}),
        ):
            task("submit", "shout", tasks=[{"id": id, "packed": pack([["hello"], {}]), "headers": {"tenant": "acme"}}])
            _, to, number, _, meta, job = take(data, (call,))[:6]
            same((to, meta[11]), ("fdn.task.shout", {"tenant": "acme"}))
            same([job[name] for name in ("id", "attempt", "args", "kwargs")], [id, 1, ["hello"], {}])
            send(data, item, "progress", number, {"done": 1, "total": 2, "message": "half"})
            wait_for("the progress", lambda: task("get", "shout", id=id)["progress"], 20)  # noqa: B023
            send(data, kind, "", number, body)
            same(end("shout", id), ("succeeded", "HELLO") if kind == reply else ("failed", None))

        node.publish("orders.new", {"number": 7}, id="order-7", durable=True)
        same(ask(data, "fdn.durable.mail", {"pattern": "orders.>", "concurrency": 1}, subscribe), None)
        _, _, number, _, _, event = take(data, (call,))[:6]
        names = ("subject", "payload", "stream", "sequence", "attempt", "id")
        same([event[name] for name in names], ["orders.new", {"number": 7}, "orders", 1, 1, "order-7"])
        send(data, reply, "", number, None)
    finally:
        context.destroy()


if __name__ == "__main__":
    begun, bad = time.monotonic(), []
    logging.disable(logging.ERROR)  # the failures on purpose
    with tempfile.TemporaryDirectory() as scratch:
        clean = environment(Path(scratch))
        os.environ.clear()
        os.environ.update(clean)

        def attempt(part: Any, *arguments: Any) -> None:
            try:
                part(*arguments)
            except Exception as error:  # the other parts may tell more
                bad.append(error)
                sys.excepthook(type(error), error, error.__traceback__)
            print(f"{part.__name__}: {time.monotonic() - begun:.1f} s", flush=True)

        def with_real_sockets() -> None:
            port, http = free_ports(2)
            parts = {"gateway": {"listen": f"127.0.0.1:{http}"}, "tasks": {"concurrency": 1}}
            parts["streaming"] = {"reserve_bytes": "1MiB"}
            with fdn.sync.Node(web, bind=f"tcp://127.0.0.1:{port}", data_dir=f"{scratch}/data", parts=parts) as node:
                for part in (blocking, gateway, wire):
                    attempt(part, node, http if part is gateway else port, Path(scratch))

        for part in (tasks, workflows_and_trees, with_real_sockets):
            attempt(part)
    print(
        f"{'BROKEN' if bad else 'ok'}: a program of 7d94a01a, {len(bad)} parts failed, {time.monotonic() - begun:.0f} s"
    )
    sys.exit(bool(bad))
