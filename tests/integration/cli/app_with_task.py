"""The common services and one task. The other tests' nodes need no partitions."""

import fdn
from tests.integration.apps import app


@app.task
async def square(number: int) -> int:
    return number * number


@app.workflow
async def doubler(flow: fdn.Flow) -> None:
    flow.expose("factor", 2)
    while True:
        await flow.answer("double", lambda number: 2 * number)
