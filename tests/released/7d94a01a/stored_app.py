"""What the nodes of the record serve: work of each kind that 7d94a01a added, and calls that write it, read it and let it go on.

Do not change it: it is part of the record. STORED_LATER is empty while the record is written.
A result ends in `@first` if its step ran in the record, and in `@later` if it ran after the opening.
A `held` step runs while the record is taken, and ends only when the file `go` is there.
"""

import asyncio
import collections
import contextlib
import datetime
import os
import secrets
import uuid
import zoneinfo
from collections.abc import AsyncIterator, Awaitable, Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec

import fdn

app = fdn.App("stored")
here: list[fdn.Node] = []

LATER = bool(os.environ.get("STORED_LATER"))
WHEN = "later" if LATER else "first"
CENTURY = "36500d"
FAR = "10000d"  # a delay may not pass 30 years
DUE_S = 30  # longer than the end of the recording takes
BERLIN = datetime.datetime(2026, 7, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))


def ran(what: str) -> str:
    """Note what runs after the record was opened, in one file for all nodes."""
    if LATER:
        with open("../ran.log", "a") as file:
            file.write(f"{what}\n")
    return f"{what}@{WHEN}"


async def until(what: str, look: Callable[[], Awaitable[Any]]) -> Any:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(40):
            while True:
                with contextlib.suppress(fdn.NotFound):
                    if found := await look():
                        return found
                await asyncio.sleep(0.2)
    raise RuntimeError(f"waited 40 s for {what}")


async def gate() -> None:
    while not Path("../go").exists():
        await asyncio.sleep(0.1)


@app.lifespan
async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
    here.append(node)
    yield


# Steps


class Declined(Exception):
    def __init__(self, reason: str, code: int) -> None:
        super().__init__(reason)
        self.code = code


async def work(what: str, seconds: float = 0) -> str:
    await asyncio.sleep(0 if LATER else seconds)  # decides the order of the record's branches
    return ran(what)


async def held(what: str, task: fdn.TaskContext) -> str:
    await gate()
    return f"{ran(what)} with the key {task.id}"


async def ticket() -> str:
    """Equal calls with different results: only their order tells which branch has which."""
    return ran(f"ticket {secrets.token_hex(3)}")


async def take_back(what: str) -> None:
    ran(f"undo {what}")


async def take_back_slowly(what: str) -> None:
    await gate()
    ran(f"undo {what}")


async def decline() -> None:
    raise Declined(ran("no funds"), 51)


async def price() -> Decimal:
    ran("price")
    return Decimal("19.90")


async def tenant(context: fdn.Context) -> str:
    return ran(f"tenant {context.headers.get('tenant')}")


@app.task(keep=CENTURY)
async def mail(text: str) -> str:
    return ran(f"mail {text}")


# Workflows with parallel branches


@app.workflow(keep=CENTURY)
async def fan(flow: fdn.Flow) -> list[Any]:
    """One branch has ended, one is in a step, one waits for a signal, and one sleeps in a race."""

    async def branch(name: str, seconds: float, then: Callable[[], Awaitable[Any]]) -> list[Any]:
        first = await flow.step(work, f"fan {name}", seconds)
        return [first, await then(), await flow.step(work, f"fan after {first}")]

    return await asyncio.gather(
        branch("a", 1.2, lambda: flow.step(work, "fan a again")),
        branch("b", 0.8, lambda: flow.step(held, "fan b held")),
        branch("c", 0.4, lambda: flow.signal("go")),
        branch("d", 0, lambda: flow.race(flow.sleep(FAR), flow.signal("wake"))),
    )


@app.workflow(keep=CENTURY)
async def tickets(flow: fdn.Flow) -> list[Any]:
    """The branches make equal calls, in the reverse order of their start. The order of their ends is an argument."""
    order: list[str] = []

    async def branch(name: str, seconds: float) -> str:
        await flow.step(work, f"tickets {name}", seconds)
        mine = await flow.step(ticket)
        order.append(name)
        return await flow.step(work, f"{name} has {mine}")  # type: ignore[no-any-return]

    found = await asyncio.gather(branch("a", 1.6), branch("b", 0.8), branch("c", 0))
    told = await flow.step(work, f"tickets in the order {order}")
    await flow.signal("go")
    return [found, order, told]


