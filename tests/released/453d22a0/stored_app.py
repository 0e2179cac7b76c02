"""What the nodes of the record serve: work of each kind that 453d22a0 can store, and calls that write it, read it and let it go on.

Written with the public API of that release, as its docs show it. Do not change it: it is part of the record.
STORED_LATER is empty while the record is written. Ids and keys that begin with `due-` go on by themselves when it is opened.
"""

import asyncio
import contextlib
import dataclasses
import datetime
import hashlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec
import numpy

import fdn

app = fdn.App("stored")
here: list[fdn.Node] = []

LATER = bool(os.environ.get("STORED_LATER"))
CENTURY = "36500d"
FAR = "10000d"  # a delay may not pass 30 years
DUE_S = 180  # longer than the recording takes
SECRET = "made-for-this-test-ü"
SCAN = bytes(range(251)) * 5000  # three chunks
ARRAY = (numpy.arange(360_000) % 7).astype("int16").reshape(600, 600)
ODD = {"text": "grün ✓ Ελλάδα", "bytes": bytes(range(256)), "list": [1.5, None, True, -(2**63)], "empty": {}}
NAMES = "echo measure fragile unrun stuck in_turn mail fulfil part napper endless changed racer".split()


class Shop(fdn.Config):
    batch: int = 16
    api_key: fdn.Secret = fdn.Secret("")


class Order(msgspec.Struct):
    number: int
    at: datetime.datetime


@dataclasses.dataclass
class Parcel:
    item: str
    grams: int


class Basket(msgspec.Struct):
    items: list[str] = []
    rung: list[str] = []
    scan: bytes = b""


def ran(what: str) -> None:
    """Note what runs after the record was opened, in the node's folder."""
    if LATER:
        with open("ran.log", "a") as file:
            file.write(f"{what}\n")


async def until(what: str, look: Callable[[], Awaitable[Any]]) -> Any:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(fdn.NotFound):
                    if found := await look():
                        return found
                await asyncio.sleep(0.2)
    raise RuntimeError(f"waited a minute for {what}")


@app.lifespan
async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
    here.append(node)
    node.config(Shop)
    yield


# Tasks


@app.task(keep=CENTURY)
async def echo(value: Any, suffix: str = "", *, task: fdn.TaskContext) -> Any:
    ran(f"echo {task.id}")
    task.progress(1, 2, "half")
    return [value, suffix]


@app.task(keep=CENTURY)
def measure(scan: bytes, array: Any, order: Order) -> bytes:
    return f"{array.dtype} {array.shape} {int(array.sum())} {order.at.isoformat()} ".encode() + scan[::-1]


@app.task(keep=CENTURY, retries=1, backoff=FAR, backoff_max=FAR, no_retry=ValueError)
async def fragile(how: str) -> str:
    if not LATER:
        raise {"for good": ValueError, "for now": ConnectionError}[how]("on purpose")
    return "mended"


@app.task(keep=CENTURY)
async def stuck(task: fdn.TaskContext) -> str:
    if not LATER:
        await asyncio.Event().wait()
    return task.id


@app.task(keep=CENTURY, concurrency=1, per="user", rate="50/s")
async def in_turn(user: str, number: int) -> int:
    if not LATER:
        await asyncio.Event().wait()
    return number


@app.task(keep=CENTURY)
async def mail(text: str) -> str:
    ran(f"mail {text}")
    return f"sent {text}"


@app.task(every="3s", keep="1m")
async def often() -> None:
    ran("often")


@app.task(cron="30 4 29 2 *", timezone="Europe/Berlin")
async def seldom() -> None:
    pass


# Workflows


async def charge(user: str, task: fdn.TaskContext) -> str:
    ran(f"charge {user}")
    return f"payment {task.id}"


async def refund(payment: str) -> None:
    ran(f"refund {payment}")


def pack(user: str, item: str, order: Order, options: dict[str, float]) -> Parcel:
    ran(f"pack {user} {item}")
    return Parcel(item, 100 * len(item))


async def refuse(user: str) -> None:
    ran(f"refuse {user}")
    raise KeyError("no stock")


async def note(what: str) -> str:
    ran(f"note {what}")
    return what


@app.workflow(keep=CENTURY)
async def part(user: str, flow: fdn.Flow) -> str:
    await flow.step(note, f"part {user}")
    return await flow.signal("go", type=str)  # type: ignore[no-any-return]


