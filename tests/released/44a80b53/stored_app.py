"""What the nodes of the record serve: work that needs the rows and fields which 44a80b53 added.

Do not change it: it is part of the record. A result ends in `@first` if its step ran in the record, and in `@later` otherwise.
All work waits for a signal, a retry by hand, the end of a pause, or the file `go`.
"""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import numpy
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

app = fdn.App("stored")
app.lifespan(kit.lifespan)
app.stream("trades", ["trades.>"], keep=CENTURY)

Arrays = dict[str, numpy.ndarray]


def arrays() -> Arrays:
    """Each new form of a stored `dtype`. `large` exceeds the size at which an array becomes an attachment."""
    inner = [("xy", ">i4", (2,)), ("tag", "S1")]
    gaps = {
        "names": ["low", "high"],
        "formats": ["u1", "<f4"],
        "offsets": [1, 8],
        "titles": ["the low", None],
        "itemsize": 16,
    }
    large = numpy.zeros(5000, [("number", "<i8"), ("name", "<U3")])
    large["number"], large["name"] = numpy.arange(5000) % 7, "tea"
    return {
        "text": numpy.array([["Zürich", ""], ["Oslo", "東京"]], "<U8", order="F"),
        "bytes": numpy.array([b"a", b"b\xff"], "S3"),
        "records": numpy.rec.array([("ACME", 19.5), ("ZED", 7.25)], dtype=[("symbol", "<U4"), ("price", "<f8")]),
        "aligned": numpy.array(
            [(1, ([2, 3], b"x"), 4)], numpy.dtype([("flag", "u1"), ("inner", inner), ("at", "<M8[s]")], align=True)
        ),
        "gaps": numpy.array([(1, 2.5)], gaps),
        "large": large,
    }


def shown(found: Arrays) -> dict[str, str]:
    def facts(array: Any) -> Any:
        return type(array), array.dtype, array.dtype.isalignedstruct, array.shape

    def verdict(one: Any, wanted: numpy.ndarray) -> str:
        is_equal = isinstance(one, numpy.ndarray) and facts(one) == facts(wanted) and bool((one == wanted).all())
        return "equal" if is_equal else repr(one)[:200]

    return {name: verdict(found.get(name), wanted) for name, wanted in arrays().items()}


async def make() -> Arrays:
    ran("make")
    return arrays()


async def check(values: Arrays) -> dict[str, str]:
    ran("check")
    return shown(values)


async def ask_nobody() -> None:
    ran("ask nobody")
    await here[0].call("nobody.home", timeout=1)


async def export(cursor: int, label: str, kept: str) -> str:
    """Two attempts replace one argument each. The third runs while the record is taken."""
    if cursor == 0:
        ran("export from the beginning")
        raise fdn.RetryAfter(0, args=(5,))
    if label == "old":
        ran("export with the old label")
        raise fdn.RetryAfter(0, kwargs={"label": "new"})
    await kit.gate()
    return ran(f"export {cursor} {label} {kept}")


@app.task(keep=CENTURY)
async def takes(values: Arrays) -> dict[str, str]:
    ran("takes")
    return shown(values)


@app.task(keep=CENTURY)
async def gives() -> Arrays:
    ran("gives")
    return arrays()


@app.task(keep=CENTURY, retries=0)
async def refused() -> None:
    """fdn itself raises the stored error."""
    await ask_nobody()


@app.task(keep=CENTURY, retries=3, retry_on=fdn.RetryAfter)
async def paged(cursor: int, label: str, kept: str) -> str:
    """Only a retry by hand ends the wait."""
    if cursor == 0:
        ran("paged from the beginning")
        raise fdn.RetryAfter(FAR, args=(7,), kwargs={"label": "new"})
    return ran(f"paged {cursor} {label} {kept}")


@fdn.shared_task(name="mailer.send", keep=CENTURY)
async def send(address: str) -> str:
    return ran(f"send {address}")


