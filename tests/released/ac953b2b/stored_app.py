"""What the nodes of the record serve: work that needs the rows and fields which ac953b2b added.

Do not change it: it is part of the record. A result ends in `@first` if its step ran in the record, and in `@later` otherwise.
"""

import asyncio
import datetime
import time
from decimal import Decimal
from typing import Annotated, Any

import pydantic
from earlier import load

import fdn

kit = load("stored_app")
CENTURY, FAR, LATER, here, ran, outcome, until = (
    kit.CENTURY,
    kit.FAR,
    kit.LATER,
    kit.here,
    kit.ran,
    kit.outcome,
    kit.until,
)
work, ticket = kit.work, kit.ticket

app = fdn.App("stored")
app.lifespan(kit.lifespan)
app.stream("orders", "orders.>", keep=FAR)

if not LATER:  # leaves the key fdn.alerts/relays
    import sqlalchemy

    from fdn.sqlalchemy import TaskOutbox

    engine, tables = sqlalchemy.create_engine("sqlite:///shop.db"), sqlalchemy.MetaData()
    TaskOutbox(tables).relay(app, engine, name="shop")
    tables.create_all(engine)


class Payments(fdn.Config):
    is_on: Annotated[bool, fdn.option(never_take_back=True)] = True
    per_minute: int = 600


@app.workflow(keep=CENTURY)
async def timed(flow: fdn.Flow) -> list[Any]:
    """The slow steps would end at once after the opening. Only the stored ends of the timers keep the path."""
    try:
        first = await asyncio.wait_for(flow.step(work, "timed slow", 60), 0.5)
    except TimeoutError:
        first = await flow.step(work, "timed fallback")
    late = asyncio.create_task(flow.step(work, "timed late", 2))
    done, _ = await asyncio.wait([late], timeout=0.5)
    return [first, len(done), await late, await flow.signal("go")]


@app.workflow(keep=CENTURY)
async def tickets(flow: fdn.Flow) -> list[Any]:
    """Equal calls, whose owners follow from the scheduler's order in `as_completed` and in the sets of `wait`."""

    async def branch(name: str) -> str:
        return await flow.step(work, f"{name} has {await flow.step(ticket)}")

    found = [await each for each in asyncio.as_completed([branch(name) for name in "cab"])]
    found += [await each for each in asyncio.as_completed({branch(name) for name in "fde"})]
    done, _ = await asyncio.wait([asyncio.create_task(branch(name)) for name in "ghijk"])
    return [
        found,
        await flow.step(work, "order " + "".join(each.result()[0] for each in done)),
        await flow.signal("go"),
    ]


@app.workflow(keep=CENTURY)
async def clock(flow: fdn.Flow, seconds: float = 8e8) -> list[Any]:
    now = await flow.now()
    return [now, await flow.race(flow.sleep_until(now + datetime.timedelta(seconds=seconds)), flow.signal("go"))]


@app.workflow(keep=CENTURY)
async def session(flow: fdn.Flow, is_first: bool = True) -> Any:
    """The first run ends without the signal that reopens it."""
    return await flow.signal("go" if is_first else "item")


@app.workflow(keep=CENTURY)
async def restarted(flow: fdn.Flow, load: bytes = b"") -> list[Any]:
    value = await flow.signal("picked_up")
    return [len(load), value] if load else await flow.restart(bytes(100_000))


@app.workflow(keep=CENTURY)
async def interrupted(flow: fdn.Flow) -> Any:
    async def add(item: str) -> None:
        await flow.signal("never")

    await flow.race(flow.answer("add", add), flow.signal("stop"))
    return await flow.signal("go")


async def flaky() -> str:
    if not LATER:
        raise ValueError("on purpose")
    return ran("flaky")


@app.workflow(keep="1s")
async def brief(flow: fdn.Flow) -> list[str]:
    return [await flow.step(work, "brief"), await flow.step(flaky)]


@app.workflow(keep=CENTURY)
async def parent(flow: fdn.Flow) -> list[str]:
    """Its failed child has passed `keep=`, and stays for a retry."""
    return await flow.child(brief)


@app.task(keep=CENTURY)
async def large() -> bytes:
    return bytes(300_000)


async def drop(result: bytes) -> None:
    ran(f"undo of {len(result)} bytes")


@app.workflow(keep=CENTURY)
async def oversized(flow: fdn.Flow) -> None:
    await outcome(flow.child(large, undo=drop))
    raise ValueError(await flow.signal("go"))


FLOWS = "timed tickets clock session restarted interrupted parent oversized".split()


@app.task(keep=CENTURY, unique=True)
async def spelt(tags: set[int], weight: float) -> None:
    pass


@app.task(keep=CENTURY, unique=["header:tenant", "page"])
async def tenants(page: str) -> None:
    pass


@app.task(keep=CENTURY, per="amount", key_rate="1/10000d")
async def rationed(amount: Decimal) -> str:
    return ran(f"rationed {amount}")


@app.task(keep=CENTURY, unique="page", debounce=0)
async def bounced(page: str, version: int) -> str:
    return ran(f"bounced {version}")


@app.task(keep=CENTURY)
async def positive(number: pydantic.PositiveInt) -> None:
    ran(f"positive {number}")


@app.task(keep=CENTURY, concurrency=1)
async def tied(number: int) -> None:
    ran(f"tied {number}")


@app.task(keep="1m")
async def remind(context: fdn.Context) -> None:
    ran(f"remind {context.headers.get('tenant')}")