@app.workflow(keep=CENTURY)
async def nested(flow: fdn.Flow) -> list[Any]:
    """Equal calls in a gather within a gather, with a step of the outer one under way."""

    async def leaf(name: str, seconds: float) -> str:
        await flow.step(work, f"nested {name}", seconds)
        return await flow.step(work, f"{name} has {await flow.step(ticket)}")  # type: ignore[no-any-return]

    async def pair(name: str, seconds: float) -> list[str]:
        return list(await asyncio.gather(leaf(f"{name}1", seconds + 1.2), leaf(f"{name}2", seconds)))

    return await asyncio.gather(pair("x", 0.6), pair("y", 0), flow.step(held, "nested held"))


@app.workflow(keep=CENTURY)
async def limited(flow: fdn.Flow) -> list[Any]:
    """Behind a semaphore of two: three items have ended, two are in a step, and two have not begun."""
    slots = asyncio.Semaphore(2)

    async def item(number: int) -> list[str]:
        async with slots:
            first = await flow.step(work, f"limited {number}", 1.0 if number == 0 else 0.1)
            if number < 3:
                return [first, await flow.step(work, f"item {number} has {await flow.step(ticket)}")]
            return [first, await flow.step(held, f"limited held {number}")]

    return await asyncio.gather(*(item(number) for number in range(7)))


@app.workflow(keep=CENTURY)
async def racing(flow: fdn.Flow) -> list[Any]:
    """A race that a branch of two steps has won, one that a signal has won against a step, and an open one."""

    async def two(name: str, last: Callable[..., Any]) -> list[str]:
        return [await flow.step(work, f"racing {name} 1"), await flow.step(last, f"racing {name} 2")]

    first = await flow.race(two("loser", held), flow.signal("never"), two("winner", work))
    second = await flow.race(flow.step(held, "racing interrupted"), flow.signal("early"))
    return [first, second, await flow.race(flow.sleep(FAR), two("open", held))]


@app.workflow(keep=CENTURY)
async def arrivals(flow: fdn.Flow) -> list[Any]:
    """Unread signals keep the order of their arrival, over their names. Two branches wait for one name."""
    await flow.signal("go")
    taken = [await flow.race(flow.signal("a"), flow.signal("b")) for _ in range(3)]
    return [taken, await asyncio.gather(flow.signal("twin"), flow.signal("twin"))]


@app.workflow(keep=CENTURY)
async def twins(flow: fdn.Flow) -> list[Any]:
    """The second branch was the first to wait for the signal, and has got the only one so far."""

    async def branch(name: str, seconds: float) -> str:
        await flow.step(work, f"twins {name}", seconds)
        return await flow.step(work, f"{name} got {await flow.signal('twin')}")  # type: ignore[no-any-return]

    return await asyncio.gather(branch("slow", 1), branch("fast", 0))


@app.workflow(keep=CENTURY)
async def part(name: str, flow: fdn.Flow) -> list[Any]:
    first = await flow.step(work, f"part {name}", undo=take_back)
    return [first, await flow.signal("go"), await flow.step(tenant)]


@app.workflow(keep=CENTURY)
async def family(flow: fdn.Flow) -> list[Any]:
    async with asyncio.TaskGroup() as group:
        calls = flow.child(part, "of family"), flow.child(mail, "family"), flow.step(held, "family held")
        branches = [group.create_task(call) for call in calls]
    return [each.result() for each in branches]


# Workflows with undos, markers and updates


@app.workflow(keep=CENTURY, timeout=FAR)
async def saga(flow: fdn.Flow) -> None:
    """Cancelled after the opening."""
    await flow.step(work, "saga first", undo=take_back)
    await asyncio.gather(flow.step(work, "saga slow", 1, undo=take_back), flow.step(work, "saga fast", undo=take_back))
    await flow.child(mail, "saga", undo=take_back)
    await flow.step(work, "saga unsure", undo_before=take_back)
    await flow.child(part, "of saga")


@app.workflow(keep=CENTURY)
async def undoing(flow: fdn.Flow) -> None:
    """One undo has ended, one is under way, and one has not begun."""
    await flow.step(work, "undoing 1", undo=take_back)
    await flow.step(work, "undoing 2", undo=take_back_slowly)
    await flow.step(work, "undoing 3", undo=take_back)
    raise ValueError("on purpose")


@app.workflow(keep=CENTURY, timeout=DUE_S)
async def overdue(flow: fdn.Flow) -> None:
    await flow.step(work, "overdue", undo=take_back)
    await flow.signal("never")