@app.workflow(keep=CENTURY, concurrency=1, per="user")
async def fulfil(user: str, then: str, flow: fdn.Flow) -> list[Any]:
    """A step is matched by its arguments, so their stored form is part of the format."""
    payment = await flow.step(charge, user, retries=2, undo=refund)
    order = Order(7, datetime.datetime(2026, 1, 2, 3, 4, 5, tzinfo=datetime.UTC))
    packing = (flow.step(pack, user, item, order, options={"b": 1.0, "a": 0.5}) for item in ("tea", "tea", "grün"))
    parcels = await asyncio.gather(*packing)
    try:
        await flow.step(refuse, user)
        refused = ""
    except fdn.RemoteError as error:
        refused = error.remote_type
    await flow.sleep("10ms")
    sent = await flow.child(mail, f"receipt {user}")
    if then == "fail":
        raise ValueError("on purpose")
    last = await flow.child(part, user) if then == "child" else await flow.signal("go", timeout=FAR)
    early = [await flow.signal("early") for _ in range(2)] if then == "early" else []
    await flow.step(note, f"end {user}")
    return [payment, [each.grams for each in parcels], refused, sent, last, early]


@app.workflow(keep=CENTURY)
async def napper(seconds: float, flow: fdn.Flow) -> str:
    await flow.step(note, f"before {seconds:.0f}")
    await flow.sleep(seconds)
    return await flow.step(note, f"after {seconds:.0f}")  # type: ignore[no-any-return]


@app.workflow(keep=CENTURY)
async def racer(flow: fdn.Flow) -> list[Any]:
    first = await flow.race(flow.signal("never"), flow.sleep("10ms"))
    second = await flow.race(flow.sleep(FAR), flow.signal("go"))
    return [first, second]


@app.workflow(keep=CENTURY)
async def endless(total: int, flow: fdn.Flow) -> int:
    if more := await flow.signal("add", type=int):
        await flow.restart(total + more)
    return total


argument = ["first"]


@app.workflow(keep=CENTURY)
async def changed(flow: fdn.Flow) -> str:
    """Parked in the record, because its step's argument has changed. Later it has the first argument again."""
    found = await flow.step(note, argument[0])
    await flow.signal("go")
    return found  # type: ignore[no-any-return]


# Actors, children and timers


@app.actor("cart")
class Cart:
    state: Basket
    me: fdn.ActorContext

    async def add(self, item: str) -> int:
        self.state.items.append(item)
        return len(self.state.items)

    async def attach(self, scan: bytes) -> None:
        self.state.scan = scan

    async def remind(self, name: str, seconds: float) -> None:
        self.me.alarm(self.ring, name, after=seconds, name=name)

    async def ring(self, name: str) -> None:
        self.state.rung.append(name)
        self.me.submit(mail, f"rung {name}", id=f"due-rung-{name}")

    async def order(self) -> str:
        return self.me.submit(mail, f"order {self.me.key}", id=f"order-{self.me.key}", after=FAR)

    async def clear(self) -> None:
        self.me.delete()

    async def look(self) -> Basket:
        return self.state


if LATER:

    @app.task(keep=CENTURY)
    async def unrun(scan: bytes, number: int) -> str:
        return f"{number} {hashlib.sha256(scan).hexdigest()[:8]}"

    @app.actor("account", version=3, migrations={2: lambda old: {"cents": 100 * old["euros"]}})
    class Account:
        state: dict[str, int]

        async def add(self, cents: int) -> dict[str, int]:
            self.state["cents"] += cents
            return self.state

else:

    @app.actor("account", version=2)
    class OldAccount:
        state: dict[str, int]

        async def add(self, euros: int) -> None:
            self.state["euros"] = euros


@app.child
async def feed(site: str, me: fdn.ChildContext, node: fdn.Node, depth: int = 0) -> None:
    await node.kv.put(f"{'later' if LATER else 'first'}/{me.path}", f"{me.run} {site} {depth} {me.index}")
    await asyncio.Event().wait()


@app.child
async def broken() -> None:
    await asyncio.sleep(0.01)
    raise KeyError("on purpose")


@app.every("3s", singleton=True)
async def tick() -> None:
    ran("tick")


def crawl() -> fdn.Supervisor:
    inner = fdn.Supervisor("inner", fdn.Child(feed, "b", count=2, kwargs={"depth": 3}), strategy="one_for_all")
    once = fdn.Child(broken, restart="temporary")
    return fdn.Supervisor("crawl", fdn.Child(feed, "a", on="n1"), inner, once, strategy="one_for_one", within="1h")


