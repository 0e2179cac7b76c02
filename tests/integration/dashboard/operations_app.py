"""Work that fails, waits or logs, for the operator's actions in the dashboard."""

import asyncio
import logging
import threading

import fdn

app = fdn.App("operations")
app.stream("parcels", ["parcels.>"])
_printed = threading.Event()


class Switches(fdn.Config):
    limit: int = 1
    is_killed: bool = False


@app.lifespan
async def configured(node: fdn.Node):
    node.config(Switches)
    yield


@app.task(retries=0)
async def fail(error: str) -> None:
    raise LookupError(error)


@app.subscribe("parcels.*", durable="courier", retries=0)
async def deliver(number: int) -> None:
    raise LookupError(number)


@app.actor(name="counter")
class Counter:
    state: int = 0

    async def add(self) -> None:
        self.state += 1


@app.service("chatter")
async def chatter(lines: int) -> None:
    for line in ("a Needle", *["hay"] * lines):
        logging.getLogger("chatter").warning(line)


@app.service("upload")
async def await_the_disk() -> None:
    await asyncio.Event().wait()


@app.service("render", threads=1)
def await_the_printer() -> None:
    _printed.wait(600)


@app.service("print")
async def finish_printing() -> None:
    _printed.set()