@app.workflow(keep=CENTURY)
async def marked(flow: fdn.Flow) -> list[Any]:
    """The record has the first marker. The code gets the others later: one behind the workflow, and one before it."""
    found: list[Any] = [await flow.patched("stored"), LATER and await flow.patched("passed")]
    found.append(await flow.step(price))
    try:
        await flow.step(decline, raises=Declined)
    except Declined as error:
        found.append([*error.args, error.code])
    await flow.signal("go")
    return [repr(each) for each in (*found, await flow.patched("ahead"))]


@app.workflow(keep=CENTURY)
async def cart(user: str, flow: fdn.Flow) -> list[str]:
    items: list[str] = []
    flow.label(user=user, kind="cart")
    flow.expose("items", items)
    flow.expose("count", lambda: len(items))

    async def add(item: str) -> int:
        if item == "rum":
            raise ValueError("no rum")
        items.append(await flow.step(held if item == "slow" else work, f"{user} adds {item}"))
        return len(items)

    while (await flow.race(flow.answer("add", add), flow.signal("checkout")))[0] == 0:
        pass
    return items


FLOWS = "fan tickets nested limited racing arrivals twins family saga undoing marked".split()


# Tasks


@app.task(keep=CENTURY)
async def resting(number: int, context: fdn.Context) -> str:
    return ran(f"resting {number} of {context.headers.get('tenant')}")


@app.task(keep=CENTURY, unique="page")
async def single(page: str, version: int) -> str:
    return ran(f"single {page} {version}")


@app.task(keep=CENTURY, unique=True)
async def whole(page: str, options: dict[str, Any]) -> None:
    pass


@app.task(keep=CENTURY, unique="page", debounce=0)
async def bounced(page: str, version: int) -> str:
    return ran(f"bounced {page} {version}")


@app.task(keep=CENTURY, per="account", ordered=True)
async def book(account: str, number: int) -> str:
    await gate()
    return ran(f"book {account} {number}")


@app.task(keep=CENTURY, per="user", key_rate="1/10000d")
async def rationed(user: str) -> str:
    return ran(f"rationed {user}")


@app.task(keep=CENTURY, shared="line", concurrency=1)
async def left() -> str:
    await gate()
    return ran("left")


@app.task(keep=CENTURY, shared="line", concurrency=1)
async def right() -> str:
    await gate()
    return ran("right")


@app.task(keep=CENTURY)
async def member(number: int) -> str:
    if number == 1 and not LATER:
        raise ValueError("on purpose")
    if number == 2:
        await gate()
    return ran(f"member {number}")


@app.task(keep="1m")
async def remind(user: str, times: int = 0) -> None:
    ran(f"remind {user} {times}")


NAMES = [*FLOWS, *"part cart mail resting single whole bounced book rationed left right member".split()]


# Actors and trees


class Books(msgspec.Struct):
    total: Decimal = Decimal(0)
    seen: set[str] = set()
    pair: tuple[int, str] = (0, "")
    at: datetime.datetime | None = None
    loose: dict[str, Any] = {}


@app.actor("books")
class Ledger:
    state: Books

    async def fill(self) -> None:
        loose = {
            "decimal": Decimal("0.10"), "set": {1, 2}, "frozen": frozenset({3}), "tuple": (1, (2, Decimal("3.0"))),
            "uuid": uuid.UUID(int=7), "date": datetime.date(2026, 2, 3), "zoned": BERLIN,
            "naive": datetime.datetime(2026, 1, 2, 3, 4), "deque": collections.deque([1, 2], 5),
            "counter": collections.Counter("aab"),
        }  # fmt: skip
        self.state = Books(Decimal("19.90"), {"a", "ü"}, (7, "x"), BERLIN, loose)

    async def add(self) -> None:
        self.state.total += Decimal("0.10")
        self.state.seen.add("later")

    async def look(self) -> dict[str, str]:
        state = self.state
        shown = {
            "total": state.total,
            "seen": (type(state.seen), sorted(state.seen)),
            "pair": state.pair,
            "at": state.at,
        }
        return {name: repr(value) for name, value in (shown | state.loose).items()}


@app.child
async def crew() -> None:
    await asyncio.Event().wait()


def fields(thing: Any, names: str) -> dict[str, Any]:
    return {name: getattr(thing, name) for name in names.split()}


