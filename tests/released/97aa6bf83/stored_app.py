"""What the node of the record serves: values in each place that stores one, and work that needs what 97aa6bf83 added.

Do not change it: it is part of the record. STORED_LATER is empty while the record is written.
A result ends in `@first` if its step ran in the record, and in `@later` otherwise.
`changed` lists the values that differ from those that the program has sent, so an empty list means that all are equal.
"""

import asyncio
import contextlib
import dataclasses
import enum
import functools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

import fdn

LATER = bool(os.environ.get("STORED_LATER"))
CENTURY = "36500d"

app = fdn.App("stored")
app.stream("trades", ["trades.>"], keep=CENTURY)
here: list[fdn.Node] = []
runs: list[str] = []
seen: dict[str, Any] = {}


@app.lifespan
async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
    here.append(node)
    yield


def ran(what: str) -> str:
    runs.append(what)
    return f"{what}@{'later' if LATER else 'first'}"


async def until(what: str, look: Callable[[], Awaitable[Any]]) -> Any:
    for _ in range(300):
        if found := await look():
            return found
        await asyncio.sleep(0.2)
    raise RuntimeError(f"waited in vain for {what}")


# Values


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


AMOUNT, CUSTOMER, DAY = Decimal("19.90"), UUID("8f14e45f-ceea-467f-a0e6-1b2c3d4e5f60"), date(2019, 12, 31)
MOMENT = datetime(2019, 7, 1, 23, 30, 0, 250, UTC)
OFFSET = datetime(2019, 7, 1, 23, 30, tzinfo=timezone(-timedelta(hours=3, minutes=30)))
FIELDS: dict[str, tuple[Any, Any]] = {
    "amount": (Decimal, AMOUNT),
    "digits": (Decimal, Decimal("12345678901234567890.123456789012345")),
    "customer": (UUID, CUSTOMER),
    "day": (date, DAY),
    "clock": (time, time(23, 59, 1, 500)),
    "zoned_clock": (time, time(8, tzinfo=timezone(timedelta(hours=2)))),
    "span": (timedelta, timedelta(days=-2, microseconds=7)),
    "naive": (datetime, MOMENT.replace(tzinfo=None)),
    "utc": (datetime, MOMENT),
    "offset": (datetime, OFFSET),
    "berlin": (datetime, datetime(2019, 7, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))),
    "pair": (tuple[int, str], (7, "tea")),
    "tags": (set[str], {"a", "b", "c", "d"}),
    "numbers": (frozenset[int], frozenset({1, 3, 5})),
    "colour": (Colour, Colour.RED),
    "level": (Level, Level.HIGH),
    "prices": (dict[date, Decimal], {DAY: AMOUNT}),
    "cells": (dict[tuple[int, int], str], {(1, 2): "x"}),
    # A later version must not take these for the values above.
    "texts": (list[str], [str(AMOUNT), str(CUSTOMER), DAY.isoformat(), OFFSET.isoformat()]),
    "items": (list[int], [7, 8]),
}
TYPES = {name: kind for name, (kind, _) in FIELDS.items()}
INNER = {name: kind for name, kind in TYPES.items() if name != "cells"}  # a key holds JSON
AsStruct = msgspec.defstruct("AsStruct", list(INNER.items()), module=__name__)
AsDataclass = dataclasses.make_dataclass("AsDataclass", list(INNER.items()), namespace={"__module__": __name__})
AsModel = pydantic.create_model("AsModel", **{name: (kind, ...) for name, kind in INNER.items()})
CLASSES = {"struct": AsStruct, "dataclass": AsDataclass, "model": AsModel}
Values = TypedDict("Values", TYPES | CLASSES)


def values(*, offsets: bool = True) -> Any:
    """Each value by itself, and in each kind of class. Without `offsets`, 0.6.0 sends them without a warning."""
    made = {name: value for name, (_, value) in FIELDS.items()}
    if not offsets:
        made |= {name: made[name].astimezone(UTC) for name in ("offset", "berlin")}
    return made | {name: kind(**{field: made[field] for field in INNER}) for name, kind in CLASSES.items()}


