"""The tasks that the command line, the dashboard and the Node.js client work on."""

import asyncio
import time
from typing import Any

import fdn

app = fdn.App("desk")


@app.task
async def echo(value: Any = None, other: Any = None) -> Any:
    return value if other is None else [value, other]


@app.task
async def text(text: str | None) -> str | None:
    return text


@app.task
async def fail(text: str) -> None:
    raise LookupError(text)


@app.task(concurrency=1)
async def linger(task: fdn.TaskContext) -> None:
    task.progress(3, 10, "pages")
    await asyncio.Future()


@app.task(processes=1, soft_timeout="50ms", retries=1)
def doze(task: fdn.TaskContext) -> str:
    if task.attempt == 1:
        raise fdn.RetryAfter(0)
    try:
        time.sleep(60)
    except fdn.SoftTimeout:
        return "cleaned up"
    return "overslept"


async def weigh(item: str) -> int:
    await asyncio.sleep(0.02)
    return len(item)


@app.workflow
async def deliver(flow: fdn.Flow) -> Any:
    flow.label(kind="parcel")
    flow.expose("items", ["tea", "cups"])
    await asyncio.gather(flow.step(weigh, "tea"), flow.step(weigh, "cups"))
    await flow.sleep("50ms")
    await flow.step(weigh, str(await flow.step(time.time)), name="label")
    address = await flow.signal("address")
    return await flow.step(fail, "no such street") if address == "nowhere" else address


@app.workflow
async def unsteady(flow: fdn.Flow) -> None:
    """Each replay calls its step with another argument, and parks."""
    await flow.step(weigh, str(time.time()))
    await flow.signal("go")


@app.workflow
async def invert(flow: fdn.Flow) -> float:
    return await flow.answer("number", lambda number: 1 / number)
