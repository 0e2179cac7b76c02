"""What the nodes of the record serve: work that needs the rows and fields which ae4fae5b added.

Do not change it: it is part of the record. A result ends in `@first` if its step ran in the record, and in `@later` otherwise.
All work waits for a signal or for the end of a pause, and none for a time.
"""

import asyncio
import contextlib
import dataclasses
import os
import re
import time
from typing import Annotated, Any

import anyio
import pydantic
from earlier import load

import fdn

kit = load("stored_app")
CENTURY, LATER, here, ran, outcome, until, work = (
    kit.CENTURY,
    kit.LATER,
    kit.here,
    kit.ran,
    kit.outcome,
    kit.until,
    kit.work,
)

app, billing = fdn.App("stored"), fdn.App("billing")
app.lifespan(kit.lifespan)
# Only the stream's row tells that `refunds.>` was this app's, and that `invoices.>` is another's.
app.stream("orders", ["orders.>"] if LATER else ["orders.>", "refunds.>"], keep=CENTURY)
billing.stream("orders", ["invoices.>"], dedup_window="1h")


class Address(pydantic.BaseModel):
    city: str = "Bern"
    street: str | None = None


class Patch(pydantic.BaseModel):
    name: str | None = None
    note: str | None = None
    tags: list[str] = pydantic.Field(default_factory=lambda: [kit.WHEN])
    address: Address | None = None


def patch() -> Patch:
    return Patch(note=None, address=Address(street="Main"))


def shown(value: Patch) -> dict[str, Any]:
    return {"set": value.model_dump(exclude_unset=True), "tags": value.tags}


async def fetch() -> Patch:
    ran("fetch")
    return Patch(name="ann")


async def apply(value: Patch) -> dict[str, Any]:
    ran("apply")
    return shown(value)


@app.task(keep=CENTURY)
async def patched(value: Patch) -> dict[str, Any]:
    ran("patched")
    return shown(value)


@app.task(keep=CENTURY)
async def finished() -> Patch:
    ran("finished")
    return patch()


def even(number: int) -> int:
    if number % 2 or LATER:
        raise ValueError("refused")
    return number


@app.task(keep=CENTURY, retries=0)
async def checked(number: Annotated[int, pydantic.AfterValidator(even)]) -> str:
    """The validator refuses all input after the opening. It must run only for a task that no submitter has validated."""
    return ran(f"checked {number}")


@dataclasses.dataclass
class Page:
    path: str
    language: str = "en"


@app.task(keep=CENTURY, unique=True)
async def render(page: Page) -> str:
    return ran(f"render {page.path}")


@app.workflow(keep=CENTURY)
async def partial(value: Patch, flow: fdn.Flow) -> list[Any]:
    """Unset fields in an argument, in a step's argument and result, and in a signal that is not yet read."""
    found, applied = await flow.step(fetch), await flow.step(apply, value)
    await flow.signal("go")
    return [shown(value), shown(found), applied, shown(await flow.signal("patch", type=Patch))]


@app.workflow(keep=CENTURY)
async def by_thread(flow: fdn.Flow) -> list[Any]:
    """The slow step would end at once after the opening. Only its stored cancellation keeps the path."""
    buying = asyncio.create_task(flow.step(work, "thread buy", 60))
    await asyncio.to_thread(time.sleep, 1)
    buying.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        return [await buying]
    return [await flow.step(work, "thread fallback"), await flow.signal("go")]


@app.workflow(keep=CENTURY)
async def by_anyio(flow: fdn.Flow) -> list[Any]:
    with anyio.move_on_after(1):
        return [await flow.step(work, "anyio buy", 60)]
    return [await flow.step(work, "anyio fallback"), await flow.signal("go")]


@app.workflow(keep=CENTURY)
async def warned(flow: fdn.Flow) -> str:
    """It has ended, so only its history knows the warning."""
    result = await flow.step(work, "warned")
    asyncio.create_task(flow.step(work, "never awaited"))
    return result


@app.workflow(keep=CENTURY)
async def owner(flow: fdn.Flow) -> str:
    """Another submission has merged into its child, which therefore outlives a cancellation."""
    return await flow.child(render, Page("home"))


FLOWS = "partial by_thread by_anyio warned owner".split()
PAUSED = patched, checked, render