def text(value: Any) -> str:
    """The type and the content, in a form that is equal in each process."""
    kind = type(value).__name__
    if isinstance(value, datetime | time):
        return f"{kind} {value.isoformat()} {getattr(value.tzinfo, 'key', '')}".strip()
    if isinstance(value, set | frozenset):
        return f"{kind} {sorted(value)}"
    return repr(value)


def changed(found: Any) -> list[str]:
    def differences(one: Any, sent: Any, prefix: str) -> list[str]:
        get = one.get if isinstance(one, dict) else lambda name: getattr(one, name, None)
        return [f"{prefix}{name}: {text(get(name))}" for name in sent if text(get(name)) != text(sent[name])]

    def of_class(name: str) -> list[str]:
        one = found.get(name)
        is_plain = isinstance(one, dict)  # then only what differs from the single values is listed
        lines = differences(one, {field: (found if is_plain else sent)[field] for field in INNER}, f"{name}.")
        return lines if type(one) is CLASSES[name] else [f"{name} is a {type(one).__name__}", *lines]

    sent = {name: value for name, (_, value) in FIELDS.items()}
    return differences(found, sent, "") + [line for name in CLASSES for line in of_class(name)]


def note(place: str, found: Any) -> list[str]:
    ran(place)
    seen[place] = changed(found)
    return seen[place]


# Tasks


@app.task(keep=CENTURY)
async def takes(sent: Values) -> list[str]:
    ran("takes")
    return changed(sent)


@app.task(keep=CENTURY)
async def takes_plain(sent):
    ran("takes_plain")
    return changed(sent)


@app.task(keep=CENTURY)
async def gives() -> Values:
    ran("gives")
    return values()


@app.task(keep=CENTURY)
async def gives_plain():
    ran("gives_plain")
    return values()


@app.task(keep=CENTURY)
async def scheduled(sent: Values, plain) -> None:
    seen.setdefault("schedule", []).append([changed(sent), changed(plain)])
    if not LATER:
        raise RuntimeError("the record keeps this failed run")


@app.task(keep=CENTURY, unique=True)
async def unique(sent: Values, amount: Decimal, at: datetime, pair, numbers, tags) -> list[str]:
    ran("unique")
    return [text(one) for one in (amount, at, pair, numbers, tags)]


@app.task(keep=CENTURY)
async def with_id(sent: Values, amount: Decimal, at: datetime, pair, numbers, tags) -> list[str]:
    ran("with_id")
    return [text(one) for one in (amount, at, pair, numbers, tags)]


@app.task(keep=CENTURY, unique=["customer", "day", "tags"], debounce=0)
async def debounced(customer: UUID, day: date, tags: set[str], version: int) -> str:
    return ran(f"debounced {version}")


@app.task(keep=CENTURY, unique=True)
async def unique_lossy(sent: Values, plain) -> str:
    return ran("unique_lossy")


@app.task(keep=CENTURY)
async def with_id_lossy(sent: Values, plain) -> str:
    return ran("with_id_lossy")


@app.task(keep=CENTURY, retries=3)
async def paged(cursor: Decimal, day: date) -> str:
    if not cursor:
        ran("paged from the beginning")
        raise fdn.RetryAfter("1d", args=(AMOUNT,))
    return ran(f"paged {cursor!r} {day!r}")


if LATER:  # only the stored names of the parameters tell these texts apart

    @app.task(keep=CENTURY)
    async def moved(target: str, source: str) -> str:
        return ran(f"moved from {source} to {target}")
else:

    @app.task(keep=CENTURY)
    async def moved(source: str, target: str) -> str:
        return ran(f"moved from {source} to {target}")


PAUSED = takes, takes_plain, unique, with_id, debounced, unique_lossy, with_id_lossy, moved


async def submit_exact() -> list[Any]:
    """The forms that 0.6.0 sends without a warning. An offset travels as text."""
    arguments = values(offsets=False), AMOUNT, OFFSET.isoformat(), (7, "tea"), {1, 3, 5}, {"x", "y", "z"}
    return [
        await here[0].submit(unique, *arguments),
        await here[0].submit(with_id, *arguments, id="with_id"),
        await here[0].submit(debounced, CUSTOMER, DAY, FIELDS["tags"][1], 2 if LATER else 1),
    ]