def fields(thing: Any, names: str) -> dict[str, Any]:
    return {name: getattr(thing, name) for name in names.split()}


@app.service("stored")
class Stored:
    async def write_tasks(self) -> None:
        node, order = here[0], Order(7, datetime.datetime(2026, 1, 2, 3, 4, 5, tzinfo=datetime.UTC))
        with fdn.trace(f"00-{7:032x}-0000000000000001-01"):
            await (await node.submit(echo, ODD, suffix="ü", id="succeeded", priority=5)).result()
        await node.submit(echo, ODD, id="scheduled", after=FAR, priority=-5)
        await node.submit(echo, 1, id="at-2055", at=datetime.datetime(2055, 1, 1, tzinfo=datetime.UTC))
        await (await node.submit(echo, 2, id="cancelled", after=FAR)).cancel()
        await (await node.submit(measure, SCAN, ARRAY, order, id="large-succeeded")).result()
        await node.submit(measure, SCAN[1:], ARRAY, order, id="large-scheduled", after=FAR)
        with contextlib.suppress(fdn.RemoteError):
            await (await node.submit(fragile, "for good", id="failed")).result()
        pausing = await node.submit(fragile, "for now", id="pausing")
        await until("a pause", lambda: self.error_of(pausing))
        for number in range(3):  # no node of the record has the function
            await node.submit("unrun", SCAN if number else b"", number, id=f"due-waiting-{number}", priority=number)
        await node.submit(stuck, id="due-running")
        for number in range(3):  # one runs, and two wait for their key
            await node.submit(in_turn, "ann", number, id=f"due-turn-{number}")

    async def write_flows(self) -> None:
        node = here[0]
        kinds = {
            "signal": "signal",
            "done": "signal",
            "undo": "signal",
            "early": "early",
            "child": "child",
            "fail": "fail",
        }
        runs = {user: await node.submit(fulfil, user, then, id=f"flow-{user}") for user, then in kinds.items()}
        await runs["early"].signal("early", ODD, id="first")
        await runs["early"].signal("early", 2, id="second")
        await runs["done"].signal("go", "Bob")
        await runs["done"].result()
        with contextlib.suppress(fdn.RemoteError):
            await runs["fail"].result()
        await node.submit(napper, 10000 * 86400, id="sleeping")
        await node.submit(racer, id="racing")
        run = await node.submit(endless, 0, id="restarted")
        for more in (1, 10):
            await run.signal("add", more)
        await until("a history", (await node.submit(changed, id="parked")).steps)

    async def change_code(self) -> None:
        argument[0] = "second"

    async def park(self) -> None:
        run = here[0].tasks.run(changed, "parked")
        await run.signal("go")
        await until("the parking", lambda: self.error_of(run))

    @staticmethod
    async def error_of(run: Any) -> str:
        return (await run.info()).error  # type: ignore[no-any-return]

    async def write_actors(self) -> None:
        node = here[0]
        for number in range(12):  # several partitions
            await node.actor(Cart, number, timeout=60).add(f"item {number}")
        ann = node.actor(Cart, "ann/ü", timeout=60)
        await ann.add("tea")
        await ann.attach(SCAN[:200_000])
        await ann.remind("far", 10000 * 86400)
        await ann.order()
        await node.actor(Cart, "gone", timeout=60).add("x")
        await node.actor(Cart, "gone", timeout=60).clear()
        await node.actor(Cart, "repeated", id="call-1", timeout=60).add("once")
        await node.actor("account", "ann", timeout=60).add(7)
        await node.actors.stop(Cart, 3)

    async def write_rest(self) -> dict[str, int]:
        node = here[0]
        await node.spawn(crawl())
        await node.spawn(fdn.Supervisor("doomed", broken, restarts_max=1, backoff="10ms"))
        await node.kv.put("kept/plain", "ü")
        await node.kv.put("kept/expiring", "in years", ttl="3650d")
        await node.counter("visits").add(42)
        await node.eventual.counter("likes").add(5)
        await node.eventual.set("tags").add("red")
        await node.quorum("carts", ["n1"]).write("ann", b"tea")
        await node.config(Shop).set(batch=32, api_key="an older secret", why="first")
        await node.config(Shop).set(api_key=SECRET, why="second")
        await node.healing.enable("eject", why="for the record")
        await node.queue("letters").put("hello")
        await node.queue("invoices").put("poison")
        for _ in range(5):  # without tries=, it pauses and returns
            with contextlib.suppress(RuntimeError):
                async with node.queue("invoices"):
                    raise RuntimeError("on purpose")
        await node.streams.create("orders", "orders.>", keep="inf", bytes_max="64KiB", dedup_window=CENTURY)
        for number in range(1, 6):
            await node.publish("orders.new", number, id=f"order-{number}", durable=True)
        async with await node.subscribe("orders.>", durable="halfway") as events:
            async for event in events:
                if event.sequence == 3:
                    break
        async with node.lock("door") as hold:
            return {"token": hold.token, "number": await node.sequence("invoice").next()}

    async def write_due(self) -> None:
        """What falls due while the record lies in its archive."""
        node = here[0]
        await node.submit(echo, 3, id="due-soon", after=DUE_S)
        await node.submit(napper, DUE_S, id="due-sleeping")
        await node.actor(Cart, "due-bob", timeout=60).remind("near", DUE_S)
        await node.kv.put("due-key", "soon", ttl=DUE_S)

    async def compact(self, round: int) -> None:
        """The changes of many groups pass half of `bytes_max`, which makes format 2 of streams.db."""

        async def take(group: str) -> None:
            async with await here[0].subscribe("orders.>", durable=group) as events:
                async for event in events:
                    if event.sequence == 5:
                        break

        await asyncio.gather(*(take(f"group-{round}-{number}-{'x' * 40}") for number in range(20)))

    async def read(self) -> dict[str, Any]:
        """What there is, in plain values. It changes nothing."""
        node, tasks = here[0], {}
        for name in NAMES:
            for row in await node.tasks.list(name, limit=None):
                if not row.id.startswith("due-"):
                    run = node.tasks.run(name, row.id)
                    info = await run.info()
                    shown = "state priority attempts submitted_at finished_at error args kwargs result trace_id"
                    found = fields(info, shown) | {"has_traceback": bool(info.traceback)}
                    if name in ("echo", "measure", "mail") and info.state == "scheduled":
                        found["due_at"] = info.due_at
                    if name in ("fulfil", "part", "napper", "endless", "changed", "racer"):
                        step = "name kind state attempts started_at finished_at due_at error child_id"
                        found["steps"] = [fields(each, step) for each in await run.steps()]
                    tasks[f"{name} {row.id}"] = found
        actors = {}
        for row in await node.actors.ls(Cart, limit=1000):
            if not row.key.startswith("due-"):
                actors[row.key] = fields(await node.actors.show(Cart, row.key), "version alarms state")
        counts = {each.name: each for each in await node.tasks.counts()}
        trees = {}
        for name in ("crawl", "doomed"):
            trees[name] = {each.path: each.runs for each in await node.children.tree(name).children()}
        death = await anext(aiter(node.children.tree("doomed").monitor()))
        return {
            "task_ids": sorted(tasks),
            "tasks": tasks,
            "large_result": await node.tasks.run(measure, "large-succeeded").result(30),
            "totals": {name: counts[name].totals["submitted"] for name in ("echo", "measure", "fulfil", "unrun")},
            "schedules": {name: counts[name].schedule for name in ("often", "seldom")},
            "limits": fields(counts["in_turn"], "concurrency per rate keep_s"),
            "actor_keys": sorted(actors),
            "actors": actors,
            "account": fields(await node.actors.show("account", "ann"), "version state"),
            "trees": trees,
            "doomed": (await node.children.tree("doomed").children())[0].state,
            "death": fields(death, "number path kind reason at"),
            "plain_key": (await node.kv.get("kept/plain")).value,  # type: ignore[union-attr]
            "visits": await node.counter("visits").get(),
            "letters": await node.queue("letters").size(),
            "events": [fields(each, "sequence at id payload") async for each in node.replay("orders.>")],
        }

    async def waiting(self) -> dict[str, Any]:
        """The states of what goes on by itself, for the record's own check."""
        rows = [row for name in NAMES for row in await here[0].tasks.list(name, limit=None)]
        return {row.id: row.state for row in rows if row.id.startswith("due-")}

    async def config_now(self) -> list[Any]:
        now = here[0].config(Shop).now
        return [now.batch, now.api_key.reveal()]

    async def use_tasks(self) -> dict[str, Any]:
        """Waiting work goes on. It changes the state: to be asked once, after `read`."""
        node, found = here[0], {}
        found["same_id"] = await (await node.submit(echo, ODD, suffix="ü", id="succeeded")).result(60)
        with contextlib.suppress(fdn.Conflict):
            await node.submit(echo, "other", id="succeeded")
            found["same_id"] = "other arguments were accepted"
        again = ("echo scheduled", "echo cancelled", "measure large-scheduled", "fragile failed", "fragile pausing")
        for each in (*again, "mail order-ann/ü"):
            run = node.tasks.run(*each.split())
            found[each] = [await run.retry(), await run.result(60)]
        numbered = [f"{name}-{number}" for name in ("unrun due-waiting", "in_turn due-turn") for number in range(3)]
        for each in ("echo due-soon", "stuck due-running", *numbered):
            found[each] = await node.tasks.run(*each.split()).result(60)
        return found

    async def use_flows(self) -> dict[str, Any]:
        tasks, found = here[0].tasks, {}
        await tasks.run(fulfil, "flow-early").signal("early", "a repetition", id="first")
        for user in ("signal", "early"):
            await tasks.run(fulfil, f"flow-{user}").signal("go", "Eve")
        child = (await tasks.run(fulfil, "flow-child").steps())[-1].child_id
        await tasks.run(part, child).signal("go", "from the child")
        await tasks.run(racer, "racing").signal("go", "won")
        for more in (100, 0):
            await tasks.run(endless, "restarted").signal("add", more)
        await tasks.run(changed, "parked").resume()
        await tasks.run(fulfil, "flow-undo").cancel()
        flows = ("fulfil flow-signal", "fulfil flow-early", "fulfil flow-child", "fulfil flow-undo", "racer racing")
        for each in (*flows, "endless restarted", "changed parked", "napper due-sleeping"):
            try:
                found[each] = await tasks.run(*each.split()).result(60)
            except fdn.Cancelled:
                found[each] = "cancelled"
        found["sleeps_on"] = await tasks.run(napper, "sleeping").status()
        return found

    async def use_rest(self, *, restored: bool) -> dict[str, Any]:
        node, found = here[0], {}
        found["rung"] = await until("the alarm's task", lambda: node.tasks.run(mail, "due-rung-near").result(60))
        found["bob"] = (await node.actor(Cart, "due-bob", timeout=60).look()).rung
        found["ann"] = await node.actor(Cart, "ann/ü", timeout=60).add("milk")
        found["numbered"] = [await node.actor(Cart, number, timeout=60).add("more") for number in range(12)]
        found["gone"] = await node.actor(Cart, "gone", timeout=60).add("y")
        found["repeated"] = (await node.actor(Cart, "repeated", timeout=60).look()).items
        found["account"] = await node.actor("account", "ann", timeout=60).add(1)
        await node.spawn(crawl())  # an equal tree changes nothing
        for path in ("crawl/feed", "crawl/inner/feed.0", "crawl/inner/feed.1"):
            later = (await until(path, lambda: node.kv.get(f"later/{path}"))).value.split()
            first = (await node.kv.get(f"first/{path}")).value.split()  # type: ignore[union-attr]
            found[path] = [int(later[0]) > int(first[0]), b" ".join(later[1:]).decode()]
        await node.children.tree("crawl").stop()

        async def has_expired() -> bool:
            return await node.kv.get("due-key") is None

        await until("the key's expiry", has_expired)
        found["expiring"] = bool(await node.kv.get("kept/expiring"))
        for name in ("letters", "invoices"):
            async with asyncio.timeout(60), node.queue(name) as item:
                found[name] = item.value
        found["duplicate"] = (await node.publish("orders.new", 0, id="order-1")).duplicate
        await node.publish("orders.new", 6, id="order-6")
        found["halfway"] = []
        async with await node.subscribe("orders.>", durable="halfway") as events:
            async for event in events:
                found["halfway"].append(event.payload)
                if len(found["halfway"]) == 3:
                    events.mark_handled()
                    break
        found["halfway"].sort()
        found["likes"] = await node.eventual.counter("likes").value()
        found["tag"] = await node.eventual.set("tags").has("red")
        found["register"] = (await node.quorum("carts", ["n1"]).read("ann")).value
        if not restored:
            found["healing"] = sorted((await node.healing.enable("drift")).enabled)
        await node.config(Shop).rollback(why="back")
        found["older_secret"] = await node.config(Shop).reveal("api_key")
        async with node.lock("door") as hold:
            return found | {"token": hold.token, "number": await node.sequence("invoice").next()}