class Account(pydantic.BaseModel):
    draft: Patch = pydantic.Field(default_factory=Patch)
    pin: str = pydantic.Field("", exclude=True)
    card: Annotated[str, pydantic.PlainSerializer(lambda it: "*" * len(it))] = ""
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)] = 0
    full_name: str = pydantic.Field("", alias="fullName")


@app.actor("wallet")
class Wallet:
    state: Account

    async def open(self) -> None:
        self.state = Account(draft=patch(), pin="1234", card="4111", cents=5, fullName="Ann")

    async def look(self) -> list[Any]:
        return [shown(self.state.draft), self.state.pin, self.state.card, self.state.cents, self.state.full_name]

    async def add(self, cents: int) -> None:
        self.state.cents += cents


def flow_run(name: str) -> Any:
    return here[0].tasks.run(name, name)


def wallet() -> Any:
    return here[0].actor(Wallet, "ann", timeout=60)


async def child_id() -> str:
    return "".join(each.child_id for each in await flow_run("owner").steps())


@app.service("stored")
class Stored:
    async def write_first(self) -> None:
        node = here[0]
        for task in PAUSED:
            await node.tasks.pause(task)
        for flow in (by_thread, by_anyio, warned, owner):
            await node.submit(flow, id=flow.__name__)
        await node.submit(partial, patch(), id="partial")
        await flow_run("partial").signal("patch", Patch(name=None))
        await until("the child", child_id)
        assert (await node.submit(render, Page("home"))).is_merged
        await node.submit(patched, patch(), id="waiting")
        await node.submit(checked, 2, id="validated")
        await (await node.submit(finished, id="ended")).result(30)
        await wallet().open()
        await asyncio.sleep(3)  # the cancellations

    async def write_more(self, number: int) -> None:
        """Under each leadership. The first keys fill the log, so that a snapshot replaces it."""
        for key in range(1 if number else 120):
            await here[0].kv.put(f"shop/{number}/{key}", "x")
        await here[0].publish("orders.new", Patch(name=str(number)), id=str(number))
        await wallet().add(1)

    async def exports(self) -> dict[str, bytes]:
        return {name: await flow_run(name).export() for name in FLOWS}

    async def read(self) -> dict[str, Any]:
        node, found = here[0], {}
        for name in FLOWS:
            info = await flow_run(name).info()
            found[name] = {
                "steps": sorted(
                    f"{each.kind} {each.name} {each.key} {each.state}" for each in await flow_run(name).steps()
                ),
                "state": info.state,
                "has scheduled_at": info.scheduled_at >= info.submitted_at,
            }
        return found | {
            "warnings": re.findall("step_skipped", " ".join((await flow_run("warned").info()).warnings)),
            "result": shown(await node.tasks.run(finished, "ended").result(30)),
            "wallet": await wallet().look(),
            "shown wallet": {name: (await node.actors.show(Wallet, "ann")).state.get(name) for name in ("pin", "card")},
            "keys": len(await node.kv.list("shop/")),
            "events": [[each.sequence, shown(each.payload)] async for each in node.replay("orders.>", payload=Patch)],
        }

    async def use(self) -> dict[str, Any]:
        """Waiting work goes on. It changes the state: to be asked once, after `read`."""
        node, tasks, child = here[0], here[0].tasks, await child_id()
        await flow_run("owner").cancel()
        await outcome(flow_run("owner").result(30))
        await asyncio.sleep(2)  # a wrong cancellation would reach the child
        for task in PAUSED:
            await tasks.resume(task)
        for name in FLOWS[:3]:
            await flow_run(name).signal("go", "went")
        runs = {name: flow_run(name) for name in FLOWS} | {"merged child": tasks.run(render, child)}
        runs |= {"patched": tasks.run(patched, "waiting"), "validated": tasks.run(checked, "validated")}
        found = {name: await outcome(run.result(30)) for name, run in runs.items()}
        await outcome(tasks.run(checked, "unvalidated").result(30))
        await wallet().add(1)
        await node.actors.stop(Wallet, "ann")
        stream = await node.streams.info("orders")
        return found | {
            "unvalidated": await tasks.run(checked, "unvalidated").status(),
            "wallet": await wallet().look(),
            "stream": [sorted(stream.subjects), stream.dedup_window],
        }


if os.environ.get("STORED_BILLING"):  # one start of one node, in the record
    app = billing