def lossy() -> dict[str, Any]:
    """Offsets, and values without an annotation: 0.6.0 warns of both. A set of texts has no fixed order as a list."""
    plain = {name: value for name, value in values().items() if name != "tags" and name not in CLASSES}
    return {
        "unique_lossy": lambda: here[0].submit(unique_lossy, values(), plain),
        "with_id_lossy": lambda: here[0].submit(with_id_lossy, values(), plain, id="with_id_lossy"),
    }


# Workflows


async def make() -> Values:
    ran("make")
    return values()


async def make_plain():
    ran("make_plain")
    return values()


async def use_all(sent: Values) -> str:
    return ran("use_all")


async def use_one(name: str, value: Any) -> str:
    return ran(f"use_one {name}")


def load(table: str, part: Any) -> str:
    return ran(f"load {table} {text(part)}")


async def fail_once() -> str:
    if ran("fail_once") and runs.count("fail_once") == 1 and not LATER:
        raise RuntimeError("the first attempt fails")
    return "passed"


async def hang() -> None:
    ran("hang")
    await asyncio.sleep(3600)


async def take_back(result: None) -> None:
    ran("take_back")


@app.task(keep=CENTURY)
async def child(sent: Values) -> Values:
    ran("child")
    return sent


@app.workflow(keep=CENTURY)
async def carries(sent: Values, plain, flow: fdn.Flow) -> dict[str, list[str]]:
    """Values in arguments, in the results of steps, and in signals that are read or unread."""
    found = {"argument": sent, "plain argument": plain}
    found |= {"step": await flow.step(make), "plain step": await flow.step(make_plain)}
    found["read signal"] = await flow.signal("early", type=Values)
    await flow.signal("go")
    found |= {"signal": await flow.signal("typed", type=Values), "plain signal": await flow.signal("plain")}
    return {place: changed(one) for place, one in found.items()}


@app.workflow(keep=CENTURY)
async def computes(flow: fdn.Flow) -> list[str]:
    """A replay makes these arguments anew, and must find their steps by the stored digests."""
    done = [await flow.step(use_all, values())]
    done += await asyncio.gather(*(flow.step(use_one, name, value) for name, value in values().items()))
    exact = await flow.child(child, values(offsets=False))
    await flow.sleep_until(OFFSET)
    await flow.signal("go")
    return [*done, text(exact["amount"]), await flow.step(use_one, "last", AMOUNT)]


PARTS = AMOUNT, CUSTOMER, DAY, OFFSET, Colour.RED, (7, DAY)


@app.workflow(keep=CENTURY)
async def lambdas(flow: fdn.Flow) -> list[str]:
    """Steps that differ only in their captured values, before and after the wait."""

    async def one(table: str, part: Any) -> str:
        return await flow.step(lambda: load(table, part))

    done = [await one("serial", part) for part in PARTS]
    done += await asyncio.gather(*(one("parallel", part) for part in PARTS))
    done += [await flow.step(lambda number=number: load("default", number)) for number in (1, 1, 2)]
    await flow.signal("go")
    return [*done, await one("serial", "last")]


@app.workflow(keep=CENTURY)
async def partials(flow: fdn.Flow) -> list[str]:
    done = [await flow.step(functools.partial(load, "serial", part)) for part in PARTS]
    done += await asyncio.gather(*(flow.step(functools.partial(load, part=part), "parallel") for part in PARTS))
    await flow.signal("go")
    return [*done, await flow.step(functools.partial(load, "serial", "very last"))]


@app.workflow(keep=CENTURY)
async def answers(flow: fdn.Flow) -> list[str]:
    """A step inside the handler of an update."""

    async def handle(amount: Decimal) -> str:
        return await flow.step(load, "handler", amount)

    return [await flow.answer("add", handle), await flow.signal("go")]


@app.workflow(keep=CENTURY)
async def repeated(flow: fdn.Flow) -> list[str]:
    """A retry by hand has repeated its first step and its child."""
    first = await flow.step(load, "repeated", 1)
    await flow.child(child, values(offsets=False))
    return [first, await flow.step(fail_once, retries=0), await flow.signal("go")]