async def outcome(waiting: Awaitable[Any]) -> Any:
    try:
        return await waiting
    except fdn.RemoteError as error:
        return f"raises {error.remote_type}"
    except fdn.Error as error:
        return f"raises {type(error).__name__}"


async def child_of(name: str) -> Any:
    steps = await here[0].tasks.run(name, name).steps()
    return here[0].tasks.run(part, next(each.child_id for each in steps if each.name == "part"))


@app.service("stored")
class Stored:
    async def write_flows(self) -> None:
        node = here[0]
        for name in FLOWS:
            with fdn.headers({"tenant": "acme"}):
                run = await node.submit(name, id=name)
            await asyncio.sleep(0.5)
        for name, value in (("b", 1), ("a", 2), ("b", 3), ("twin", 4)):
            await node.tasks.run(arrivals, "arrivals").signal(name, value)
        await asyncio.sleep(3)
        await node.tasks.run(racing, "racing").signal("early", "won")
        await node.tasks.run(twins, "twins").signal("twin", "the first")
        for user in ("ann", "bob", "eve"):
            run = node.tasks.run(cart, user)
            await run.update("add", "tea", id="one", start=(user,))
            await outcome(run.update("add", "rum", id="two"))
        for item in ("slow", "unread"):  # one is in its handler, and one waits behind it
            await outcome(node.tasks.run(cart, "bob").update("add", item, id=item, timeout=1))
        await run.signal("checkout")
        await run.result(30)

    async def write_tasks(self) -> None:
        node, tasks = here[0], here[0].tasks
        for name in (resting, bounced):
            await tasks.pause(name)
        with fdn.headers({"tenant": "acme"}):
            await node.submit(resting, 1, id="plain")
        await node.submit(resting, 2, id="lasting", expires=FAR)
        await node.submit(resting, 3, id="own-key", unique="my key ü")
        await node.submit(single, "home", 1, id="first", after=FAR)
        await node.submit(whole, "grün", {"b": 1.5, "a": [None, b"x"]}, id="first", after=FAR)
        for version in (1, 2):
            await node.submit(bounced, "home", version, id=f"version-{version}")
        for number in range(4):  # neither ids nor priorities give this order
            for account in ("ann", "bob"):
                await node.submit(book, account, number, id=f"{account}-{9 - number}", priority=number)
            await asyncio.sleep(0.2)
        await (await node.submit(rationed, "ann", id="first")).result(30)
        await node.submit(rationed, "ann", id="second")
        await node.submit(left, id="left")
        await asyncio.sleep(1)
        await node.submit(right, id="right")
        await tasks.submit_many(member, [(number,) for number in range(3)], group="monday")
        await tasks.schedule(remind, ["ann"], id="leap", cron="30 4 29 2 *", timezone="Europe/Berlin")
        await tasks.schedule(remind, ["bob"], {"times": 2}, id="often", every="2s")
        await tasks.schedule(remind, ["eve"], id="gone", every="2s")
        await tasks.unschedule(remind, "gone")
        await node.actor(Ledger, "ann", timeout=60).fill()
        tree = await node.spawn(fdn.Supervisor("crew", fdn.Child(crew, count=2)))
        await tree.scale("crew", 3)

    async def write_due(self) -> None:
        """What falls due while the record lies in its archive."""
        await here[0].submit(resting, 4, id="due-expiring", expires=DUE_S)
        await until("a history", (await here[0].submit(overdue, id="due-overdue")).steps)

    async def exports(self) -> dict[str, bytes]:
        runs = [(name, name) for name in FLOWS] + [("cart", user) for user in ("ann", "bob", "eve")]
        return {id: await here[0].tasks.run(name, id).export() for name, id in runs}

    async def read(self) -> dict[str, Any]:
        """What there is, in plain values. It changes nothing, and leaves out what a restart may change."""
        node, tasks = here[0], {}
        for name in NAMES:
            for row in await node.tasks.list(name, limit=None):
                if not row.id.startswith("due-"):
                    run = node.tasks.run(name, row.id)
                    info = await run.info()
                    found = fields(info, "priority submitted_at finished_at args kwargs result labels")
                    if name in (*FLOWS, "part", "cart"):
                        ended = [each for each in await run.steps() if each.state in ("succeeded", "failed")]
                        shown = [
                            fields(each, "finished_at kind name key state arguments result child_id") for each in ended
                        ]
                        found["steps"] = sorted(shown, key=repr)
                    tasks[f"{name} {row.id}"] = found | {"ended": info.finished_at and info.state}
        counts = {each.name: each for each in await node.tasks.counts()}
        return {
            "task_ids": sorted(tasks),
            "tasks": tasks,
            "paused": {name: counts[name].paused_at for name in ("resting", "bounced", "single")},
            "schedules": sorted(
                (fields(each, "id schedule args kwargs") for each in await node.tasks.schedules(remind)), key=repr
            ),
            "group": fields(await node.tasks.group(member, "monday").progress(), "total done succeeded failed missing"),
            "labelled": sorted(row.id for row in await node.tasks.list(cart, labels={"kind": "cart"})),
            "queries": [
                await node.tasks.run(cart, user).query(name)
                for user in ("ann", "bob", "eve")
                for name in ("items", "count")
            ],
            "books": await node.actor(Ledger, "ann", timeout=60).look(),
            "tree": [each.path for each in await node.children.tree("crew").children()],
        }

    async def use_flows(self) -> dict[str, Any]:
        """Waiting work goes on. It changes the state: to be asked once, after `read`."""
        tasks, found = here[0].tasks, {}
        Path("../go").touch()
        for name in ("fan", "tickets", "arrivals", "marked"):
            await tasks.run(name, name).signal("go", "went")
        await tasks.run(fan, "fan").signal("wake", "woken")
        await tasks.run(arrivals, "arrivals").signal("twin", 5)
        await tasks.run(twins, "twins").signal("twin", "the second")
        await (await child_of("family")).signal("go", "from the child")
        await tasks.run(saga, "saga").cancel()
        for user, item, id in (
            ("ann", "tea", "one"), ("ann", "rum", "two"), ("ann", "milk", "three"), ("eve", "tea", "one"),
            ("eve", "milk", "three"), ("bob", "slow", "slow"), ("bob", "unread", "unread"),
        ):  # fmt: skip
            found[f"update {id} of {user}"] = await outcome(
                tasks.run(cart, user).update("add", item, id=id, timeout=30)
            )
        for user in ("ann", "bob"):
            await tasks.run(cart, user).signal("checkout")
        runs = [(name, name) for name in FLOWS] + [("cart", "ann"), ("cart", "bob"), ("overdue", "due-overdue")]
        ends = await asyncio.gather(*(outcome(tasks.run(name, id).result(30)) for name, id in runs))
        found["states"] = {id: await tasks.run(name, id).status() for name, id in runs}
        return found | {id: end for (_, id), end in zip(runs, ends, strict=True)}

    async def use_tasks(self) -> dict[str, Any]:
        node, tasks, found = here[0], here[0].tasks, {}
        found["while paused"] = await tasks.run(resting, "plain").status()
        twins = {
            "single": await node.submit(single, "home", 2, id="second", after=FAR),
            "whole": await node.submit(whole, "grün", {"b": 1.5, "a": [None, b"x"]}, id="second", after=FAR),
            "own key": await node.submit(resting, 5, id="second", unique="my key ü"),
            "bounced": await node.submit(bounced, "home", 3, id="version-3"),
        }
        found["merged"] = {name: [run.is_merged, run.id] for name, run in twins.items()}
        found["resumed"] = [await tasks.resume(resting), await tasks.resume(bounced), await twins["single"].retry()]
        runs = [f"resting {id}" for id in ("plain", "lasting", "own-key", "due-expiring")]
        runs += ["single first", "bounced version-1", "book ann-6", "book bob-6", "left left", "right right"]
        for each in runs:
            found[each] = await outcome(tasks.run(*each.split()).result(30))
        found["free key"] = (await node.submit(single, "home", 4, id="third", after=FAR)).is_merged
        found["other key"] = await (await node.submit(rationed, "bob")).result(30)
        group = tasks.group(member, "monday")
        found["group"] = [await group.retry(), await group.results(30)]
        books = node.actor(Ledger, "ann", timeout=60)
        await books.add()
        await node.actors.stop(Ledger, "ann")
        found["books"] = await books.look()

        async def crew_runs() -> bool:
            return sum(each.state == "running" for each in (await node.children.tree("crew").children())[1:]) == 3

        await until("the scaled tree", crew_runs)
        return found | {"rationed ran": await tasks.run(rationed, "second").status() == "succeeded"}