@app.workflow(keep=CENTURY)
async def tables(values: Arrays, flow: fdn.Flow) -> list[Any]:
    """Arrays in an argument, in a step's argument and result, and in a signal that is not yet read."""
    made, checked = await flow.step(make), await flow.step(check, values)
    await flow.signal("go")
    return [shown(values), shown(made), checked, shown(await flow.signal("arrays", type=Arrays))]


@app.workflow(keep=CENTURY)
async def forgiving(flow: fdn.Flow) -> list[str]:
    """The path depends on the class of a stored refusal."""
    try:
        await flow.step(ask_nobody, retries=0)
    except fdn.NotFound:
        return [await flow.step(kit.work, "fallback"), await flow.signal("go")]
    return []


@app.workflow(keep=CENTURY)
async def resumed(flow: fdn.Flow) -> str:
    return await flow.step(export, 0, "old", "kept", retries=5, retry_on=fdn.RetryAfter)


FLOWS = "tables", "forgiving", "resumed"
PAUSED = takes, send


class Pages(msgspec.Struct):
    values: Arrays = {}


@app.actor("book")
class Book:
    state: Pages

    async def fill(self) -> None:
        self.state = Pages(arrays())

    async def look(self) -> dict[str, str]:
        return shown(self.state.values)

    async def raise_price(self) -> float:
        self.state.values["records"]["price"][0] += 1
        return float(self.state.values["records"]["price"][0])


def run_of(name: str) -> Any:
    return here[0].tasks.run({"gives": gives, "takes": takes, "send": send}.get(name, name), name)


def book() -> Any:
    return here[0].actor(Book, "main", timeout=60)


@app.service("stored")
class Stored:
    async def write(self) -> None:
        node = here[0]
        for task in PAUSED:
            await node.tasks.pause(task)
        await node.submit(takes, arrays(), id="takes")
        await node.submit(send, "ann@example.org", id="send")
        await node.submit(paged, 0, "old", "kept", id="paged")
        await node.submit(tables, arrays(), id="tables")
        await run_of("tables").signal("arrays", arrays())
        for work in (gives, refused, forgiving, resumed):
            await node.submit(work, id=work.__name__)
        await node.publish("trades.new", arrays(), id="one")
        await book().fill()
        for _ in range(2):  # each countdown of a closed latch leaves a receipt
            await node.latch("ready", 4).count_down()
        await asyncio.sleep(5)

    async def exports(self) -> dict[str, bytes]:
        return {name: await run_of(name).export() for name in FLOWS}

    async def read(self) -> dict[str, Any]:
        node, found = here[0], {}
        for name in FLOWS:
            found[name] = sorted(
                f"{each.kind} {each.name} {each.state} {each.attempts}" for each in await run_of(name).steps()
            )
        info = await run_of("paged").info()
        return found | {
            "paged": [info.state, info.attempts],
            "gives": shown(await run_of("gives").result(30)),
            "refused": await outcome(run_of("refused").result(30)),
            "book": await book().look(),
            "events": [[each.sequence, shown(each.payload)] async for each in node.replay("trades.>", payload=Arrays)],
        }

    async def use(self) -> dict[str, Any]:
        """Waiting work goes on. It changes the state: to be asked once, after `read`."""
        node = here[0]
        Path("../go").touch()
        for task in PAUSED:
            await node.tasks.resume(task)
        for name in FLOWS[:2]:
            await run_of(name).signal("go", "went")
        await run_of("paged").retry()
        found = {name: await outcome(run_of(name).result(30)) for name in (*FLOWS, "takes", "send", "paged")}
        prices = [await book().raise_price()]
        await node.actors.stop(Book, "main")
        latch = node.latch("ready", 4)
        found |= {
            "prices": [*prices, await book().raise_price()],
            "latch": [await latch.count_down() for _ in range(2)],
        }
        await latch.wait(timeout=30)
        return found