@app.actor("till")
class Till:
    state: int

    async def add(self, cents: int) -> int:
        self.state += cents
        return self.state


@app.child
async def crew() -> None:
    await asyncio.Event().wait()


async def for_tenant(name: str, id: str) -> str:
    with fdn.headers({"tenant": name}):
        return (await here[0].submit(tenants, "home", id=id, after=FAR)).id


async def cancel_once() -> Any:
    return await here[0].ask("n1", "fdn.task.cancel", {"name": "nobody", "ids": ["ordered"], "order": "first"})


def flow_run(name: str) -> Any:
    return here[0].tasks.run(name, name)


@app.service("stored")
class Stored:
    async def write_flows(self) -> None:
        for name in FLOWS:
            await here[0].submit(name, id=name)
        await flow_run("session").signal("item", "tea", start=(False,), reopen=True)
        await flow_run("restarted").signal("picked_up", "before the restart", id="once")
        await flow_run("restarted").signal("pickedup")
        await outcome(flow_run("interrupted").update("add", "tea", id="one", timeout=5))
        await flow_run("interrupted").signal("stop")

    async def write_tasks(self) -> None:
        node, tasks = here[0], here[0].tasks
        await node.submit("spelt", [3, 1, 2], 1, id="first", after=FAR)
        await for_tenant("acme", "first")
        await (await node.submit(rationed, Decimal("1.50"))).result(30)
        for version in (1, 2):
            await node.submit(bounced, "home", version, id=f"version-{version}", after=FAR)
        await node.submit("positive", 0, id="zero", after=FAR)
        await node.submit("nobody", id="ordered")
        await cancel_once()
        await tasks.retry("ordered", "nobody")
        with fdn.headers({"tenant": "acme"}):
            await tasks.schedule(remind, id="often", every="2s")
        await node.config(Payments).set(per_minute=10, never_take_back=True)
        await node.actor(Till, "ann", timeout=60).add(5)
        await node.actors.move(Till, "ann")
        await (await node.spawn(fdn.Supervisor("crew", fdn.Child(crew, count=2)))).scale("crew", 3)
        await (await node.subscribe("orders.new", durable="mail")).close()
        await node.streams.update_group("orders", "mail", pattern="orders.>")
        await node.publish("orders.new", 7, durable=True)

    async def write_due(self) -> None:
        """What falls due while the record lies in its archive."""
        at = time.time() + kit.DUE_S
        for number, id in enumerate("dbeac"):
            await here[0].submit(tied, number, id=id, at=at)
        await until("a history", (await here[0].submit(clock, kit.DUE_S, id="due")).steps)

    async def exports(self) -> dict[str, bytes]:
        return {name: await flow_run(name).export() for name in FLOWS}

    async def read(self) -> dict[str, Any]:
        node, found = here[0], {}
        for name in FLOWS:
            steps = [f"{each.kind} {each.name} {each.key} {each.state}" for each in await flow_run(name).steps()]
            found[name] = {"steps": sorted(steps), "unread": sorted((await flow_run(name).info()).unread.items())}
        return found | {
            "scheduled": [
                [row.id for row in await node.tasks.list(name, state="scheduled")] for name in (spelt, bounced)
            ],
            "releases": [[each.number, each.never_take_back] for each in await node.config(Payments).history()],
            "events": [each.payload async for each in node.replay("orders.>")],
            "tree": [each.path for each in await node.children.tree("crew").children()],
        }

    async def use_flows(self) -> dict[str, Any]:
        """Waiting work goes on. It changes the state: to be asked once, after `read`."""
        found = {"update": await outcome(flow_run("interrupted").update("add", "tea", id="one", timeout=10))}
        if time.time() < (await flow_run("restarted").info()).submitted_at + 6 * 86400:  # an id stays for seven days
            await flow_run("restarted").signal("picked_up", "a repetition", id="once")
        await outcome(flow_run("restarted").signal("picked_up", "new"))
        await flow_run("parent").retry()
        for name in ("timed", "tickets", "clock", "session", "interrupted", "oversized"):
            await flow_run(name).signal("go", "went")
        await outcome(flow_run("session").result(20))
        await asyncio.sleep(1)
        runs = [*map(flow_run, FLOWS), here[0].tasks.run(clock, "due")]
        ends = await asyncio.gather(*(outcome(run.result(20)) for run in runs))
        return found | {run.id: end for run, end in zip(runs, ends, strict=True)}

    async def use_tasks(self) -> dict[str, Any]:
        node, tasks = here[0], here[0].tasks
        await node.submit(rationed, Decimal("1.5"))  # must not run
        await outcome(node.submit(bounced, "home", 1, id="version-1"))  # a repetition, which changes nothing
        await tasks.retry("version-1", bounced)
        await tasks.retry("zero", positive)
        await tasks.group(tied, [*"abcde"]).results(30)
        return {
            "spelt": (await node.submit("spelt", [2, 3, 1], 1.0, id="second", after=FAR)).id,
            "tenants": [await for_tenant("acme", "second"), await for_tenant("other", "third")],
            "bounced": await (await node.submit(bounced, "home", 1, id="version-1")).result(30),
            "positive": await outcome(tasks.run(positive, "zero").result(30)),
            "repeated order": [await outcome(cancel_once()), await tasks.run("nobody", "ordered").status()],
            "other key": await (await node.submit(rationed, Decimal(2))).result(30),
            "till": await node.actor(Till, "ann", timeout=60).add(1),
        }