@app.workflow(keep=CENTURY)
async def interrupted(flow: fdn.Flow) -> None:
    await flow.step(hang, retries=0, timeout="200ms", undo=take_back)


FLOWS = carries, computes, lambdas, partials, answers, repeated


# Actors, timers and a durable group


@dataclasses.dataclass
class Pages:
    typed: Values | None = None
    plain: Any = None
    saves: int = 0


@app.actor("book")
class Book:
    state: Pages
    me: fdn.ActorContext

    async def fill(self) -> None:
        self.state = Pages(values(), values())
        self.me.alarm(self.ring, values(), values(), after="1d")
        self.me.alarm(self.transfer, "ann", "bob", after="1d")

    async def look(self) -> list[list[str]]:
        return [changed(self.state.typed), changed(self.state.plain)]

    async def save(self) -> int:
        self.state.saves += 1
        return self.state.saves

    async def ring(self, sent: Values, plain) -> None:
        note("alarm", sent)
        note("plain alarm", plain)

    if LATER:

        async def transfer(self, target: str, source: str) -> None:
            ran(f"transfer from {source} to {target}")
    else:

        async def transfer(self, source: str, target: str) -> None:
            ran(f"transfer from {source} to {target}")


def add_timer(number: int) -> None:
    @app.every("30d", singleton=True)
    async def sweep() -> None:
        """Only its stored progress makes it due. The second timer's key is new, and 0.6.0 makes up only its run."""
        if number == 2:
            ran("sweep")


add_timer(1)
add_timer(2)


class Trade(msgspec.Struct):
    number: int
    sent: Values


@app.subscribe("trades.new", durable="billing", concurrency=2)
async def bill(trade: Trade) -> None:
    """The record has 1, 2 and 4 acknowledged, 3 and 5 in their handlers, and 6 waiting."""
    note(f"trade {trade.number}", trade.sent)
    if not LATER and trade.number in (3, 5):
        await asyncio.sleep(3600)


def run_of(work: Any) -> Any:
    return here[0].tasks.run(work, work.__name__)


def book() -> Any:
    return here[0].actor(Book, CUSTOMER, timeout=60)


async def has_run(*names: str) -> bool:
    return all(name in runs for name in names)


async def waits_for_go(work: Any) -> bool:
    return (await run_of(work).info()).waits_for == ["signal go"]


async def has_state(work: Any, state: str) -> bool:
    return await run_of(work).status() == state


async def stored_tasks(task: Any, **filters: Any) -> list[Any]:
    return await here[0].tasks.list(task.__name__, **filters)


