"""The tasks that the command line, the dashboard and the Node.js client work on."""

import asyncio
from typing import Any

import fdn

app = fdn.App("desk")


@app.task
async def echo(value: Any = None, other: Any = None) -> Any:
    return value if other is None else [value, other]


@app.task
async def fail(text: str) -> None:
    raise LookupError(text)


@app.task(concurrency=1)
async def linger(task: fdn.TaskContext) -> None:
    task.progress(3, 10, "pages")
    await asyncio.Future()