@app.service("stored")
class Stored:
    async def write(self) -> None:
        node = here[0]
        for task in PAUSED:
            await node.tasks.pause(task)
        await submit_exact()
        for submit in lossy().values():
            await submit()
        given = {takes: [values()], takes_plain: [values()], carries: [values(), values()]}
        given |= {moved: ["ann", "bob"], paged: [Decimal(0), DAY]}
        for work in (takes, takes_plain, moved, paged, gives, gives_plain, interrupted, *FLOWS):
            await node.submit(work, *given.get(work, ()), id=work.__name__)
        for name in ("early", "typed", "plain"):
            await run_of(carries).signal(name, values())
        await run_of(answers).update("add", AMOUNT)
        await until("the failure", lambda: has_state(repeated, "failed"))
        await run_of(repeated).retry(step="load")
        await node.tasks.schedule(scheduled, [values(), values()], id="often", every="1s")
        await until("a failed run", lambda: stored_tasks(scheduled, state="failed"))
        await node.tasks.pause(scheduled)
        await book().fill()
        await node.actors.stop(Book, CUSTOMER)

        for name in CLASSES:
            await node.kv.put(f"values/{name}", values()[name])
        for item in (
            msgspec.json.encode(values()["struct"]),
            str(AMOUNT),
            b"\xc7\x00\xff",
        ):  # a queue takes no other values
            await node.queue("jobs").put(item)
        await node.latch("ready", 3).count_down()
        await node.quorum("carts", ["n1"]).write("4711", "3 apples")

        for number in range(1, 7):
            await node.publish("trades.new", Trade(number, values()), id=str(number))
        await node.publish("trades.values", values(), id="values")
        await node.streams.create("former", ["fees.>", "other.>"], keep=CENTURY)
        await node.publish("fees.paid", AMOUNT, id="1")
        await node.streams.update("former", subjects=["other.>"])
        await node.streams.create("fees", ["fees.>"], keep=CENTURY)
        await node.publish("fees.paid", AMOUNT * 2, id="2")

        await until("the group", lambda: has_run("trade 5"))
        for work in FLOWS:
            await until(work.__name__, functools.partial(waits_for_go, work))
        await asyncio.sleep(3)

    async def exports(self) -> dict[str, bytes]:
        return {work.__name__: await run_of(work).export() for work in FLOWS}

    async def read(self) -> dict[str, Any]:
        node = here[0]
        keys = {name: await node.kv.get(f"values/{name}", returns=kind) for name, kind in CLASSES.items()}
        failed = await run_of(interrupted).info()
        return {
            "result": changed(await run_of(gives).result(30)),
            "plain result": changed(await run_of(gives_plain).result(30)),
            "result by name": changed(await node.tasks.run("gives", "gives").result(30)),
            "actor": await book().look(),
            "keys": changed(values() | keys),
            "key as bytes": (await node.kv.get("values/struct")).value,
            "event": [changed(each.payload) async for each in node.replay("trades.values", payload=Values)],
            "plain event": [changed(each.payload) async for each in node.replay("trades.values")],
            "moved subject": [text(each.payload) async for each in node.replay("fees.>", payload=Decimal)],
            "steps": {work.__name__: len(await run_of(work).steps()) for work in FLOWS},
            "interrupted": [failed.state, any("hang" in line for line in failed.warnings)],
        }

    async def unsaved(self) -> dict[str, Any]:
        """What no backup holds."""
        waiters = await here[0].lock("held").look()
        row = await here[0].quorum("carts", ["n1"]).read("4711")
        return {
            "lock": waiters and [waiters.held, waiters.waits, waiters.absent],
            "register": row and row.value.decode(),
        }

    async def repeat_lossy(self) -> dict[str, str]:
        found = {}
        for name, submit in lossy().items():
            with contextlib.suppress(fdn.BadRequest):  # a refusal before any effect doubles nothing
                await submit()
            found[name] = f"{len(await here[0].tasks.list(name))} stored"
        return found

    async def use(self) -> dict[str, Any]:
        """Waiting work goes on. It changes the state: to be asked once, after `read`."""
        node = here[0]
        again = await submit_exact()
        found: dict[str, Any] = {"stored": [len(await stored_tasks(task)) for task in (unique, with_id, debounced)]}
        for task in (*PAUSED, scheduled):
            await node.tasks.resume(task)
        for work in FLOWS:
            await run_of(work).signal("go", "went")
        found["submitted again"] = [await run.result(30) for run in again]
        for work in (takes, takes_plain, moved, paged, *FLOWS):
            found[work.__name__] = await run_of(work).result(30)

        async def has_run_twice() -> bool:
            """A run may have been stored before the pause. The next one has the schedule's arguments."""
            return len(seen.get("schedule", ())) >= 2

        await until("the schedule", has_run_twice)
        await node.tasks.unschedule(scheduled, "often")
        with contextlib.suppress(RuntimeError):  # the list of runs names what is missing
            wanted = "plain alarm", "transfer from ann to bob", "unique_lossy", "with_id_lossy", "sweep"
            await until("the other work", lambda: has_run(*wanted, "trade 3", "trade 5", "trade 6"))

        await book().save()
        await node.actors.stop(Book, CUSTOMER)
        found["actor after a save"] = await book().look()
        items = []
        for _ in range(await node.queue("jobs").size()):
            async with node.queue("jobs") as item:
                items.append(item.value)
        found["queue"] = [changed(values() | {"struct": msgspec.json.decode(items[0], type=AsStruct)}), *items[1:]]
        found["latch"] = [await node.latch("ready", 3).count_down() for _ in range(2)]
        await asyncio.sleep(1)
        return found | seen | {"schedule": seen["schedule"][:2], "ran": sorted(runs)}
